//! The RESP parser. A command is an array of bulk strings, or an inline command (a line of unquoted
//! arguments).
//!
//! ```text
//!  *2\r\n $3\r\n GET\r\n $4\r\n cart\r\n          GET cart\r\n
//! ```
//!
//! Clients send no other RESP type, so nothing is nested. Each length is checked before its bytes
//! are awaited, and complete arguments are not parsed again when more bytes arrive.

use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::{Buf as _, Bytes, BytesMut};

use crate::redis::{
    arguments::integer,
    error::{RedisError, RedisResult},
};

/// The maximum number of arguments of a command.
const ARGUMENTS_MAX: usize = 1 << 16;

/// The maximum length of an inline command or a length line.
const LINE_BYTES_MAX: usize = 4 << 10;

/// An incremental parser that holds the partially read command.
#[derive(Default)]
pub(crate) struct RespParser {
    argv: Vec<Bytes>,
    args_remaining: usize,
    /// The memory used by `argv`.
    pub(crate) bytes: usize,
}

impl RespParser {
    /// Removes the next command, which is never empty, from `input`. Returns `None` if more bytes
    /// are needed. After an error the connection must be closed.
    pub(crate) fn next(&mut self, input: &mut BytesMut) -> RedisResult<Option<Vec<Bytes>>> {
        while let Some((line, line_end)) = first_line(input)? {
            if self.args_remaining > 0 {
                let digits = line.strip_prefix(b"$").ok_or_else(|| malformed("expected '$'"))?;
                let end = line_end + length(digits, "bulk", VALUE_BYTES_MAX)?;
                match input.get(end..end + 2) {
                    None => break,
                    Some(b"\r\n") => {}
                    Some(_) => {
                        return Err(malformed("bulk string is longer than its declared length"));
                    }
                }
                // copy, because a slice would keep the whole buffer alive while the key is cached
                self.argv.push(Bytes::copy_from_slice(&input[line_end..end]));
                self.args_remaining -= 1;
                self.bytes += end - line_end + size_of::<Bytes>();
                input.advance(end + 2);
            } else if let Some(digits) = line.strip_prefix(b"*") {
                self.args_remaining = length(digits, "multibulk", ARGUMENTS_MAX)?;
                input.advance(line_end);
            } else if line.contains(&b'"') || line.contains(&b'\'') {
                return Err(malformed(
                    "quotes are not supported in inline commands; send an array",
                ));
            } else {
                let argv = line.split(u8::is_ascii_whitespace).filter(|arg| !arg.is_empty());
                self.argv = argv.map(Bytes::copy_from_slice).collect();
                input.advance(line_end);
            }
            if self.args_remaining == 0 && !self.argv.is_empty() {
                return Ok(Some(std::mem::take(self).argv));
            }
        }
        Ok(None)
    }
}

/// Returns the first line without its terminator, and the offset of the next line.
fn first_line(input: &[u8]) -> RedisResult<Option<(&[u8], usize)>> {
    match input.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') {
        Some(end) => Ok(Some((input[..end].trim_ascii_end(), end + 1))),
        None if input.len() < LINE_BYTES_MAX => Ok(None),
        None => Err(malformed("too big inline request")),
    }
}

fn length(digits: &[u8], label: &str, max: usize) -> RedisResult<usize> {
    let length = integer(digits).ok().filter(|length| *length <= max);
    length.ok_or_else(|| malformed(&format!("invalid {label} length; at most {max} is allowed")))
}

fn malformed(reason: &str) -> RedisError {
    format!("ERR Protocol error: {reason}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(bytes: &[u8], chunk_bytes: usize) -> RedisResult<Vec<Vec<Bytes>>> {
        let (mut parser, mut input, mut commands) =
            (RespParser::default(), BytesMut::new(), Vec::new());
        for chunk in bytes.chunks(chunk_bytes) {
            input.extend_from_slice(chunk);
            while let Some(command) = parser.next(&mut input)? {
                commands.push(command);
            }
        }
        Ok(commands)
    }

    const VALID_INPUT: &[u8] = b"*3\r\n$3\r\nSET\r\n$2\r\n\r\n\r\n$0\r\n\r\n*0\r\n\r\n GET  a\n";

    #[test]
    fn commands_are_parsed_from_chunks_of_any_size() {
        for chunk_bytes in 1..=VALID_INPUT.len() {
            let commands = parse(VALID_INPUT, chunk_bytes).expect("well formed");
            assert_eq!(commands, [vec!["SET", "\r\n", ""], vec!["GET", "a"]]);
        }
    }

    #[test]
    fn invalid_lengths_and_nesting_are_rejected_immediately() {
        let long = "a".repeat(LINE_BYTES_MAX);
        for bad in
            ["*65537\n", "*-2\n", "*1\n$1048577\n", "*1\n*1\n", "*1\n$1\nabc", "GET 'a'\n", &long]
        {
            assert!(parse(bad.as_bytes(), 1).is_err(), "{bad}");
        }
    }

    #[test]
    fn corrupt_input_parses_identically_regardless_of_chunk_size() {
        for (index, byte) in
            (0..VALID_INPUT.len()).flat_map(|index| (0..=255).map(move |byte| (index, byte)))
        {
            let mut corrupt = VALID_INPUT.to_vec();
            corrupt[index] = byte;
            assert_eq!(parse(&corrupt, 1), parse(&corrupt, VALID_INPUT.len()));
        }
    }
}
