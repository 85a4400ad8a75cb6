//! The cause that is given for a request without an answer, and a map of another cluster.

use super::*;
use crate::StallCause;

#[test]
fn a_waiting_request_has_a_cause() {
    let mut scenario = Scenario::new(config());
    assert_eq!(scenario.core.stall(ms(0)), None);
    scenario.write(0, 1, 4096);
    assert_eq!(scenario.core.stall(ms(7)), Some((ms(7), StallCause::NoMap)));
    let with_copies = |epoch, copies: u32| {
        let mut map = map(epoch);
        map.pools.values_mut().for_each(|pool| pool.min_size = 2);
        for pg in map.pgs.values_mut() {
            pg.isr = (0..copies).map(OsdId).collect();
            pg.primary = pg.primary.filter(|_| copies > 0);
        }
        map
    };
    scenario.map(with_copies(2, 2));
    let (osd, request) = scenario.one_sent();
    let (pg, cause) = (request.pg, |scenario: &Scenario| scenario.core.stall(scenario.now).map(|(_, cause)| cause));
    assert_eq!(cause(&scenario), Some(StallCause::NoAnswer(osd)));
    scenario.reply(osd, &request, Err(Refusal::NoSpace));
    scenario.wait(ms(1000));
    scenario.one_sent();
    assert_eq!(scenario.core.stall(ms(1000)), Some((ms(1000), StallCause::Full(pg))), "a resend keeps cause and age");
    scenario.map(with_copies(3, 1));
    assert_eq!(cause(&scenario), Some(StallCause::TooFewCopies { pg, copies: 1, needed: 2 }));
    scenario.map(with_copies(4, 0));
    assert_eq!(cause(&scenario), Some(StallCause::NoPrimary(pg)));
    scenario.reply(osd, &request, DONE);
    assert_eq!(cause(&scenario), None);
}

#[test]
fn a_map_of_another_cluster_ends_the_session() {
    let of_cluster = |epoch, id: &str| ClusterMap { cluster: id.repeat(32).parse().unwrap(), ..map(epoch) };
    let mut scenario = Scenario::new(config());
    scenario.map(ClusterMap::default());
    scenario.map(of_cluster(2, "1"));
    assert_eq!(scenario.core.fatal(), None);
    scenario.map(of_cluster(3, "2"));
    assert_eq!(scenario.core.fatal(), Some(IoError::Fenced), "its volume 1 is another volume");
}
