//! Scenario tests of one core, event by event.

mod clones;
mod gate;
mod patience;
mod stall;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_types::io::{BlockState, ClientOp, ClientReply, ClientRequest, ReadData, Refusal, ReplyBody};
use cairn_types::map::{ClusterMap, SnapPhase};
use cairn_types::{
    ConfVersion, Epoch, Generation, Incarnation, OsdId, PoolId, SessionId, SnapId, TraceId, VolumeId, block_checksum,
};

use crate::model::{OBJECT, SIZE, config, map};
use crate::{BadAnswer, Config, Core, IoError, MAX_DATA, Op, OpId, Output, Parent};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A core with a clock, and the outputs that the test has not consumed yet.
struct Scenario {
    core: Core,
    now: Duration,
}

impl Scenario {
    fn new(config: Config) -> Self {
        Self { core: Core::new(config, 1), now: ms(0) }
    }

    /// With a map, and connections to every OSD it asks for.
    fn begun() -> Self {
        let mut scenario = Self::new(config());
        scenario.map(map(2));
        scenario
    }

    fn map(&mut self, map: ClusterMap) {
        self.core.handle_map(self.now, Arc::new(map));
    }

    fn op(&mut self, op: Op) -> OpId {
        self.core.handle_op(self.now, op, TraceId(9))
    }

    fn write(&mut self, offset: u64, fill: u8, len: usize) -> OpId {
        self.op(Op::Write { offset, data: vec![fill; len].into() })
    }

    fn outputs(&mut self) -> Vec<Output> {
        self.core.invariants();
        std::iter::from_fn(|| self.core.poll_output()).collect()
    }

    /// What was sent since, with links made where asked for.
    fn sent(&mut self) -> Vec<(OsdId, ClientRequest)> {
        let mut sent = Vec::new();
        loop {
            let outputs = self.outputs();
            if outputs.is_empty() {
                return sent;
            }
            for output in outputs {
                match output {
                    Output::Connect { osd, .. } => self.core.handle_link_up(self.now, osd),
                    Output::Send { to, request } => sent.push((to, request)),
                    other => panic!("not expected now: {other:?}"),
                }
            }
        }
    }

    fn one_sent(&mut self) -> (OsdId, ClientRequest) {
        let sent = self.sent();
        assert_eq!(sent.len(), 1, "{sent:?}");
        sent.into_iter().next().expect("one")
    }

    fn reply(&mut self, from: OsdId, request: &ClientRequest, result: Result<ReplyBody, Refusal>) {
        self.core.handle_reply(self.now, from, ClientReply { id: request.id, result });
    }

    fn done(&mut self) -> Vec<(OpId, Result<Bytes, IoError>)> {
        let done = |output| if let Output::Done { op, result } = output { Some((op, result)) } else { None };
        self.outputs().into_iter().filter_map(done).collect()
    }

    fn wait(&mut self, until: Duration) {
        self.now = until;
        self.core.handle_timeout(until);
    }
}

fn data(fill: u8, blocks: usize) -> Result<ReplyBody, Refusal> {
    let checksum = block_checksum(&[fill; 4096]);
    let data = vec![fill; blocks * 4096].into();
    Ok(ReplyBody::Data(ReadData { data, blocks: vec![BlockState::Data { checksum }; blocks] }))
}

const DONE: Result<ReplyBody, Refusal> = Ok(ReplyBody::Done);

/// The map with the primary of both PGs moved.
fn moved(epoch: u64, primary: u32) -> ClusterMap {
    let mut map = map(epoch);
    for config in map.pgs.values_mut() {
        config.primary = Some(OsdId(primary));
        config.c = ConfVersion(epoch);
        config.interval = ConfVersion(epoch);
    }
    map
}

#[test]
fn a_write_finds_its_primary_and_carries_all_it_must() {
    let mut scenario = Scenario::begun();
    let op = scenario.write(4096, 5, 4096);
    let (to, request) = scenario.one_sent();
    assert_eq!((request.id.seq, request.acked_through, request.trace), (1, 0, TraceId(9)));
    assert_eq!((request.generation, request.epoch, request.volume), (Generation(3), Epoch(2), VolumeId(1)));
    let map = map(2);
    let object = request.op.object();
    let (pg, pg_config) = map.pg_of(object.pool, object.hash()).unwrap();
    assert_eq!((request.pg, request.c, Some(to)), (pg, pg_config.c, pg_config.primary));
    let ClientOp::Write { offset, data, checksums, .. } = &request.op else { panic!("a write") };
    assert_eq!((*offset, data.len(), checksums[..].to_vec()), (4096, 4096, vec![block_checksum(&[5; 4096])]));
    scenario.reply(to, &request, DONE);
    assert_eq!(scenario.done(), [(op, Ok(Bytes::new()))]);
    assert!(scenario.core.is_idle() && scenario.core.poll_timeout().is_none());
}

#[test]
fn nothing_leaves_before_a_map_that_knows_the_fence() {
    let mut scenario = Scenario::new(config());
    scenario.write(0, 1, 4096);
    assert_eq!(scenario.sent(), []);
    let mut old = map(1);
    old.volumes.clear();
    scenario.map(old);
    assert_eq!(scenario.sent(), [], "at that epoch the fence may not let us through yet");
    scenario.map(map(2));
    assert_eq!(scenario.sent().len(), 1);
}

#[test]
fn an_operation_is_cut_at_objects_and_joined_again() {
    let mut scenario = Scenario::begun();
    let op = scenario.op(Op::Read { offset: u64::from(OBJECT) - 10, len: 20 });
    let sent = scenario.sent();
    assert_eq!(sent.len(), 2);
    for (fill, (to, request)) in sent.iter().enumerate().rev() {
        assert_eq!(request.op.object().index, fill as u64);
        scenario.reply(*to, request, data(1 + fill as u8, 1));
    }
    assert_eq!(scenario.done(), [(op, Ok([[1; 10], [2; 10]].concat().into()))]);
}

#[test]
fn acked_through_follows_the_oldest_request_without_an_answer() {
    let mut scenario = Scenario::begun();
    for block in 0..3 {
        scenario.write(block * 4096, 1, 4096);
    }
    let sent = scenario.sent();
    scenario.reply(sent[1].0, &sent[1].1, DONE);
    scenario.write(5 * 4096, 1, 4096);
    assert_eq!(scenario.core.poll_output().map(|o| matches!(o, Output::Done { .. })), Some(true));
    let (_, fourth) = scenario.one_sent();
    assert_eq!((fourth.id.seq, fourth.acked_through), (4, 0));
    scenario.reply(sent[0].0, &sent[0].1, DONE);
    scenario.done();
    scenario.write(6 * 4096, 1, 4096);
    assert_eq!(scenario.one_sent().1.acked_through, 2);
}

#[test]
fn overlapping_writes_go_one_after_the_other_and_reads_follow_them() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    scenario.write(100, 2, 10);
    scenario.op(Op::Read { offset: 0, len: 4096 });
    scenario.write(2 * 4096, 3, 4096);
    let sent = scenario.sent();
    assert_eq!(sent.len(), 2, "the first, and the one that overlaps nothing");
    scenario.reply(sent[0].0, &sent[0].1, DONE);
    scenario.core.poll_output();
    let (to, edge) = scenario.one_sent();
    assert!(matches!(edge.op, ClientOp::Read { offset: 0, len: 4096, .. }), "the second reads what it will keep");
    scenario.reply(to, &edge, data(1, 1));
    let (to, merged) = scenario.one_sent();
    let ClientOp::Write { data: block, .. } = &merged.op else { panic!("a write") };
    assert_eq!((block[99], &block[100..110], block[110]), (1, &[2; 10][..], 1));
    scenario.reply(to, &merged, DONE);
    scenario.core.poll_output();
    assert!(matches!(scenario.one_sent().1.op, ClientOp::Read { .. }), "the read, at last");
}

#[test]
fn a_flush_waits_for_writes_that_came_before_it() {
    let mut scenario = Scenario::begun();
    let write = scenario.write(0, 1, 4096);
    let flush = scenario.op(Op::Flush);
    let (to, request) = scenario.one_sent();
    scenario.reply(to, &request, DONE);
    assert_eq!(scenario.done(), [(write, Ok(Bytes::new())), (flush, Ok(Bytes::new()))]);
    let idle = scenario.op(Op::Flush);
    assert_eq!(scenario.done(), [(idle, Ok(Bytes::new()))]);
}

#[test]
fn zeroing_keeps_what_lies_outside_the_range() {
    let mut scenario = Scenario::begun();
    scenario.op(Op::Zero { offset: 4000, len: 4096 + 96 + 4, unmap: true });
    let edges = scenario.sent();
    assert_eq!(edges.len(), 2, "the first and the last block are read: {edges:?}");
    for (to, request) in &edges {
        scenario.reply(*to, request, data(7, 1));
    }
    let sent = scenario.sent();
    let mut wrote = sent.iter().map(|(_, request)| match &request.op {
        ClientOp::Write { data, .. } => (data.iter().filter(|byte| **byte == 7).count(), 'w'),
        ClientOp::Zero { len, unmap: true, .. } => (*len as usize, 'z'),
        other => panic!("{other:?}"),
    });
    assert_eq!(wrote.next(), Some((4000, 'w')));
    assert_eq!(wrote.next(), Some((4092, 'w')));
    assert_eq!(wrote.next(), Some((4096, 'z')));
}

#[test]
fn a_newer_map_is_waited_for_when_the_osd_has_one() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (to, request) = scenario.one_sent();
    scenario.reply(to, &request, Err(Refusal::NotPrimary { epoch: Epoch(4) }));
    assert_eq!(scenario.sent(), []);
    scenario.map(moved(3, 2));
    assert_eq!(scenario.sent(), [], "not new enough");
    scenario.map(moved(4, 2));
    let (to, again) = scenario.one_sent();
    assert_eq!((to, again.id, again.epoch, again.c), (OsdId(2), request.id, Epoch(4), ConfVersion(4)));
}

#[test]
fn a_moved_primary_gets_the_same_request_again_and_the_first_answer_counts() {
    let mut scenario = Scenario::begun();
    let op = scenario.write(0, 1, 4096);
    let (first, request) = scenario.one_sent();
    scenario.map(map(3));
    assert_eq!(scenario.sent(), [], "nothing that matters to it changed");
    scenario.map(moved(4, 2));
    let (second, again) = scenario.one_sent();
    assert_eq!((second, again.id), (OsdId(2), request.id));
    scenario.reply(first, &request, Err(Refusal::NotPrimary { epoch: Epoch(9) }));
    assert_eq!(scenario.sent(), [], "a refusal of the earlier sending says nothing of this one");
    scenario.reply(first, &request, DONE);
    assert_eq!(scenario.done(), [(op, Ok(Bytes::new()))]);
    scenario.reply(second, &again, DONE);
    assert_eq!(scenario.done(), [], "late");
}

#[test]
fn a_new_interval_of_the_same_primary_knows_nothing_of_the_request() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (to, request) = scenario.one_sent();
    scenario.map(moved(3, to.0));
    let (same, again) = scenario.one_sent();
    assert_eq!((same, again.id, again.c), (to, request.id, ConfVersion(3)));
}

#[test]
fn a_pg_without_primary_is_waited_for() {
    let mut scenario = Scenario::begun();
    let mut none = map(3);
    none.pgs.values_mut().for_each(|config| config.primary = None);
    scenario.map(none);
    scenario.write(0, 1, 4096);
    assert_eq!((scenario.sent(), scenario.core.poll_timeout()), (vec![], None));
    scenario.map(moved(4, 1));
    assert_eq!(scenario.one_sent().0, OsdId(1));
}

#[test]
fn a_lost_connection_means_the_same_request_on_the_next() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (to, request) = scenario.one_sent();
    scenario.core.handle_link_down(scenario.now, to);
    assert_eq!(scenario.outputs(), [], "the driver goes on dialling by itself");
    scenario.core.handle_link_up(scenario.now, to);
    assert_eq!(scenario.one_sent(), (to, request));
}

#[test]
fn silence_is_met_by_a_fresh_connection_and_slowness_by_a_resend() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (to, request) = scenario.one_sent();
    scenario.now = ms(1000);
    scenario.write(4096, 1, 4096);
    let (_, second) = scenario.one_sent();
    assert_eq!(scenario.core.poll_timeout(), Some(ms(5000)));
    scenario.wait(ms(5000));
    let outputs = scenario.outputs();
    assert!(matches!(&outputs[..], [Output::Connect { osd, .. }] if *osd == to), "{outputs:?}");
    scenario.core.handle_link_up(ms(5000), to);
    let again: Vec<_> = scenario.sent().into_iter().map(|(_, request)| request.id).collect();
    assert_eq!(again, [request.id, second.id]);
    scenario.now = ms(7000);
    scenario.reply(to, &second, DONE);
    scenario.done();
    scenario.wait(ms(10_000));
    let (to_again, third) = scenario.one_sent();
    assert_eq!((to_again, third.id), (to, request.id), "the OSD lives, only this request waits there");
}

#[test]
fn an_osd_that_moved_or_began_a_new_life_is_dialled_afresh() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (to, request) = scenario.one_sent();
    let mut restarted = map(3);
    let osd = restarted.osds.get_mut(&to).unwrap();
    osd.incarnation = Incarnation(2);
    osd.addresses = vec!["unix:/elsewhere".into()];
    scenario.map(restarted);
    let outputs = scenario.outputs();
    assert_eq!(outputs, [Output::Connect { osd: to, addresses: vec!["unix:/elsewhere".into()] }]);
    scenario.core.handle_link_up(scenario.now, to);
    assert_eq!(scenario.one_sent().1.id, request.id);
    let mut gone = moved(4, 2);
    gone.osds.remove(&to);
    scenario.map(gone);
    assert_eq!(scenario.core.poll_output(), Some(Output::Disconnect { osd: to }));
    assert_eq!(scenario.one_sent().0, OsdId(2));
}

#[test]
fn transient_refusals_are_met_with_growing_pauses() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let mut pauses = Vec::new();
    for _ in 0..9 {
        let (to, request) = scenario.one_sent();
        scenario.reply(to, &request, Err([Refusal::Busy, Refusal::NoSpace][pauses.len() % 2]));
        let until = scenario.core.poll_timeout().expect("a pause");
        pauses.push((until - scenario.now).as_millis());
        scenario.wait(until);
    }
    assert!((5..=10).contains(&pauses[0]) && (500..=1000).contains(&pauses[8]), "{pauses:?}");
}

#[test]
fn a_fenced_session_is_finished_for_good() {
    let mut scenario = Scenario::begun();
    let writes = [scenario.write(0, 1, 4096), scenario.write(4096, 1, 4096), scenario.write(0, 2, 4096)];
    let sent = scenario.sent();
    scenario.reply(sent[0].0, &sent[0].1, Err(Refusal::Fenced));
    assert_eq!(scenario.done(), writes.map(|op| (op, Err(IoError::Fenced))));
    assert_eq!(scenario.core.fatal(), Some(IoError::Fenced));
    scenario.reply(sent[1].0, &sent[1].1, DONE);
    let late = scenario.op(Op::Read { offset: 0, len: 1 });
    assert_eq!(scenario.outputs(), [Output::Done { op: late, result: Err(IoError::Fenced) }]);
}

#[test]
fn a_map_without_our_generation_fences_too() {
    let mut scenario = Scenario::begun();
    let op = scenario.write(0, 1, 4096);
    scenario.sent();
    let mut taken = map(3);
    taken.volumes.get_mut(&VolumeId(1)).unwrap().generations = [Generation(4)].into();
    scenario.map(taken);
    assert_eq!(scenario.done(), [(op, Err(IoError::Fenced))]);
}

#[test]
fn rotten_data_is_asked_for_again_and_then_an_error() {
    let mut scenario = Scenario::begun();
    let op = scenario.op(Op::Read { offset: 0, len: 4096 });
    for attempt in 0..4 {
        let (to, request) = scenario.one_sent();
        let Ok(ReplyBody::Data(mut read)) = data(1, 1) else { panic!("data") };
        read.data = vec![2; 4096].into();
        scenario.reply(to, &request, Ok(ReplyBody::Data(read)));
        if attempt < 3 {
            let until = scenario.core.poll_timeout().expect("a pause");
            scenario.wait(until);
        }
    }
    assert_eq!(scenario.done(), [(op, Err(IoError::Corrupt))]);
}

#[test]
fn what_must_not_be_is_an_error_of_that_operation_alone() {
    let cases = [
        (Err(Refusal::Corrupt), IoError::Corrupt),
        (Err(Refusal::ReadOnly), IoError::ReadOnly),
        (Err(Refusal::Malformed), IoError::BadAnswer(BadAnswer::Refusal(Refusal::Malformed))),
        (Err(Refusal::AlreadyAcked), IoError::BadAnswer(BadAnswer::Refusal(Refusal::AlreadyAcked))),
        (data(1, 1), IoError::BadAnswer(BadAnswer::Shape)),
    ];
    for (answer, expected) in cases {
        let mut scenario = Scenario::begun();
        let op = scenario.write(0, 1, 4096);
        let waiting = scenario.write(0, 2, 4096);
        let (to, request) = scenario.one_sent();
        scenario.reply(to, &request, answer);
        let outputs = scenario.outputs();
        assert!(outputs.contains(&Output::Done { op, result: Err(expected) }), "{outputs:?}");
        assert!(matches!(&outputs[..], [_, Output::Send { .. }]), "{waiting:?} goes on: {outputs:?}");
    }
}

#[test]
fn an_answer_of_another_session_is_none() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (to, mut request) = scenario.one_sent();
    request.id.session = SessionId(1);
    scenario.reply(to, &request, Err(Refusal::Fenced));
    assert_eq!(scenario.outputs(), []);
}

#[test]
fn what_can_never_succeed_is_refused_at_once() {
    let mut read_only = Scenario::new(Config { read_only: true, ..config() });
    let cases = [
        (Op::Read { offset: SIZE, len: 1 }, IoError::OutOfRange { offset: SIZE, len: 1, size: SIZE }),
        (Op::Read { offset: u64::MAX, len: 2 }, IoError::OutOfRange { offset: u64::MAX, len: 2, size: SIZE }),
        (Op::Read { offset: 0, len: MAX_DATA + 1 }, IoError::TooLong { len: MAX_DATA + 1, limit: MAX_DATA }),
        (Op::Zero { offset: 0, len: 512, unmap: false }, IoError::ReadOnly),
    ];
    for (op, error) in cases {
        let id = read_only.op(op);
        assert_eq!(read_only.outputs(), [Output::Done { op: id, result: Err(error) }]);
    }
    let mut scenario = Scenario::begun();
    let nothing = scenario.op(Op::Read { offset: SIZE, len: 0 });
    assert_eq!(scenario.done(), [(nothing, Ok(Bytes::new()))]);
    scenario.core.handle_size(SIZE + 4096);
    scenario.op(Op::Read { offset: SIZE, len: 1 });
    assert_eq!(scenario.sent().len(), 1, "the volume has grown");
}

#[test]
fn what_is_taken_and_what_is_in_flight_is_bounded() {
    let mut scenario = Scenario::begun();
    let mut taken = 0;
    while scenario.core.can_accept_op() {
        scenario.write(taken % 8 * 4096, 1, 4096);
        taken += 1;
    }
    assert_eq!(taken, 10, "40 000 bytes, and one more whole operation");
    assert_eq!(scenario.sent().len(), 6, "requests at once");
    let mut small = Scenario::begun();
    (0..16).for_each(|_| assert!(small.core.can_accept_op() && small.op(Op::Read { offset: 0, len: 1 }).0 > 0));
    assert!(!small.core.can_accept_op(), "sixteen operations");
}

/// A map in which the volume has this snapshot.
fn with_snapshot(epoch: u64, id: u64, phase: SnapPhase) -> ClusterMap {
    let mut map = map(epoch);
    map.volumes.get_mut(&VolumeId(1)).expect("it is there").snapshots.insert(SnapId(id), phase);
    map
}

#[test]
fn a_snapshot_stands_between_what_was_acknowledged_and_what_comes() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (osd, before) = scenario.one_sent();
    assert_eq!(before.snap_context, SnapId(0));
    scenario.map(with_snapshot(3, 5, SnapPhase::Taking));
    scenario.write(4096, 2, 4096);
    let read = scenario.op(Op::Read { offset: 8192, len: 4096 });
    let (other, asked) = scenario.one_sent();
    assert!(!asked.op.is_write(), "what reads goes on, what writes waits");
    scenario.reply(other, &asked, data(7, 1));
    assert_eq!(scenario.done(), vec![(read, Ok(Bytes::from(vec![7; 4096])))]);
    scenario.reply(osd, &before, DONE);
    let outputs = scenario.outputs();
    let drained = outputs.iter().position(|output| *output == Output::Drained { snapshot: SnapId(5) });
    let sent = outputs.iter().position(|output| matches!(output, Output::Send { .. }));
    assert!(drained.is_some() && drained < sent, "{outputs:?}");
    let Some(Output::Send { request, .. }) = sent.map(|at| &outputs[at]) else { panic!("it was found") };
    assert_eq!((request.snap_context, request.epoch), (SnapId(5), Epoch(3)), "the receiving OSD knows the snapshot");
}

#[test]
fn a_snapshot_that_would_hold_writes_back_for_too_long_is_not_taken() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (osd, before) = scenario.one_sent();
    scenario.map(with_snapshot(3, 5, SnapPhase::Taking));
    scenario.write(4096, 2, 4096);
    assert!(scenario.sent().is_empty());
    assert_eq!(scenario.core.poll_timeout(), Some(ms(5000)));
    scenario.wait(ms(5000));
    let sent = scenario.sent();
    let fresh = sent.iter().find(|(_, request)| request.id != before.id);
    assert_eq!(fresh.map(|(_, request)| request.snap_context), Some(SnapId(0)), "it goes on as before: {sent:?}");
    scenario.reply(osd, &before, DONE);
    assert!(!scenario.outputs().contains(&Output::Drained { snapshot: SnapId(5) }), "it is not reported as drained");
    scenario.map(with_snapshot(4, 5, SnapPhase::Going));
    scenario.map(with_snapshot(5, 6, SnapPhase::Taking));
    assert!(scenario.sent().is_empty(), "the next one is another matter");
}

#[test]
fn a_snapshot_is_read_without_holding_anything_until_it_goes() {
    let mut scenario = Scenario::new(Config { view: SnapId(5), generation: Generation(0), ..config() });
    scenario.map(with_snapshot(2, 5, SnapPhase::Ready));
    let write = scenario.write(0, 1, 4096);
    assert_eq!(scenario.done(), vec![(write, Err(IoError::ReadOnly))]);
    let read = scenario.op(Op::Read { offset: 0, len: 4096 });
    let (_, request) = scenario.one_sent();
    assert_eq!(request.op.object().snapshot, SnapId(5));
    scenario.map(with_snapshot(3, 5, SnapPhase::Going));
    assert_eq!(scenario.done(), vec![(read, Err(IoError::NoSnapshot))]);
}

#[test]
fn one_of_several_holders_stands_still_until_all_have_stopped() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (osd, before) = scenario.one_sent();
    scenario.map(with_snapshot(3, 5, SnapPhase::Halting));
    scenario.write(4096, 2, 4096);
    assert!(scenario.sent().is_empty());
    scenario.reply(osd, &before, DONE);
    let outputs = scenario.outputs();
    assert!(outputs.contains(&Output::Drained { snapshot: SnapId(5) }), "{outputs:?}");
    assert!(!outputs.iter().any(|output| matches!(output, Output::Send { .. })), "others may not have stopped yet");
    scenario.wait(ms(60_000));
    assert!(scenario.sent().is_empty(), "it said that it has stopped, and cannot take that back");
    scenario.map(with_snapshot(4, 5, SnapPhase::Ready));
    let (_, after) = scenario.one_sent();
    assert_eq!((after.snap_context, after.epoch), (SnapId(5), Epoch(4)));
}

#[test]
fn a_snapshot_of_several_that_comes_to_nothing_leaves_no_trace() {
    let mut scenario = Scenario::begun();
    scenario.map(with_snapshot(3, 5, SnapPhase::Halting));
    assert!(scenario.outputs().contains(&Output::Drained { snapshot: SnapId(5) }), "no write was in flight");
    scenario.write(4096, 2, 4096);
    assert!(scenario.sent().is_empty());
    scenario.map(with_snapshot(4, 5, SnapPhase::Going));
    let (_, after) = scenario.one_sent();
    assert_eq!(after.snap_context, SnapId(0), "another writer may not have stopped: what it writes must not be hidden");
}

#[test]
fn a_snapshot_of_several_that_has_gone_again_is_written_above_all_the_same() {
    let mut scenario = Scenario::begun();
    scenario.map(with_snapshot(3, 5, SnapPhase::Halting));
    assert!(scenario.outputs().contains(&Output::Drained { snapshot: SnapId(5) }), "no write was in flight");
    scenario.write(4096, 2, 4096);
    // The map that showed it complete never came here; others have written above it since.
    let mut gone = with_snapshot(5, 5, SnapPhase::Going);
    gone.volumes.get_mut(&VolumeId(1)).expect("it is there").context = SnapId(5);
    scenario.map(gone);
    let (_, after) = scenario.one_sent();
    assert_eq!(after.snap_context, SnapId(5), "written below, it would be hidden by what is older");
}

#[test]
fn a_snapshot_of_several_is_let_go_before_others_stand_still_for_long() {
    let mut scenario = Scenario::begun();
    scenario.write(0, 1, 4096);
    let (osd, before) = scenario.one_sent();
    scenario.map(with_snapshot(3, 5, SnapPhase::Halting));
    scenario.write(4096, 2, 4096);
    assert_eq!(scenario.core.poll_timeout(), Some(ms(2000)));
    scenario.wait(ms(2000));
    let sent = scenario.sent();
    let fresh = sent.iter().find(|(_, request)| request.id != before.id);
    assert_eq!(fresh.map(|(_, request)| request.snap_context), Some(SnapId(0)), "it goes on as before: {sent:?}");
    scenario.reply(osd, &before, DONE);
    assert!(!scenario.outputs().contains(&Output::Drained { snapshot: SnapId(5) }), "it will not be taken");
}
