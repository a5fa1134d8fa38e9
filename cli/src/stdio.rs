//! Standard output and standard error: everything that the program prints goes through here.
//!
//! The macros `print!`, `println!`, `eprint!` and `eprintln!` of this crate take the place of the standard library's, which
//! panic when a write fails: with a full disk behind stdout a value would be stored and the program crash. Here the first
//! failure of a stream is kept and nothing more is written to it, so what has arrived ends at one place. [`end`] makes an exit
//! code of it, and [`answered`] tells whoever changed something that it is done all the same. A reader that has closed its
//! pipe, as `head` does, is no failure.
//!
//! No text can steer a terminal: of all control characters only line ends, tabs, colours and the redrawing of a progress line
//! pass, the others are shown as escapes. Text that comes from elsewhere has no colours either, see [`visible`].

use std::{
    borrow::Cow,
    fmt::{self, Write as _},
    io::{self, ErrorKind, IsTerminal as _, Write},
    sync::OnceLock,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

pub use atoll_output::steers;

use crate::exit::{Exit, Failed, Result};

/// Prints to stdout.
#[macro_export]
macro_rules! print {
    ($($text:tt)*) => { $crate::stdio::out(format_args!($($text)*)) };
}

/// Prints a line to stdout.
#[macro_export]
macro_rules! println {
    () => { $crate::stdio::out(format_args!("\n")) };
    ($($text:tt)*) => { $crate::stdio::out(format_args!("{}\n", format_args!($($text)*))) };
}

/// Prints to stderr.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)*) => { $crate::stdio::err(format_args!($($text)*)) };
}

/// Prints a line to stderr.
#[macro_export]
macro_rules! eprintln {
    () => { $crate::stdio::err(format_args!("\n")) };
    ($($text:tt)*) => { $crate::stdio::err(format_args!("{}\n", format_args!($($text)*))) };
}

static OUT: Stream = Stream::new();
static ERR: Stream = Stream::new();

/// What has become of a stream.
struct Stream {
    failure: OnceLock<io::Error>,
}

impl Stream {
    const fn new() -> Self {
        Stream { failure: OnceLock::new() }
    }

    /// Does something with the stream, unless it has failed before.
    fn attempt(&self, deed: impl FnOnce() -> io::Result<()>) {
        if self.failure.get().is_none()
            && let Err(error) = deed()
        {
            let _ = self.failure.set(error); // the first one tells why
        }
    }

    /// Why something has not arrived that somebody waits for.
    fn lost(&self) -> Option<&io::Error> {
        self.failure.get().filter(|error| error.kind() != ErrorKind::BrokenPipe)
    }
}

/// Text for stdout, with colours if it is a terminal.
pub fn out(text: fmt::Arguments<'_>) {
    let text = text.to_string();
    OUT.attempt(|| anstream::stdout().lock().write_all(escaped(&text, Styles::Pass).as_bytes()));
}

/// Text for stderr, with colours if it is a terminal.
pub fn err(text: fmt::Arguments<'_>) {
    let text = text.to_string();
    ERR.attempt(|| anstream::stderr().lock().write_all(escaped(&text, Styles::Pass).as_bytes()));
}

/// Bytes for stdout, just as they are.
pub fn raw(bytes: &[u8]) {
    OUT.attempt(|| io::stdout().write_all(bytes));
}

/// Begins a terminal's screen anew. Moving the cursor is no colour: it is done under `NO_COLOR` too.
pub fn clear_screen() {
    raw(b"\x1b[H\x1b[J");
}

/// Whether stdout is a terminal, which obeys what it is sent.
pub fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Whether what is printed from now on can still arrive. Whoever prints for ever, or much, asks now and then.
pub fn is_open() -> bool {
    OUT.attempt(|| io::stdout().flush());
    OUT.attempt(still_read);
    OUT.failure.get().is_none()
}

/// Fails if whoever has read what we print has gone. That shows before the next line is written.
fn still_read() -> io::Result<()> {
    let stdout = io::stdout();
    let mut asked = [PollFd::new(&stdout, PollFlags::empty())];
    let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
    poll(&mut asked, Some(&at_once))?;
    match asked[0].revents().contains(PollFlags::ERR) {
        true => Err(io::ErrorKind::BrokenPipe.into()),
        false => Ok(()),
    }
}

/// Done when nobody reads any more what we print: for whoever waits for long before there is something to print.
pub async fn closed() {
    while is_open() {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

const LOOK_EVERY: std::time::Duration = std::time::Duration::from_secs(1);

/// Fails if the answer to a change could not be written. The change is done all the same, and that is said.
pub fn answered(done: impl fmt::Display) -> Result<()> {
    match (is_open(), OUT.lost()) {
        (false, Some(error)) => {
            let what = format!("{done}, but the answer could not be written: {error}");
            Err(Failed::new(Exit::Unwritten, what))
        }
        _ => Ok(()),
    }
}

/// How the program ends if it has ended so: output that has not arrived is a failure, too.
pub fn end(ended: Result<()>) -> Result<()> {
    OUT.attempt(|| io::stdout().flush());
    let Some(error) = OUT.lost().or(ERR.lost()) else { return ended };
    match ended {
        Ok(()) => {
            let what = format!("done, but the output could not be written: {error}");
            Err(Failed::new(Exit::Unwritten, what))
        }
        // the reason was on stdout
        Err(failed) if failed.what.is_empty() => {
            Err(Failed { what: format!("the output could not be written: {error}"), ..failed })
        }
        Err(failed) => Err(failed),
    }
}

/// Text from elsewhere, fit to be shown: whatever a terminal would obey is an escape, but line ends and tabs.
pub fn visible(text: &str) -> Cow<'_, str> {
    escaped(text, Styles::Escape)
}

/// What becomes of colours and of the redrawing of a line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Styles {
    /// They are ours.
    Pass,
    /// They came with the text.
    Escape,
}

fn escaped(text: &str, styles: Styles) -> Cow<'_, str> {
    let is_fit = |c: char| matches!(c, '\n' | '\t') || !steers(c);
    if text.chars().all(is_fit) {
        return text.into();
    }
    let (mut fit, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(c) = rest.chars().next() {
        let length = match styles {
            Styles::Pass => style_length(rest),
            Styles::Escape => 0,
        };
        let (head, behind) = rest.split_at(length.max(c.len_utf8()));
        match length > 0 || is_fit(c) {
            true => fit.push_str(head),
            false => write!(fit, "{}", c.escape_default()).expect("a string takes everything"),
        }
        rest = behind;
    }
    fit.into()
}

/// How long the colour, or the return to the beginning of an emptied line, is with which a text begins; 0 if there is none.
fn style_length(text: &str) -> usize {
    const ANEW: &str = "\r\x1b[2K";
    if text.starts_with(ANEW) {
        return ANEW.len();
    }
    let Some(codes) = text.strip_prefix("\x1b[") else { return 0 };
    match codes.find(|c: char| !c.is_ascii_digit() && c != ';') {
        Some(end) if codes[end..].starts_with('m') => "\x1b[".len() + end + "m".len(),
        Some(_) | None => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first failure is kept, and nothing is written behind the gap that it has left.
    #[test]
    fn after_a_failure_nothing_is_written() {
        let stream = Stream::new();
        stream.attempt(|| Ok(()));
        assert!(stream.failure.get().is_none());
        stream.attempt(|| Err(ErrorKind::StorageFull.into()));
        stream.attempt(|| panic!("written behind a gap"));
        assert_eq!(stream.lost().map(io::Error::kind), Some(ErrorKind::StorageFull));
    }

    /// `atoll keys --all | head` is no mistake.
    #[test]
    fn a_reader_that_has_left_is_no_failure() {
        let stream = Stream::new();
        stream.attempt(|| Err(ErrorKind::BrokenPipe.into()));
        assert!(stream.failure.get().is_some() && stream.lost().is_none());
    }

    /// A value or a name that holds commands for a terminal is shown, not obeyed.
    #[test]
    fn nothing_steers_a_terminal() {
        let check = |text: &str, ours: &str, theirs: &str| {
            assert_eq!(escaped(text, Styles::Pass), ours);
            assert_eq!(visible(text), theirs);
        };
        check("grün\ta\nb", "grün\ta\nb", "grün\ta\nb");
        check("\x1b[1;31mred\x1b[0m", "\x1b[1;31mred\x1b[0m", "\\u{1b}[1;31mred\\u{1b}[0m");
        check("\r\x1b[2K5 of 6", "\r\x1b[2K5 of 6", "\\r\\u{1b}[2K5 of 6");
        for text in
            ["\x1b[2J", "\x1b]0;title\x07", "\x1b[", "\x1b[1;", "a\rb", "\u{9b}2J", "\u{202e}"]
        {
            let shown = escaped(text, Styles::Pass);
            assert!(!shown.chars().any(steers), "{shown:?}");
            assert_eq!(visible(text), shown);
        }
    }
}
