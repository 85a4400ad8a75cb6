//! Fuzz targets for DNS packets: queries from pods, and replies from upstream servers.

use cairn_fuzz::Target;

use super::wire::{self, Code, Data, Query, Record};

const QUERY: &[u8] = b"\x07\x0e\x01\0\0\x01\0\0\0\0\0\0\x01a\x07example\x03org\0\0\x01\0\x01";
/// The longest name as text (RFC 1035, section 2.3.4).
const MAX_NAME: usize = 253;
const UDP_LIMIT: usize = 512;

#[test]
fn dns_query() {
    let label = [&[61][..], &[b'x'; 61]].concat();
    let long = [&QUERY[..12], &label.repeat(4), b"\0\0\x21\0\x01"].concat();
    Target::new("dns_query", [QUERY.to_vec(), long]).run(|input| {
        let Some(question) = Query::read(input) else {
            assert!(wire::malformed(input).is_none_or(|reply| reply.len() == 12 && wire::malformed(&reply).is_none()));
            return Err("no question".to_owned());
        };
        assert!(question.name.chars().count() <= MAX_NAME);
        let record = Record { name: question.name.clone(), data: Data::Address([127, 0, 0, 1].into()) };
        let reply = question.answer(Code::Found, &vec![record; 40], UDP_LIMIT);
        assert!(reply.len() <= UDP_LIMIT, "a reply of {} bytes", reply.len());
        assert_eq!(reply[..2], input[..2]);
        assert_eq!(Query::read(&reply), None, "a reply must not be taken for a query");
        Ok(())
    });
}

#[test]
fn dns_reply() {
    let record = |name: &str, data| Record { name: name.into(), data };
    let records = [
        record("a.example.org", Data::Alias("b.example.org".into())),
        record("b.example.org", Data::Address([127, 0, 0, 1].into())),
        record("b.example.org", Data::Six([1; 16])),
        record("a.example.org", Data::Server { port: 80, target: "b.example.org".into() }),
    ];
    let question = Query::read(QUERY).unwrap();
    let seeds = [question.answer(Code::Found, &records, UDP_LIMIT), question.answer(Code::Unknown, &[], UDP_LIMIT)];
    // A record of 14 bytes can point to two names of full length.
    Target::new("dns_reply", seeds).memory(16 << 10, 128).run(|input| {
        let (code, records) = wire::read_answer(input).ok_or("no reply")?;
        assert!(records.iter().all(|record| record.name.chars().count() <= MAX_NAME));
        let forwarded = question.answer(code, &records, UDP_LIMIT);
        assert!(forwarded.len() <= UDP_LIMIT);
        Ok(())
    });
}
