//! Fuzz target for the requests that the kernel sends over `/dev/fuse`.

use cairn_fuzz::{Target, rejected};

use super::abi::{FILE, IN_HEADER, Op, Request, WRITE_DATA};

fn request(opcode: u32, arguments: &[u8]) -> Vec<u8> {
    [&[0; 4][..], &opcode.to_ne_bytes(), &[8, FILE, 0, 0].map(u64::to_ne_bytes).concat(), arguments].concat()
}

#[test]
fn fuse() {
    let io = [&[0; 8][..], &8192u64.to_ne_bytes(), &4u32.to_ne_bytes(), &[0; 20]].concat();
    let init = [7u32, 40, 0, 1 << 30, 1 << 7].map(u32::to_ne_bytes).concat();
    let seeds = [
        request(1, b"volume\0"),
        request(15, &io),
        request(16, &[&io[..], b"data"].concat()),
        request(26, &init),
        request(43, &io),
        request(20, b""),
    ];
    let repair = |input: &mut Vec<u8>| {
        let len = input.len() as u32;
        if let Some(field) = input.first_chunk_mut() {
            *field = len.to_ne_bytes();
        }
    };
    Target::new("fuse", seeds).repair(repair).memory(1024, 0).run(|input| {
        let request = Request::decode(input).map_err(rejected)?;
        assert_eq!(request.unique.to_ne_bytes(), input[8..16]);
        match request.op {
            // The session takes the data of a write from this offset of its buffer.
            Op::Write { data, .. } => assert!(std::ptr::eq(data, &input[WRITE_DATA..][..data.len()])),
            Op::Lookup { name } => assert_eq!(name, &input[IN_HEADER..input.len() - 1]),
            _ => {}
        }
        Ok(())
    });
}
