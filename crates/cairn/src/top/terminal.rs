//! Takes the terminal for a full-screen view, reports its keys and signals, and restores it.

use std::io::{self, IsTerminal, Read, Write};

use rustix::process::{Signal, getpid, kill_process};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::mpsc;

/// Switches to the alternate screen, hides the cursor and turns line wrapping off.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
const HOME: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[K";
const CLEAR_BELOW: &str = "\x1b[J";

pub(super) fn is_interactive() -> bool {
    io::stdin().is_terminal()
        && io::stdout().is_terminal()
        && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

pub(super) enum Event {
    Key(u8),
    /// The screen must be drawn again.
    Redraw,
    /// A signal asks the process to end, or the terminal is gone.
    Quit,
}

/// Dropping it restores the terminal, also during a panic.
pub(super) struct Terminal {
    original: Termios,
    keys: mpsc::Receiver<u8>,
    quit: [unix::Signal; 4],
    suspend: unix::Signal,
    resize: unix::Signal,
}

impl Terminal {
    pub(super) fn open() -> io::Result<Self> {
        // The handlers come first, so that no signal finds the terminal changed and ends the process.
        let on = |signal: Signal| unix::signal(SignalKind::from_raw(signal.as_raw()));
        let quit = [on(Signal::INT)?, on(Signal::TERM)?, on(Signal::HUP)?, on(Signal::QUIT)?];
        let (suspend, resize) = (on(Signal::TSTP)?, on(Signal::WINCH)?);
        let (sender, keys) = mpsc::channel(64);
        let terminal = Self { original: tcgetattr(io::stdin())?, keys, quit, suspend, resize };
        terminal.enter()?;
        // Not a task of the runtime, whose shutdown would wait for the next key.
        std::thread::Builder::new().name("keys".into()).spawn(move || {
            io::stdin().lock().bytes().map_while(Result::ok).try_for_each(|key| sender.blocking_send(key))
        })?;
        Ok(terminal)
    }

    /// Keys arrive at once and without echo. Ctrl-C and Ctrl-Z still send their signals.
    fn enter(&self) -> io::Result<()> {
        let mut modes = self.original.clone();
        modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        modes.special_codes[SpecialCodeIndex::VTIME] = 0;
        tcsetattr(io::stdin(), OptionalActions::Now, &modes)?;
        write(ENTER)
    }

    /// Errors mean that the terminal is gone.
    fn leave(&self) {
        let _ = write(LEAVE);
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.original);
    }

    pub(super) async fn next_event(&mut self) -> io::Result<Event> {
        let quit = futures::future::select_all(self.quit.iter_mut().map(|signal| Box::pin(signal.recv())));
        tokio::select! {
            key = self.keys.recv() => return Ok(key.map_or(Event::Quit, Event::Key)),
            _ = quit => return Ok(Event::Quit),
            _ = self.resize.recv() => return Ok(Event::Redraw),
            _ = self.suspend.recv() => {}
        }
        self.leave();
        // This returns when the shell continues the process.
        kill_process(getpid(), Signal::STOP)?;
        self.enter().map(|()| Event::Redraw)
    }

    /// Rows and columns.
    pub(super) fn size(&self) -> (usize, usize) {
        let (rows, columns) = console::Term::stdout().size();
        (rows.into(), columns.into())
    }

    /// Overwrites the screen in one write, so that it does not flicker.
    pub(super) fn draw(&self, lines: &[String]) -> io::Result<()> {
        // A line is cleared before it is written: afterwards, that would erase a character in the last column.
        let lines: Vec<String> = lines.iter().map(|line| format!("{CLEAR_LINE}{line}")).collect();
        let below = if lines.len() < self.size().0 { format!("\r\n{CLEAR_BELOW}") } else { String::new() };
        write(&format!("{HOME}{}{below}", lines.join("\r\n")))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.leave();
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}
