//! Clones: reads from parents, block status, copy-up and releasing the parents.

use super::*;
use crate::{ABSENT, DATA, ZERO};

/// A clone of a snapshot of two blocks, which is of a clone of a snapshot of one.
fn of_two_parents() -> Scenario {
    let parent = |volume, snapshot, blocks: u64| Parent {
        volume: VolumeId(volume),
        pool: PoolId(1),
        snapshot: SnapId(snapshot),
        size: blocks * 4096,
    };
    let parents = vec![parent(7, 3, 2), parent(8, 1, 1)];
    let mut scenario = Scenario::new(Config { parents, ..config() });
    scenario.map(map(2));
    scenario
}

fn states(blocks: &[BlockState]) -> Result<ReplyBody, Refusal> {
    Ok(ReplyBody::Status(blocks.to_vec()))
}

#[test]
fn what_a_clone_does_not_know_its_parents_do() {
    let mut scenario = of_two_parents();
    let read = scenario.op(Op::Read { offset: 0, len: u64::from(OBJECT) });
    let absent = |blocks: usize| {
        let data = vec![0; blocks * 4096].into();
        Ok(ReplyBody::Data(ReadData { data, blocks: vec![BlockState::Absent; blocks] }))
    };
    let (osd, own) = scenario.one_sent();
    scenario.reply(osd, &own, absent(2));
    let (osd, first) = scenario.one_sent();
    assert_ne!(first.id, own.id, "a request of its own");
    let asked = first.op.object();
    assert_eq!(
        (asked.volume, asked.snapshot, first.volume, first.op.range()),
        (VolumeId(7), SnapId(3), VolumeId(7), (0, 8192))
    );
    // The second block is there; the first is asked of the parent's parent, which ends before the second.
    let checksum = block_checksum(&[4; 4096]);
    let mut bytes = vec![0; 8192];
    bytes[4096..].fill(4);
    let blocks = vec![BlockState::Absent, BlockState::Data { checksum }];
    scenario.reply(osd, &first, Ok(ReplyBody::Data(ReadData { data: bytes.into(), blocks })));
    let (osd, second) = scenario.one_sent();
    assert_eq!((second.op.object().volume, second.op.range()), (VolumeId(8), (0, 4096)));
    scenario.reply(osd, &second, data(6, 1));
    let expected = [vec![6; 4096], vec![4; 4096]].concat();
    assert_eq!(scenario.done(), vec![(read, Ok(Bytes::from(expected)))]);
    // What it discards must not be seen in the parent again.
    scenario.op(Op::Zero { offset: 0, len: 4096, unmap: true });
    let (_, zero) = scenario.one_sent();
    assert!(matches!(zero.op, ClientOp::Zero { unmap: false, .. }), "{zero:?}");
}

#[test]
fn states_are_the_clones_own_or_with_those_of_its_parents() {
    let (absent, zero, there) = (BlockState::Absent, BlockState::Zero, BlockState::Data { checksum: 1 });
    let status = |parents| Op::Status { offset: 100, len: 4096, since: SnapId(0), parents };
    let mut scenario = of_two_parents();
    let own = scenario.op(status(false));
    let (osd, request) = scenario.one_sent();
    assert_eq!(request.op.range(), (0, 8192), "whole blocks");
    scenario.reply(osd, &request, states(&[absent, there]));
    assert_eq!(scenario.done(), vec![(own, Ok(Bytes::from_static(&[ABSENT, DATA])))]);

    let all = scenario.op(status(true));
    let (osd, request) = scenario.one_sent();
    scenario.reply(osd, &request, states(&[absent, zero]));
    let (osd, above) = scenario.one_sent();
    assert!(matches!(above.op, ClientOp::Status { offset: 0, len: 4096, since: SnapId(0), .. }), "{above:?}");
    assert_eq!(above.op.object().volume, VolumeId(7));
    scenario.reply(osd, &above, states(&[there]));
    assert_eq!(scenario.done(), vec![(all, Ok(Bytes::from_static(&[DATA, ZERO])))]);

    let wrong = scenario.op(status(false));
    let (osd, request) = scenario.one_sent();
    scenario.reply(osd, &request, states(&[absent]));
    assert_eq!(scenario.done(), vec![(wrong, Err(IoError::BadAnswer(BadAnswer::Shape)))]);
}

#[test]
fn a_copy_up_writes_what_only_the_parents_have_and_nobody_comes_between() {
    let mut scenario = of_two_parents();
    let copy = scenario.op(Op::CopyUp { offset: 0, len: 8192 });
    let late = scenario.write(0, 9, 4096);
    let (osd, own) = scenario.one_sent();
    assert!(matches!(own.op, ClientOp::Status { offset: 0, len: 8192, .. }), "{own:?}");
    scenario.reply(osd, &own, states(&[BlockState::Absent, BlockState::Data { checksum: 1 }]));
    let (osd, read) = scenario.one_sent();
    assert!(matches!(read.op, ClientOp::Read { offset: 0, len: 8192, .. }), "{read:?}");
    let checksum = block_checksum(&[2; 4096]);
    let mut bytes = vec![0; 8192];
    bytes[4096..].fill(2);
    let blocks = vec![BlockState::Absent, BlockState::Data { checksum }];
    scenario.reply(osd, &read, Ok(ReplyBody::Data(ReadData { data: bytes.into(), blocks })));
    let (osd, above) = scenario.one_sent();
    assert_eq!((above.op.object().volume, above.op.range()), (VolumeId(7), (0, 4096)));
    scenario.reply(osd, &above, data(6, 1));
    let (osd, write) = scenario.one_sent();
    let ClientOp::Write { object, offset: 0, data: written, .. } = &write.op else { panic!("{write:?}") };
    assert_eq!((object.volume, written), (VolumeId(1), &Bytes::from(vec![6; 4096])), "its own block is left alone");
    scenario.reply(osd, &write, DONE);
    let outputs = scenario.outputs();
    assert!(outputs.contains(&Output::Done { op: copy, result: Ok(Bytes::new()) }), "{outputs:?}");
    let Some(Output::Send { to, request: last }) = outputs.iter().find(|one| matches!(one, Output::Send { .. })) else {
        panic!("nothing follows: {outputs:?}")
    };
    assert!(matches!(&last.op, ClientOp::Write { data, .. } if data[0] == 9), "the later write is sent later");
    scenario.reply(*to, last, DONE);
    assert_eq!(scenario.done(), vec![(late, Ok(Bytes::new()))]);
}

#[test]
fn a_copy_up_of_what_is_its_own_reads_nothing_and_of_zeros_writes_nothing() {
    let mut scenario = of_two_parents();
    let own = scenario.op(Op::CopyUp { offset: 0, len: 4096 });
    let (osd, request) = scenario.one_sent();
    scenario.reply(osd, &request, states(&[BlockState::Zero]));
    assert_eq!(scenario.done(), vec![(own, Ok(Bytes::new()))]);
    let zeros = scenario.op(Op::CopyUp { offset: 4096, len: 4096 });
    let (osd, request) = scenario.one_sent();
    scenario.reply(osd, &request, states(&[BlockState::Absent]));
    let (osd, read) = scenario.one_sent();
    let absent = ReadData { data: vec![0; 4096].into(), blocks: vec![BlockState::Absent] };
    scenario.reply(osd, &read, Ok(ReplyBody::Data(absent)));
    let (osd, above) = scenario.one_sent();
    scenario.reply(osd, &above, data(0, 1));
    assert_eq!(scenario.done(), vec![(zeros, Ok(Bytes::new()))]);
}

#[test]
fn a_clone_that_let_go_asks_no_parent_and_waits_for_whoever_still_does() {
    let absent = || Ok(ReplyBody::Data(ReadData { data: vec![0; 4096].into(), blocks: vec![BlockState::Absent] }));
    let mut scenario = of_two_parents();
    // What an OSD said of this block may be older than its copy.
    let early = scenario.op(Op::Read { offset: 0, len: 4096 });
    let (early_at, early_read) = scenario.one_sent();
    let let_go = scenario.op(Op::LetGo);
    let late = scenario.op(Op::Read { offset: 4096, len: 4096 });
    let (osd, request) = scenario.one_sent();
    scenario.reply(osd, &request, absent());
    assert_eq!(scenario.done(), vec![(late, Ok(Bytes::from(vec![0; 4096])))], "it has everything of its own");
    scenario.reply(early_at, &early_read, absent());
    let (osd, above) = scenario.one_sent();
    assert_eq!(above.op.object().volume, VolumeId(7));
    scenario.reply(osd, &above, data(6, 1));
    assert_eq!(scenario.done(), vec![(early, Ok(Bytes::from(vec![6; 4096]))), (let_go, Ok(Bytes::new()))]);
    // The next attachment may have the parents again.
    scenario.op(Op::Zero { offset: 0, len: 4096, unmap: true });
    let (_, zero) = scenario.one_sent();
    assert!(matches!(zero.op, ClientOp::Zero { unmap: false, .. }), "{zero:?}");
}
