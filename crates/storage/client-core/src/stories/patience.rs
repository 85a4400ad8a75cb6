//! Resend backoff for an OSD that is alive but slow.

use super::*;

/// The OSD answers another request, which shows that it is alive.
fn answer_another_request(scenario: &mut Scenario, osd: OsdId, request: &ClientRequest) {
    let mut other = request.clone();
    other.id.session = SessionId(1);
    scenario.reply(osd, &other, DONE);
}

#[test]
fn who_is_slow_is_sent_the_same_less_and_less_often() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (to, request) = scenario.one_sent();
    let mut again = Vec::new();
    for second in 1..=120 {
        scenario.wait(ms(second * 1000));
        again.extend(scenario.sent().into_iter().map(|(osd, same)| (second, osd, same.id)));
        answer_another_request(&mut scenario, to, &request);
    }
    assert_eq!(again, [5, 15, 35, 75, 115].map(|second| (second, to, request.id)));
    // A primary that does not know the request gets it at once, and the backoff starts over.
    scenario.map(moved(3, to.0));
    assert_eq!(scenario.one_sent().1.id, request.id);
    answer_another_request(&mut scenario, to, &request);
    scenario.wait(ms(124_999));
    assert_eq!(scenario.sent(), []);
    scenario.wait(ms(125_000));
    assert_eq!(scenario.one_sent().1.id, request.id);
}

#[test]
fn a_connection_that_dies_is_noticed_however_often_was_sent_over_it() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (to, request) = scenario.one_sent();
    for second in 1..=36 {
        scenario.wait(ms(second * 1000));
        scenario.sent();
        answer_another_request(&mut scenario, to, &request);
    }
    // Last sent at 35 s, and not due again until 75 s.
    scenario.wait(ms(40_000));
    assert_eq!(scenario.outputs(), []);
    scenario.wait(ms(45_000));
    let outputs = scenario.outputs();
    assert!(matches!(&outputs[..], [Output::Connect { osd, .. }] if *osd == to), "{outputs:?}");
}
