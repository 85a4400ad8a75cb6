//! Resend backoff for an OSD that is alive but slow.

use super::*;

/// The OSD answers another request, which shows that it is alive.
fn sign_of_life(story: &mut Story, osd: OsdId, request: &ClientRequest) {
    let mut other = request.clone();
    other.id.session = SessionId(1);
    story.reply(osd, &other, DONE);
}

#[test]
fn who_is_slow_is_sent_the_same_less_and_less_often() {
    let mut story = Story::begun();
    story.write(0, 1, 4096);
    let (to, request) = story.one_sent();
    let mut again = Vec::new();
    for second in 1..=120 {
        story.wait(ms(second * 1000));
        again.extend(story.sent().into_iter().map(|(osd, same)| (second, osd, same.id)));
        sign_of_life(&mut story, to, &request);
    }
    assert_eq!(again, [5, 15, 35, 75, 115].map(|second| (second, to, request.id)));
    // A primary that does not know the request gets it at once, and the backoff starts over.
    story.map(moved(3, to.0));
    assert_eq!(story.one_sent().1.id, request.id);
    sign_of_life(&mut story, to, &request);
    story.wait(ms(124_999));
    assert_eq!(story.sent(), []);
    story.wait(ms(125_000));
    assert_eq!(story.one_sent().1.id, request.id);
}

#[test]
fn a_connection_that_dies_is_noticed_however_often_was_sent_over_it() {
    let mut story = Story::begun();
    story.write(0, 1, 4096);
    let (to, request) = story.one_sent();
    for second in 1..=36 {
        story.wait(ms(second * 1000));
        story.sent();
        sign_of_life(&mut story, to, &request);
    }
    // Last sent at 35 s, and not due again until 75 s.
    story.wait(ms(40_000));
    assert_eq!(story.outputs(), []);
    story.wait(ms(45_000));
    let outputs = story.outputs();
    assert!(matches!(&outputs[..], [Output::Connect { osd, .. }] if *osd == to), "{outputs:?}");
}
