//! The RESP parser. A command is an array of bulk strings, or an inline command: words in a line, without quoting.
//!
//! ```text
//!  *2\r\n $3\r\n GET\r\n $4\r\n cart\r\n          GET cart\r\n
//! ```
//!
//! Clients send no other RESP type, so nothing nests. Each length is checked when it is announced, before its bytes are waited
//! for, and complete arguments are not parsed again when more bytes arrive.

use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::{Buf as _, Bytes, BytesMut};

use crate::redis::{
    arguments::integer,
    error::{Error, Result},
};

/// Most arguments of a command.
const ARGUMENTS_MAX: usize = 1 << 16;

/// Longest inline command, or line with a length.
const LINE_BYTES_MAX: usize = 4 << 10;

/// The command that is being read.
#[derive(Default)]
pub(crate) struct Parser {
    words: Vec<Bytes>,
    words_missing: usize,
    /// The memory that `words` take.
    pub(crate) bytes: usize,
}

impl Parser {
    /// Takes the next command off `input`; it has at least one word. None: more bytes are needed. After an error the
    /// connection must end.
    pub(crate) fn next(&mut self, input: &mut BytesMut) -> Result<Option<Vec<Bytes>>> {
        while let Some((line, line_end)) = first_line(input)? {
            if self.words_missing > 0 {
                let digits = line.strip_prefix(b"$").ok_or_else(|| malformed("expected '$'"))?;
                let end = line_end + length(digits, "bulk", VALUE_BYTES_MAX)?;
                match input.get(end..end + 2) {
                    None => break,
                    Some(b"\r\n") => {}
                    Some(_) => return Err(malformed("a bulk string is longer than announced")),
                }
                // a copy: a slice would keep the whole buffer alive for as long as a key is remembered
                self.words.push(Bytes::copy_from_slice(&input[line_end..end]));
                self.words_missing -= 1;
                self.bytes += end - line_end + size_of::<Bytes>();
                input.advance(end + 2);
            } else if let Some(digits) = line.strip_prefix(b"*") {
                self.words_missing = length(digits, "multibulk", ARGUMENTS_MAX)?;
                input.advance(line_end);
            } else if line.contains(&b'"') || line.contains(&b'\'') {
                return Err(malformed("inline commands have no quotes; send an array"));
            } else {
                let words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
                self.words = words.map(Bytes::copy_from_slice).collect();
                input.advance(line_end);
            }
            if self.words_missing == 0 && !self.words.is_empty() {
                return Ok(Some(std::mem::take(self).words));
            }
        }
        Ok(None)
    }
}

/// The first line without its ending, and where the next one begins.
fn first_line(input: &[u8]) -> Result<Option<(&[u8], usize)>> {
    match input.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') {
        Some(end) => Ok(Some((input[..end].trim_ascii_end(), end + 1))),
        None if input.len() < LINE_BYTES_MAX => Ok(None),
        None => Err(malformed("too big inline request")),
    }
}

fn length(digits: &[u8], of: &str, max: usize) -> Result<usize> {
    let length = integer(digits).ok().filter(|length| *length <= max);
    length.ok_or_else(|| malformed(&format!("invalid {of} length; at most {max} is allowed")))
}

fn malformed(why: &str) -> Error {
    format!("ERR Protocol error: {why}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(bytes: &[u8], piece_bytes: usize) -> Result<Vec<Vec<Bytes>>> {
        let (mut parser, mut input, mut commands) =
            (Parser::default(), BytesMut::new(), Vec::new());
        for piece in bytes.chunks(piece_bytes) {
            input.extend_from_slice(piece);
            while let Some(command) = parser.next(&mut input)? {
                commands.push(command);
            }
        }
        Ok(commands)
    }

    const GOOD: &[u8] = b"*3\r\n$3\r\nSET\r\n$2\r\n\r\n\r\n$0\r\n\r\n*0\r\n\r\n GET  a\n";

    #[test]
    fn commands_arrive_in_pieces_of_any_size() {
        for piece_bytes in 1..=GOOD.len() {
            let commands = parse(GOOD, piece_bytes).expect("well formed");
            assert_eq!(commands, [vec!["SET", "\r\n", ""], vec!["GET", "a"]]);
        }
    }

    #[test]
    fn bad_lengths_and_nesting_are_refused_at_once() {
        let long = "a".repeat(LINE_BYTES_MAX);
        for bad in
            ["*65537\n", "*-2\n", "*1\n$1048577\n", "*1\n*1\n", "*1\n$1\nabc", "GET 'a'\n", &long]
        {
            assert!(parse(bad.as_bytes(), 1).is_err(), "{bad}");
        }
    }

    #[test]
    fn damage_to_any_byte_is_read_the_same_in_pieces_and_whole() {
        for (index, byte) in
            (0..GOOD.len()).flat_map(|index| (0..=255).map(move |byte| (index, byte)))
        {
            let mut damaged = GOOD.to_vec();
            damaged[index] = byte;
            assert_eq!(parse(&damaged, 1), parse(&damaged, GOOD.len()));
        }
    }
}
