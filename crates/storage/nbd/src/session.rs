//! One connection: what came, what it means, what comes next.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::number;
use crate::option::{Agreed, Haggled, Haggling};
use crate::transmission::{HEADER, Reply, Request, Ticket, Transmission, Transmitted};

/// Bytes of room beyond what is awaited, so that many small requests are received at once.
const READ_AHEAD: usize = 64 << 10;

/// What a connection is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// Clients ask for it by this name, or by none.
    pub name: String,
    /// Bytes.
    pub size: u64,
    /// Writes are refused.
    pub read_only: bool,
    /// Bytes: writes come in whole blocks of this size. More than 1 where somebody else may write to the same block.
    pub min_block: u32,
}

impl Export {
    /// What it can do, for clients that do not negotiate: the kernel's driver is told by whoever connects it.
    #[must_use]
    pub fn flags(&self) -> u16 {
        self.abilities(false)
    }

    /// What it can do, as clients are told. There is no cache, so a flush on one connection covers all.
    pub(crate) fn abilities(&self, structured: bool) -> u16 {
        use number::can;
        let mut flags = can::HAS_FLAGS | can::FLUSH | can::FUA | can::MULTI_CONN | can::CACHE;
        flags |= if self.read_only { can::READ_ONLY } else { can::TRIM | can::WRITE_ZEROES | can::FAST_ZERO };
        if structured {
            flags |= can::DONT_FRAGMENT;
        }
        flags
    }
}

/// What received bytes mean.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Send this.
    Send(Bytes),
    /// Execute this and answer it with [`Session::reply`].
    Request(Request),
    /// The client is done: answer what is in flight and hang up.
    End,
}

/// Bytes that no client of this protocol sends. The connection is of no further use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// A magic number is wrong.
    #[error("{what} begins with {found:#x}")]
    Magic {
        /// Option or request.
        what: &'static str,
        /// What stood there.
        found: u64,
    },
    /// The client does not negotiate in the fixed newstyle.
    #[error("the client does not speak the fixed newstyle protocol (flags {flags:#x})")]
    OldClient {
        /// What it sent.
        flags: u32,
    },
    /// A name that this server does not export, asked for in a way that has no answer.
    #[error("there is no export `{name}` here")]
    NoSuchExport {
        /// As asked.
        name: String,
    },
    /// A declared length above every bound.
    #[error("an option of {len} bytes")]
    TooLong {
        /// As declared.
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
    Haggling(Haggling),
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

    /// The export has this many bytes from here on.
    pub fn resize(&mut self, size: u64) {
        self.export.size = size;
    }

    /// Whether the negotiation is done.
    #[must_use]
    pub fn is_transmitting(&self) -> bool {
        matches!(self.phase, Phase::Transmission(_))
    }

    /// Takes what it can from the front of `input` and says what comes of it; `None` when more bytes are needed, for
    /// which `input` then has room. Call it once before anything was received: the server speaks first.
    ///
    /// # Errors
    /// When the client breaks the protocol: hang up.
    pub fn handle_input(&mut self, input: &mut BytesMut) -> Result<Option<Event>, Violation> {
        loop {
            match &mut self.phase {
                Phase::Greeting => {
                    self.phase = Phase::AwaitFlags;
                    return Ok(Some(Event::Send(greeting())));
                }
                Phase::AwaitFlags => {
                    let Some(flags) = take(input, 4).map(|mut bytes| bytes.get_u32()) else { return Ok(None) };
                    self.phase = Phase::Haggling(Haggling::new(client_flags(flags)?));
                }
                Phase::Haggling(haggling) => {
                    let haggled = haggling.handle_input(input, &self.export, &mut self.agreed)?;
                    match haggled {
                        Haggled::Hungry => return Ok(None),
                        Haggled::Answer(bytes) => return Ok(Some(Event::Send(bytes))),
                        Haggled::Begin(bytes) => {
                            self.phase = Phase::Transmission(Transmission::new());
                            return Ok(Some(Event::Send(bytes)));
                        }
                        Haggled::Abort(bytes) => {
                            self.phase = Phase::Ended;
                            return Ok(Some(Event::Send(bytes)));
                        }
                    }
                }
                Phase::Transmission(transmission) => {
                    match transmission.handle_input(input, &self.export, self.agreed)? {
                        Transmitted::Hungry => return Ok(None),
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

/// Whether the client spares itself the zeroes behind an old-fashioned answer.
fn client_flags(flags: u32) -> Result<bool, Violation> {
    let (fixed, no_zeroes) = (u32::from(number::greeting::FIXED_NEWSTYLE), u32::from(number::greeting::NO_ZEROES));
    if flags & fixed == 0 || flags & !(fixed | no_zeroes) != 0 {
        return Err(Violation::OldClient { flags });
    }
    Ok(flags & no_zeroes != 0)
}

/// The first `len` bytes, once they are there; until then there is room for them.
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
