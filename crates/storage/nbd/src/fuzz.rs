//! Fuzz target for an NBD session: everything that a client sends, from its flags on.

use bytes::{Bytes, BytesMut};
use cairn_fuzz::{Target, Verdict, rejected};

use crate::number::{self, command, option};
use crate::{Command, Event, Export, MAX_DATA, Session, Violation, descriptors};

const SIZE: u64 = 1 << 30;
const BLOCK: u32 = 512;

fn option(kind: u32, data: &[u8]) -> Vec<u8> {
    [&number::OPTION.to_be_bytes()[..], &kind.to_be_bytes(), &(data.len() as u32).to_be_bytes(), data].concat()
}

fn request(kind: u16, offset: u64, len: u32) -> Vec<u8> {
    let head = [&number::REQUEST.to_be_bytes()[..], &[0, 0], &kind.to_be_bytes(), b"a cookie"].concat();
    let data = vec![7; if kind == command::WRITE { len as usize } else { 0 }];
    [&head[..], &offset.to_be_bytes(), &len.to_be_bytes(), &data].concat()
}

/// The events for `input`, received in pieces of this size, and the violation that ended them.
fn events(input: &[u8], piece: usize, read_only: bool) -> (Vec<Event>, Option<Violation>) {
    let mut session = Session::new(Export { name: "vol".into(), size: SIZE, read_only, min_block: BLOCK });
    let (mut received, mut events) = (BytesMut::new(), Vec::new());
    for chunk in input.chunks(piece) {
        received.extend_from_slice(chunk);
        loop {
            match session.handle_input(&mut received) {
                Err(violation) => return (events, Some(violation)),
                Ok(None) => break,
                Ok(Some(event)) => {
                    if let Event::Request(request) = &event {
                        check_range(&request.command, read_only);
                        let result = match request.command {
                            Command::Read { .. } => Err(crate::Errno::Invalid),
                            Command::BlockStatus { len, .. } => Ok(descriptors([(len, true)])),
                            _ => Ok(Bytes::new()),
                        };
                        assert!(session.reply(request.ticket, result).head.len() >= 16);
                    }
                    events.push(event);
                    if events.last() == Some(&Event::End) {
                        return (events, None);
                    }
                }
            }
        }
    }
    (events, None)
}

/// What an exporter relies on without checking it again.
fn check_range(command: &Command, read_only: bool) {
    let (offset, len) = match *command {
        Command::Flush => (0, 0),
        Command::Write { offset, ref data, .. } => (offset, data.len() as u32),
        Command::Read { offset, len }
        | Command::Trim { offset, len, .. }
        | Command::WriteZeroes { offset, len, .. }
        | Command::BlockStatus { offset, len }
        | Command::Cache { offset, len } => (offset, len),
    };
    assert!(offset + u64::from(len) <= SIZE, "{command:?}");
    assert!(len <= MAX_DATA || !matches!(command, Command::Read { .. } | Command::Write { .. }));
    let writes = matches!(command, Command::Write { .. } | Command::WriteZeroes { .. });
    assert!(!writes || (offset.is_multiple_of(BLOCK.into()) && len.is_multiple_of(BLOCK)), "{command:?}");
    assert!(!read_only || !(writes || matches!(command, Command::Trim { .. })), "{command:?}");
}

fn check(input: &[u8]) -> Verdict {
    let read_only = input.len() % 4 == 3;
    let whole = events(input, usize::MAX, read_only);
    assert_eq!(events(input, 23, read_only), whole, "the result depends on how the bytes arrive");
    assert!(whole.0.len() <= 3 + input.len() / 16, "more events than messages");
    whole.1.map_or(Ok(()), |violation| Err(rejected(violation)))
}

#[test]
fn nbd() {
    let flags = 3u32.to_be_bytes().to_vec();
    let requests = [
        request(command::READ, 4096, 4096),
        request(command::TRIM, 0, 1 << 20),
        request(command::WRITE_ZEROES, SIZE - 512, 512),
        request(command::BLOCK_STATUS, 0, 8192),
        request(command::CACHE, 0, 512),
        request(command::FLUSH, 0, 0),
        request(command::WRITE, 512, 512),
        request(command::DISCONNECT, 0, 0),
    ]
    .concat();
    let context = b"\0\0\0\x03vol\0\0\0\x01\0\0\0\x0fbase:allocation";
    let query = b"\0\0\0\x03vol\0\x02\0\x01\0\x03";
    let structured = [flags.clone(), option(option::STRUCTURED_REPLY, b"")].concat();
    let seeds = [
        [flags.clone(), option(option::EXPORT_NAME, b"vol"), requests.clone()].concat(),
        [structured.clone(), option(option::SET_META_CONTEXT, context), option(option::GO, query), requests].concat(),
        [structured, option(option::LIST_META_CONTEXT, context), option(option::INFO, query)].concat(),
        [flags, option(option::LIST, b""), option(option::ABORT, b"")].concat(),
    ];
    // A session reserves the buffer for a write when its header arrives.
    Target::new("nbd", seeds).memory(2 * MAX_DATA as usize + (1 << 20), 64).run(check);
}
