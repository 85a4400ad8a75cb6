//! The state machine of one NBD connection: parses input into events.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::number;
use crate::option::{Agreed, Negotiated, Negotiation};
use crate::transmission::{HEADER, Reply, Request, Ticket, Transmission, Transmitted};

/// Buffer space reserved beyond the expected bytes, so that many small requests are received at once.
const READ_AHEAD: usize = 64 << 10;

/// The export that a connection serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// Clients ask for it by this name, or by none.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// Writes are refused.
    pub read_only: bool,
    /// Writes must be whole blocks of this many bytes. More than 1 if another node may write to the same block.
    pub min_block: u32,
}

impl Export {
    /// The transmission flags for a client that does not negotiate, such as the kernel's driver.
    #[must_use]
    pub fn flags(&self) -> u16 {
        self.transmission_flags(false)
    }

    /// The transmission flags. There is no cache, so a flush on one connection covers all.
    pub(crate) fn transmission_flags(&self, structured: bool) -> u16 {
        use number::can;
        let mut flags = can::HAS_FLAGS | can::FLUSH | can::FUA | can::MULTI_CONN | can::CACHE;
        flags |= if self.read_only { can::READ_ONLY } else { can::TRIM | can::WRITE_ZEROES | can::FAST_ZERO };
        if structured {
            flags |= can::DONT_FRAGMENT;
        }
        flags
    }
}

/// The result of parsing input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Send this.
    Send(Bytes),
    /// Execute this and answer it with [`Session::reply`].
    Request(Request),
    /// The client is done: answer the in-flight requests and close the connection.
    End,
}

/// A protocol violation by the client. The connection must be closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// A magic number is wrong.
    #[error("wrong magic number: {what} begins with {found:#x}")]
    Magic {
        /// Option or request.
        what: &'static str,
        /// The magic number that was received.
        found: u64,
    },
    /// The client does not negotiate in the fixed newstyle.
    #[error("the client does not speak the fixed newstyle protocol (flags {flags:#x})")]
    OldClient {
        /// What it sent.
        flags: u32,
    },
    /// The client requested an unknown export with an option that has no error reply.
    #[error("there is no export `{name}` here")]
    NoSuchExport {
        /// The requested name.
        name: String,
    },
    /// An option's declared length exceeds the limit.
    #[error("an option of {len} bytes exceeds the length limit")]
    TooLong {
        /// The declared length in bytes.
        len: u32,
    },
}

/// One connection of one client to one export.
#[derive(Debug)]
pub struct Session {
    export: Export,
    agreed: Agreed,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Greeting,
    AwaitFlags,
    Negotiation(Negotiation),
    Transmission(Transmission),
    Ended,
}

impl Session {
    /// A connection that was just accepted.
    #[must_use]
    pub fn new(export: Export) -> Self {
        Self { export, agreed: Agreed::default(), phase: Phase::Greeting }
    }

    /// A connection without negotiation, with simple replies: what the kernel's driver speaks once it has its socket.
    #[must_use]
    pub fn transmitting(export: Export) -> Self {
        Self { export, agreed: Agreed::default(), phase: Phase::Transmission(Transmission::new()) }
    }

    /// Sets the export's size in bytes.
    pub fn resize(&mut self, size: u64) {
        self.export.size = size;
    }

    /// Whether the negotiation is done.
    #[must_use]
    pub fn is_transmitting(&self) -> bool {
        matches!(self.phase, Phase::Transmission(_))
    }

    /// Consumes input and returns the next event. Returns `None` when more bytes are needed, and reserves space for them in
    /// `input`. Call it once before anything was received: the server speaks first.
    ///
    /// # Errors
    /// When the client violates the protocol; close the connection then.
    pub fn handle_input(&mut self, input: &mut BytesMut) -> Result<Option<Event>, Violation> {
        loop {
            match &mut self.phase {
                Phase::Greeting => {
                    self.phase = Phase::AwaitFlags;
                    return Ok(Some(Event::Send(greeting())));
                }
                Phase::AwaitFlags => {
                    let Some(flags) = take(input, 4).map(|mut bytes| bytes.get_u32()) else { return Ok(None) };
                    self.phase = Phase::Negotiation(Negotiation::new(client_flags(flags)?));
                }
                Phase::Negotiation(negotiation) => {
                    let haggled = negotiation.handle_input(input, &self.export, &mut self.agreed)?;
                    match haggled {
                        Negotiated::NeedInput => return Ok(None),
                        Negotiated::Answer(bytes) => return Ok(Some(Event::Send(bytes))),
                        Negotiated::Begin(bytes) => {
                            self.phase = Phase::Transmission(Transmission::new());
                            return Ok(Some(Event::Send(bytes)));
                        }
                        Negotiated::Abort(bytes) => {
                            self.phase = Phase::Ended;
                            return Ok(Some(Event::Send(bytes)));
                        }
                    }
                }
                Phase::Transmission(transmission) => {
                    match transmission.handle_input(input, &self.export, self.agreed)? {
                        Transmitted::NeedInput => return Ok(None),
                        Transmitted::Request(request) => return Ok(Some(Event::Request(request))),
                        Transmitted::Refuse(ticket, errno) => {
                            let reply = self.reply(ticket, Err(errno));
                            return Ok(Some(Event::Send(reply.head)));
                        }
                        Transmitted::Disconnect => self.phase = Phase::Ended,
                    }
                }
                Phase::Ended => {
                    input.clear();
                    return Ok(Some(Event::End));
                }
            }
        }
    }

    /// The bytes that answer a request: with data if it was a read that succeeded, with [`crate::descriptors`] for
    /// block status.
    ///
    /// # Panics
    /// When the data is not as long as what was to be read.
    #[must_use]
    pub fn reply(&self, ticket: Ticket, result: Result<Bytes, crate::Errno>) -> Reply {
        Reply::new(ticket, result, self.agreed.structured)
    }
}

fn greeting() -> Bytes {
    let mut out = BytesMut::with_capacity(18);
    out.put_u64(number::GREETING);
    out.put_u64(number::OPTION);
    out.put_u16(number::greeting::FIXED_NEWSTYLE | number::greeting::NO_ZEROES);
    out.freeze()
}

/// Whether the client asked to omit the zero padding after the EXPORT_NAME reply.
fn client_flags(flags: u32) -> Result<bool, Violation> {
    let (fixed, no_zeroes) = (u32::from(number::greeting::FIXED_NEWSTYLE), u32::from(number::greeting::NO_ZEROES));
    if flags & fixed == 0 || flags & !(fixed | no_zeroes) != 0 {
        return Err(Violation::OldClient { flags });
    }
    Ok(flags & no_zeroes != 0)
}

/// Takes the first `len` bytes if they are available; otherwise reserves space for them.
pub(crate) fn take(input: &mut BytesMut, len: usize) -> Option<Bytes> {
    if input.len() < len {
        if input.capacity() < len {
            // A large write is likely followed by another, of which nothing should land here: it would have to be moved.
            input.reserve(len - input.len() + if len > READ_AHEAD { HEADER } else { READ_AHEAD });
        }
        return None;
    }
    Some(input.split_to(len).freeze())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_room_for_many_small_requests_and_a_large_one_is_not_moved() {
        let mut input = BytesMut::new();
        assert!(take(&mut input, HEADER).is_none() && input.capacity() >= READ_AHEAD);
        assert!(take(&mut input, 1 << 20).is_none());
        let room = (input.as_ptr(), input.capacity());
        input.put_bytes(7, (1 << 20) - 1);
        assert!(take(&mut input, 1 << 20).is_none());
        assert_eq!((input.as_ptr(), input.capacity()), room);
    }
}
