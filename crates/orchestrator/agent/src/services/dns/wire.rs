//! Encodes and decodes DNS messages (RFC 1035, RFC 2782). No I/O.

use std::net::Ipv4Addr;

/// Types of records.
pub(super) const A: u16 = 1;
const CNAME: u16 = 5;
const PTR: u16 = 12;
const AAAA: u16 = 28;
pub(super) const SRV: u16 = 33;
/// A question for all types.
pub(super) const ANY: u16 = 255;

/// The header's length.
const HEADER: usize = 12;
/// TTL in seconds. Clients may use a deleted pod's address for this long.
const TTL: u32 = 5;
/// More compression pointers than a name can have labels indicate a loop.
const MAX_POINTERS: usize = 128;
/// The longest name as text (RFC 1035, section 2.3.4).
const MAX_NAME: usize = 253;

/// A DNS query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Query {
    id: u16,
    recursion_desired: bool,
    /// In lower case, without a dot at the end.
    pub(super) name: String,
    pub(super) kind: u16,
    /// As it was asked, for the answer.
    raw: Vec<u8>,
}

/// A record's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Data {
    Address(Ipv4Addr),
    /// CNAME.
    Alias(String),
    /// PTR.
    Pointer(String),
    /// SRV.
    Server {
        port: u16,
        target: String,
    },
    /// AAAA, from an upstream server.
    Six([u8; 16]),
}

/// A record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) name: String,
    pub(super) data: Data,
}

/// The response code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    /// NOERROR: the name exists, possibly without records of the requested type.
    Found = 0,
    /// FORMERR: the query is malformed.
    Malformed = 1,
    /// SERVFAIL: the query could not be resolved.
    Failed = 2,
    /// NXDOMAIN: there is no such name.
    Unknown = 3,
}

fn number(packet: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(packet.get(at..at + 2)?.try_into().ok()?))
}

/// The name that begins at `at`, and where what follows it begins.
fn name(packet: &[u8], mut at: usize) -> Option<(String, usize)> {
    let (mut name, mut end) = (String::new(), None);
    for _ in 0..MAX_POINTERS {
        let length = usize::from(*packet.get(at)?);
        match length {
            0 => return Some((name, end.unwrap_or(at + 1))),
            1..64 => {
                let label = packet.get(at + 1..at + 1 + length)?;
                if !name.is_empty() {
                    name.push('.');
                }
                name.extend(label.iter().map(|byte| char::from(byte.to_ascii_lowercase())));
                if name.len() > MAX_NAME {
                    return None;
                }
                at += 1 + length;
            }
            192.. => {
                end = end.or(Some(at + 2));
                at = usize::from(number(packet, at)? & 0x3fff);
            }
            _ => return None,
        }
    }
    None
}

impl Query {
    /// Reads a packet with one question; `None`: it is none, or another kind of request.
    pub(super) fn read(packet: &[u8]) -> Option<Query> {
        let flags = number(packet, 2)?;
        // Not an answer, and a standard question.
        if flags & 0xf800 != 0 || number(packet, 4)? != 1 {
            return None;
        }
        let (name, end) = name(packet, HEADER)?;
        let raw = packet.get(HEADER..end + 4)?.to_vec();
        let kind = number(packet, end)?;
        Some(Query { id: number(packet, 0)?, recursion_desired: flags & 0x100 != 0, name, kind, raw })
    }

    /// The same question about another name, as a packet for another server.
    pub(super) fn about(&self, name: &str) -> Vec<u8> {
        let mut packet = Vec::new();
        for word in [self.id, 0x100, 1, 0, 0, 0] {
            packet.extend(word.to_be_bytes());
        }
        put_name(&mut packet, name);
        packet.extend(self.kind.to_be_bytes());
        packet.extend(1u16.to_be_bytes());
        packet
    }

    /// The answer, in at most `limit` bytes: what does not fit is left out, and the answer says so.
    pub(super) fn answer(&self, code: Code, records: &[Record], limit: usize) -> Vec<u8> {
        let mut packet = vec![0; HEADER];
        packet.extend(&self.raw);
        let mut count = 0u16;
        for record in records {
            let before = packet.len();
            put_record(&mut packet, record, &self.name);
            if packet.len() > limit {
                packet.truncate(before);
                break;
            }
            count += 1;
        }
        let cut = usize::from(count) < records.len();
        // Flags: response, authoritative, recursion available.
        let flags = 0x8480 | (u16::from(self.recursion_desired) << 8) | (u16::from(cut) << 9) | code as u16;
        for (at, word) in [self.id, flags, 1, count].into_iter().enumerate() {
            packet[at * 2..at * 2 + 2].copy_from_slice(&word.to_be_bytes());
        }
        packet
    }
}

/// The response to a malformed query.
pub(super) fn malformed(packet: &[u8]) -> Option<Vec<u8>> {
    let flags = number(packet, 2)?;
    // Never respond to a response: that could loop forever.
    let mut reply = vec![packet[0], packet[1]];
    reply.extend((0x8000 | (flags & 0x7900) | Code::Malformed as u16).to_be_bytes());
    reply.extend([0; 8]);
    (flags & 0x8000 == 0).then_some(reply)
}

fn put_name(packet: &mut Vec<u8>, name: &str) {
    for label in name.split('.').filter(|label| !label.is_empty()) {
        let label = &label.as_bytes()[..label.len().min(63)];
        packet.push(label.len() as u8);
        packet.extend(label);
    }
    packet.push(0);
}

/// A record of the name that was `asked` for points to the question instead of repeating it.
fn put_record(packet: &mut Vec<u8>, record: &Record, asked: &str) {
    let mut data = Vec::new();
    let kind = match &record.data {
        Data::Address(address) => {
            data.extend(address.octets());
            A
        }
        Data::Six(address) => {
            data.extend(address);
            AAAA
        }
        Data::Alias(target) => {
            put_name(&mut data, target);
            CNAME
        }
        Data::Pointer(target) => {
            put_name(&mut data, target);
            PTR
        }
        Data::Server { port, target } => {
            // Priority and weight: all are alike.
            for word in [0, 100, *port] {
                data.extend(word.to_be_bytes());
            }
            put_name(&mut data, target);
            SRV
        }
    };
    match record.name == asked {
        true => packet.extend([0xc0, HEADER as u8]),
        false => put_name(packet, &record.name),
    }
    packet.extend(kind.to_be_bytes());
    packet.extend(1u16.to_be_bytes());
    packet.extend(TTL.to_be_bytes());
    packet.extend((data.len() as u16).to_be_bytes());
    packet.extend(data);
}

/// The aliases and addresses that another server answered with, and whether it knows the name.
pub(super) fn read_answer(packet: &[u8]) -> Option<(Code, Vec<Record>)> {
    let code = match number(packet, 2)? & 15 {
        0 => Code::Found,
        3 => Code::Unknown,
        _ => Code::Failed,
    };
    let mut at = HEADER;
    for _ in 0..number(packet, 4)? {
        at = name(packet, at)?.1 + 4;
    }
    let mut records = Vec::new();
    for _ in 0..number(packet, 6)? {
        let (owner, end) = name(packet, at)?;
        let begin = end + 10;
        at = begin + usize::from(number(packet, end + 8)?);
        let data = packet.get(begin..at)?;
        let data = match number(packet, end)? {
            A => Data::Address(Ipv4Addr::from(<[u8; 4]>::try_from(data).ok()?)),
            AAAA => Data::Six(data.try_into().ok()?),
            CNAME => Data::Alias(name(packet, begin)?.0),
            _ => continue,
        };
        records.push(Record { name: owner, data });
    }
    Some((code, records))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(name: &str, kind: u16) -> Query {
        let any = Query { id: 7, recursion_desired: true, name: String::new(), kind, raw: Vec::new() };
        Query::read(&any.about(name)).expect("a question")
    }

    #[test]
    fn a_question_is_read_and_its_answer_repeats_it() {
        // As busybox asks: `hello.svc.cluster.local`, type A.
        let packet = b"\x07\x0e\x01\0\0\x01\0\0\0\0\0\0\x05HeLLo\x03svc\x07cluster\x05local\0\0\x01\0\x01";
        let question = Query::read(packet).expect("a question");
        assert_eq!((question.name.as_str(), question.kind), ("hello.svc.cluster.local", A));
        let record = Record { name: question.name.clone(), data: Data::Address([10, 96, 0, 7].into()) };
        let answer = question.answer(Code::Found, std::slice::from_ref(&record), 512);
        assert_eq!(answer[..12], *b"\x07\x0e\x85\x80\0\x01\0\x01\0\0\0\0");
        assert_eq!(answer[12..packet.len()], packet[12..], "the letters are those of the question");
        assert_eq!(read_answer(&answer), Some((Code::Found, vec![record])));
    }

    #[test]
    fn what_does_not_fit_is_left_out_and_said() {
        let question = question("pods.n.svc.cluster.local", A);
        let record = |last: u8| Record { name: question.name.clone(), data: Data::Address([10, 0, 0, last].into()) };
        let records: Vec<Record> = (0..100).map(record).collect();
        let answer = question.answer(Code::Found, &records, 512);
        assert!(answer.len() <= 512 && answer[2] & 2 == 2, "truncated");
        let (_, fitting) = read_answer(&answer).expect("whole records");
        assert_eq!(fitting, records[..fitting.len()]);
        assert!(fitting.len() > 8);
        let whole = question.answer(Code::Found, &records, 65_535);
        assert_eq!((read_answer(&whole).expect("an answer").1.len(), whole[2] & 2), (100, 0));
    }

    #[test]
    fn names_of_other_servers_may_point_back() {
        let mut packet = question("a.example.org", A).answer(Code::Found, &[], 512);
        packet[7] = 2;
        // a.example.org is an alias of b.example.org, which has an address.
        packet.extend(b"\xc0\x0c\0\x05\0\x01\0\0\0\x3c\0\x04\x01b\xc0\x0e");
        packet.extend(b"\xc0\x2b\0\x01\0\x01\0\0\0\x3c\0\x04\x01\x02\x03\x04");
        let alias = Record { name: "a.example.org".into(), data: Data::Alias("b.example.org".into()) };
        let address = Record { name: "b.example.org".into(), data: Data::Address([1, 2, 3, 4].into()) };
        assert_eq!(read_answer(&packet), Some((Code::Found, vec![alias, address])));
    }

    #[test]
    fn nonsense_is_refused_and_answers_are_not_answered() {
        let whole = question("a.b", SRV).about("a.b");
        for length in 0..whole.len() {
            assert_eq!(Query::read(&whole[..length]), None, "{length} bytes");
        }
        let circle = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\xc0\x0c\0\x01\0\x01";
        assert_eq!(Query::read(circle), None);
        assert_eq!(malformed(circle).expect("an answer")[..4], *b"\0\x01\x81\x01");
        assert_eq!(malformed(&question("a.b", A).answer(Code::Found, &[], 512)), None);
        assert_eq!(malformed(b"\0"), None);
    }
}
