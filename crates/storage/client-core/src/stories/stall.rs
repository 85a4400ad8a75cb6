//! The cause that is given for a request without an answer, and a map of another cluster.

use super::*;
use crate::StallCause;

#[test]
fn a_waiting_request_has_a_cause() {
    let mut story = Story::new(config());
    assert_eq!(story.core.stall(ms(0)), None);
    story.write(0, 1, 4096);
    assert_eq!(story.core.stall(ms(7)), Some((ms(7), StallCause::NoMap)));
    let with_copies = |epoch, copies: u32| {
        let mut map = map(epoch);
        map.pools.values_mut().for_each(|pool| pool.min_size = 2);
        for pg in map.pgs.values_mut() {
            pg.isr = (0..copies).map(OsdId).collect();
            pg.primary = pg.primary.filter(|_| copies > 0);
        }
        map
    };
    story.map(with_copies(2, 2));
    let (osd, request) = story.one_sent();
    let (pg, cause) = (request.pg, |story: &Story| story.core.stall(story.now).map(|(_, cause)| cause));
    assert_eq!(cause(&story), Some(StallCause::NoAnswer(osd)));
    story.reply(osd, &request, Err(Refusal::NoSpace));
    story.wait(ms(1000));
    story.one_sent();
    assert_eq!(story.core.stall(ms(1000)), Some((ms(1000), StallCause::Full(pg))), "a resend keeps cause and age");
    story.map(with_copies(3, 1));
    assert_eq!(cause(&story), Some(StallCause::TooFewCopies { pg, copies: 1, needed: 2 }));
    story.map(with_copies(4, 0));
    assert_eq!(cause(&story), Some(StallCause::NoPrimary(pg)));
    story.reply(osd, &request, DONE);
    assert_eq!(cause(&story), None);
}

#[test]
fn a_map_of_another_cluster_ends_the_session() {
    let of_cluster = |epoch, id: &str| ClusterMap { cluster: id.repeat(32).parse().unwrap(), ..map(epoch) };
    let mut story = Story::new(config());
    story.map(ClusterMap::default());
    story.map(of_cluster(2, "1"));
    assert_eq!(story.core.fatal(), None);
    story.map(of_cluster(3, "2"));
    assert_eq!(story.core.fatal(), Some(IoError::Fenced), "its volume 1 is another volume");
}
