//! Option negotiation: the phase before transmission.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::number::{self, allocation, answer, info, option};
use crate::session::{Export, Violation, take};
use crate::{MAX_DATA, PREFERRED_BLOCK};

/// Options longer than this are answered with "too big" and skipped.
const MAX_OPTION: usize = 8 << 10;
/// An option longer than this is a protocol violation.
const MAX_SKIPPED: usize = 1 << 20;

/// The result of parsing the available input.
#[derive(Debug)]
pub(crate) enum Negotiated {
    /// More input is needed.
    NeedInput,
    /// Send this and continue.
    Answer(Bytes),
    /// Send this, and transmission begins.
    Begin(Bytes),
    /// Send this and close the connection.
    Abort(Bytes),
}

/// The features that were negotiated for transmission.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Agreed {
    pub(crate) structured: bool,
    /// It may ask for block status.
    pub(crate) allocation: bool,
}

/// The state between options.
#[derive(Debug)]
pub(crate) struct Negotiation {
    no_zeroes: bool,
    header: Option<Header>,
}

#[derive(Clone, Copy, Debug)]
struct Header {
    option: u32,
    len: usize,
    skipped: usize,
}

impl Negotiation {
    pub(crate) fn new(no_zeroes: bool) -> Self {
        Self { no_zeroes, header: None }
    }

    pub(crate) fn handle_input(
        &mut self,
        input: &mut BytesMut,
        export: &Export,
        agreed: &mut Agreed,
    ) -> Result<Negotiated, Violation> {
        let header = match self.header {
            Some(header) => header,
            None => {
                let Some(bytes) = take(input, 16) else { return Ok(Negotiated::NeedInput) };
                Header::take(bytes)?
            }
        };
        self.header = Some(header);
        if header.len > MAX_OPTION {
            return Ok(self.skip(header, input));
        }
        let Some(data) = take(input, header.len) else { return Ok(Negotiated::NeedInput) };
        self.header = None;
        self.answer(header.option, &data, export, agreed)
    }

    fn skip(&mut self, mut header: Header, input: &mut BytesMut) -> Negotiated {
        let now = input.len().min(header.len - header.skipped);
        input.advance(now);
        header.skipped += now;
        if header.skipped < header.len {
            input.reserve(PREFERRED_BLOCK as usize);
            self.header = Some(header);
            return Negotiated::NeedInput;
        }
        self.header = None;
        Negotiated::Answer(refusal(header.option, answer::TOO_BIG, "the option is too long"))
    }

    fn answer(&self, option: u32, data: &Bytes, export: &Export, agreed: &mut Agreed) -> Result<Negotiated, Violation> {
        let refuse = |kind, why| Ok(Negotiated::Answer(refusal(option, kind, why)));
        match option {
            option::EXPORT_NAME => {
                let name = String::from_utf8_lossy(data).into_owned();
                if !export.answers_to(data) {
                    return Err(Violation::NoSuchExport { name });
                }
                Ok(Negotiated::Begin(self.export_name_reply(export, agreed.structured)))
            }
            option::ABORT => Ok(Negotiated::Abort(ack(option))),
            option::LIST if !data.is_empty() => refuse(answer::INVALID, "a list takes no arguments"),
            option::LIST => Ok(Negotiated::Answer(list(export))),
            option::INFO | option::GO => match Query::take(data) {
                None => refuse(answer::INVALID, "the query is malformed"),
                Some(query) if !export.answers_to(&query.name) => refuse(answer::UNKNOWN, "no such export"),
                Some(query) => {
                    let bytes = describe(option, &query, export, agreed.structured);
                    Ok(if option == option::GO { Negotiated::Begin(bytes) } else { Negotiated::Answer(bytes) })
                }
            },
            option::STRUCTURED_REPLY if !data.is_empty() => {
                refuse(answer::INVALID, "structured replies take no arguments")
            }
            option::STRUCTURED_REPLY => {
                agreed.structured = true;
                Ok(Negotiated::Answer(ack(option)))
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT if !agreed.structured => {
                refuse(answer::INVALID, "negotiate structured replies first")
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => {
                Ok(Negotiated::Answer(contexts(option, data, export, agreed)))
            }
            _ => refuse(answer::UNSUPPORTED, "this option is not supported"),
        }
    }

    /// The reply to the legacy option EXPORT_NAME, which has no option reply header.
    fn export_name_reply(&self, export: &Export, structured: bool) -> Bytes {
        let mut out = BytesMut::with_capacity(134);
        out.put_u64(export.size);
        out.put_u16(export.transmission_flags(structured));
        if !self.no_zeroes {
            out.put_bytes(0, 124);
        }
        out.freeze()
    }
}

impl Header {
    fn take(mut bytes: Bytes) -> Result<Self, Violation> {
        let magic = bytes.get_u64();
        if magic != number::OPTION {
            return Err(Violation::Magic { what: "an option", found: magic });
        }
        let (option, len) = (bytes.get_u32(), bytes.get_u32());
        if len as usize > MAX_SKIPPED {
            return Err(Violation::TooLong { len });
        }
        Ok(Self { option, len: len as usize, skipped: 0 })
    }
}

impl Export {
    /// The empty name is the default export.
    fn answers_to(&self, name: &[u8]) -> bool {
        name.is_empty() || name == self.name.as_bytes()
    }
}

/// The arguments of INFO and GO.
struct Query {
    name: Bytes,
    wants_name: bool,
}

impl Query {
    fn take(data: &Bytes) -> Option<Self> {
        let mut rest = data.clone();
        let name = take_string(&mut rest)?;
        let count = rest.try_get_u16().ok()?;
        if rest.len() != usize::from(count) * 2 {
            return None;
        }
        let wants_name = rest.chunks(2).any(|kind| kind == info::NAME.to_be_bytes());
        Some(Self { name, wants_name })
    }
}

fn take_string(rest: &mut Bytes) -> Option<Bytes> {
    let len = rest.try_get_u32().ok()? as usize;
    (len <= rest.len()).then(|| rest.split_to(len))
}

/// The export and the contexts that a query is about, if it is well-formed.
fn context_query(data: &Bytes) -> Option<(Bytes, Vec<Bytes>)> {
    let mut rest = data.clone();
    let name = take_string(&mut rest)?;
    let asked = (0..rest.try_get_u32().ok()?).map(|_| take_string(&mut rest)).collect::<Option<_>>()?;
    rest.is_empty().then_some((name, asked))
}

/// Lists or selects metadata contexts. A selection ends the one before it, even if it is refused.
fn contexts(option: u32, data: &Bytes, export: &Export, agreed: &mut Agreed) -> Bytes {
    let selects = option == option::SET_META_CONTEXT;
    agreed.allocation &= !selects;
    let asked = match context_query(data) {
        None => return refusal(option, answer::INVALID, "the query is malformed"),
        Some((name, _)) if !export.answers_to(&name) => return refusal(option, answer::UNKNOWN, "no such export"),
        Some((_, asked)) => asked,
    };
    let names = |name: &[u8]| asked.iter().any(|one| one == name);
    let mut out = BytesMut::with_capacity(64);
    if names(allocation::NAME) || (!selects && (asked.is_empty() || names(allocation::NAMESPACE))) {
        agreed.allocation |= selects;
        let id = if selects { allocation::ID } else { 0 };
        put_answer(&mut out, option, answer::META_CONTEXT, &[&id.to_be_bytes(), allocation::NAME].concat());
    }
    put_answer(&mut out, option, answer::ACK, &[]);
    out.freeze()
}

fn put_answer(out: &mut BytesMut, option: u32, kind: u32, data: &[u8]) {
    out.put_u64(number::OPTION_REPLY);
    out.put_u32(option);
    out.put_u32(kind);
    out.put_u32(data.len() as u32);
    out.put_slice(data);
}

fn ack(option: u32) -> Bytes {
    let mut out = BytesMut::with_capacity(20);
    put_answer(&mut out, option, answer::ACK, &[]);
    out.freeze()
}

fn refusal(option: u32, kind: u32, why: &str) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    put_answer(&mut out, option, kind, why.as_bytes());
    out.freeze()
}

fn list(export: &Export) -> Bytes {
    let mut out = BytesMut::with_capacity(128);
    let mut server = BytesMut::with_capacity(64);
    server.put_u32(export.name.len() as u32);
    server.put_slice(export.name.as_bytes());
    put_answer(&mut out, option::LIST, answer::SERVER, &server);
    put_answer(&mut out, option::LIST, answer::ACK, &[]);
    out.freeze()
}

/// Size and abilities, block sizes, the name if it is asked for, and an acknowledgement.
fn describe(option: u32, query: &Query, export: &Export, structured: bool) -> Bytes {
    let mut out = BytesMut::with_capacity(160);
    let mut piece = BytesMut::with_capacity(64);
    piece.put_u16(info::EXPORT);
    piece.put_u64(export.size);
    piece.put_u16(export.transmission_flags(structured));
    put_answer(&mut out, option, answer::INFO, &piece);
    piece.clear();
    piece.put_u16(info::BLOCK_SIZE);
    piece.put_u32(export.min_block);
    piece.put_u32(PREFERRED_BLOCK);
    piece.put_u32(MAX_DATA);
    put_answer(&mut out, option, answer::INFO, &piece);
    if query.wants_name {
        piece.clear();
        piece.put_u16(info::NAME);
        piece.put_slice(export.name.as_bytes());
        put_answer(&mut out, option, answer::INFO, &piece);
    }
    put_answer(&mut out, option, answer::ACK, &[]);
    out.freeze()
}
