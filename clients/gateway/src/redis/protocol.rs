//! The RESP parser. A command is an array of bulk strings, or an inline command (a line of
//! arguments, which may be quoted).
//!
//! ```text
//!  *2\r\n $3\r\n GET\r\n $4\r\n cart\r\n          GET cart\r\n
//! ```
//!
//! Clients send no other RESP type, so nothing is nested. Each length is checked before its bytes
//! are awaited, and complete arguments are not parsed again when more bytes arrive.
//!
//! A command that only Redis is large enough to accept is rejected and skipped. If the connection
//! were closed instead, client libraries would send the earlier commands of its pipeline again.

use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::{Buf as _, Bytes, BytesMut};

use crate::redis::{
    arguments::integer,
    error::{RedisError, RedisResult},
};

/// The maximum number of arguments of a command.
const ARGUMENTS_MAX: usize = 1 << 16;

/// The maximum number of arguments, and length of one argument, in a well-formed command.
const PROTOCOL_LENGTH_MAX: usize = 512 << 20;

/// The maximum length of an inline command or a length line.
const LINE_BYTES_MAX: usize = 64 << 10;

/// The arguments of a command, of which there is at least one, or the limit that it exceeds.
pub(crate) type ParsedCommand = RedisResult<Vec<Bytes>>;

/// An incremental parser that holds the partially read command.
#[derive(Default)]
pub(crate) struct RespParser {
    argv: Vec<Bytes>,
    args_remaining: usize,
    /// The number of bytes at the start of the input that are known to contain no line feed.
    searched: usize,
    /// True if the current command was rejected, so that its arguments are discarded.
    is_skipping: bool,
    /// The number of bytes of the current argument that have yet to be discarded.
    skipped_bytes: usize,
    /// The memory used by `argv`.
    pub(crate) bytes: usize,
}

impl RespParser {
    /// Removes the next command from `input`. Returns `None` if more bytes are needed. After an
    /// error the connection must be closed.
    pub(crate) fn next(&mut self, input: &mut BytesMut) -> RedisResult<Option<ParsedCommand>> {
        loop {
            let skipped = self.skipped_bytes.min(input.len());
            input.advance(skipped);
            self.skipped_bytes -= skipped;
            let Some((line, line_end)) = self.first_line(input)? else { break };
            if self.args_remaining > 0 {
                let digits = line.strip_prefix(b"$").ok_or_else(|| {
                    malformed(&format!("expected '$', got '{}'", char::from(input[0])))
                })?;
                let bytes = length(digits, "bulk")?;
                if self.is_skipping || bytes > VALUE_BYTES_MAX {
                    self.skipped_bytes = line_end + bytes + b"\r\n".len();
                    self.args_remaining -= 1;
                    if self.is_skipping {
                        continue;
                    }
                    let excess = format!("an argument may have at most {VALUE_BYTES_MAX} bytes");
                    return Ok(Some(self.reject(&excess)));
                }
                let end = line_end + bytes;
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
                // as in Redis, a negative length is an empty array, which is ignored
                if !integer::<i64>(digits).is_ok_and(i64::is_negative) {
                    self.args_remaining = length(digits, "multibulk")?;
                }
                input.advance(line_end);
                self.is_skipping = false;
                if self.args_remaining > ARGUMENTS_MAX {
                    let excess = format!("a command may have at most {ARGUMENTS_MAX} arguments");
                    return Ok(Some(self.reject(&excess)));
                }
            } else {
                self.argv =
                    split_inline(line).ok_or_else(|| malformed("unbalanced quotes in request"))?;
                if self.argv.first().is_some_and(|name| is_http(name)) {
                    return Err(malformed("received an HTTP request; this port serves RESP"));
                }
                input.advance(line_end);
            }
            if self.args_remaining == 0 && !self.argv.is_empty() {
                return Ok(Some(Ok(std::mem::take(self).argv)));
            }
        }
        Ok(None)
    }

    /// Returns true if a part of a command has been removed from the input.
    pub(crate) fn is_in_command(&self) -> bool {
        self.args_remaining > 0
    }

    /// Rejects the current command and starts to discard the rest of it.
    fn reject(&mut self, excess: &str) -> ParsedCommand {
        self.argv = Vec::new();
        self.bytes = 0;
        self.is_skipping = true;
        Err(RedisError::unsupported(excess))
    }

    /// Returns the first line without its terminator, and the offset of the next line.
    fn first_line<'a>(&mut self, input: &'a [u8]) -> RedisResult<Option<(&'a [u8], usize)>> {
        let start = std::mem::take(&mut self.searched);
        match (start..input.len().min(LINE_BYTES_MAX)).find(|index| input[*index] == b'\n') {
            Some(end) => {
                let line = &input[..end];
                Ok(Some((line.strip_suffix(b"\r").unwrap_or(line), end + 1)))
            }
            None if input.len() < LINE_BYTES_MAX => {
                self.searched = input.len();
                Ok(None)
            }
            None if self.args_remaining > 0 => Err(malformed("too big bulk count string")),
            None if input[0] == b'*' => Err(malformed("too big mbulk count string")),
            None => Err(malformed("too big inline request")),
        }
    }
}

/// Splits an inline command with the quoting rules of redis-cli. Returns `None` if a quote is not
/// closed at the end of an argument.
fn split_inline(mut line: &[u8]) -> Option<Vec<Bytes>> {
    let mut argv = Vec::new();
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Some(argv);
        }
        let (plain, rest) = line.split_at(
            line.iter()
                .position(|byte| byte.is_ascii_whitespace() || b"\"'".contains(byte))
                .unwrap_or(line.len()),
        );
        let mut argument = plain.to_vec();
        line = match rest {
            [quote @ (b'"' | b'\''), quoted @ ..] => unquote(*quote, quoted, &mut argument)?,
            _ => rest,
        };
        argv.push(argument.into());
    }
}

/// Appends the text before the closing `quote` to `argument` and returns the text after it.
fn unquote<'a>(quote: u8, mut text: &'a [u8], argument: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16).map(|value| value as u8);
    loop {
        let (byte, rest) = match (quote, text) {
            (b'"', [b'\\', b'x', high, low, rest @ ..]) if hex(high).and(hex(low)).is_some() => {
                (hex(high)? << 4 | hex(low)?, rest)
            }
            (b'"', [b'\\', escaped, rest @ ..]) => {
                let index = b"nrtba".iter().position(|letter| letter == escaped);
                (index.map_or(*escaped, |index| b"\n\r\t\x08\x07"[index]), rest)
            }
            (b'\'', [b'\\', b'\'', rest @ ..]) => (quote, rest),
            (_, [byte, rest @ ..]) if *byte == quote => {
                return rest.first().is_none_or(u8::is_ascii_whitespace).then_some(rest);
            }
            (_, [byte, rest @ ..]) => (*byte, rest),
            (_, []) => return None,
        };
        argument.push(byte);
        text = rest;
    }
}

/// Returns true for a command name that only an HTTP client sends. Any web page can make
/// a browser send a request to the gateway, and the lines of its body must not run as commands.
fn is_http(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"Host:")
}

fn length(digits: &[u8], label: &str) -> RedisResult<usize> {
    integer(digits)
        .ok()
        .filter(|length| *length <= PROTOCOL_LENGTH_MAX)
        .ok_or_else(|| malformed(&format!("invalid {label} length")))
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
                commands.push(command.unwrap_or_else(|_| vec!["rejected".into()]));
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
    fn inline_arguments_may_be_quoted() {
        let commands = parse(b"*-1\r\nSET a\"\\x41 \\n\\\"\" 'it\\'s\\n' \"\"\r\n", 1);
        assert_eq!(commands.expect("well formed"), [["SET", "aA \n\"", "it's\\n", ""]]);
        assert!(parse(b"GET \"a\"b\n", 1).is_err());
    }

    #[test]
    fn http_request_is_rejected_before_its_body() {
        for head in ["POST / HTTP/1.1", "PUT / HTTP/1.1\r\nhost: localhost:6379"] {
            assert!(parse(format!("{head}\r\n\r\nDEL cart\r\n").as_bytes(), 1).is_err(), "{head}");
        }
        assert!(parse(b"SET POST Host:\r\n", 1).is_ok());
    }

    #[test]
    fn invalid_lengths_and_nesting_are_rejected_immediately() {
        let long = "a".repeat(LINE_BYTES_MAX);
        for bad in [
            "*999999999\n",
            "*+2\n",
            "*1\n$999999999\n",
            "*1\n*1\n",
            "*1\n$1\nabc",
            "GET 'a\n",
            &long,
        ] {
            assert!(parse(bad.as_bytes(), 1).is_err(), "{bad}");
        }
    }

    #[test]
    fn command_above_a_limit_is_rejected_once_and_the_next_one_is_parsed() {
        let long = format!("${}\r\n{}\r\n", VALUE_BYTES_MAX + 1, "\n".repeat(VALUE_BYTES_MAX + 1));
        let short = "$1\r\na\r\n";
        for excessive in [
            format!("*4\r\n{short}{long}{long}{short}"),
            format!("*2\r\n{short}{long}"),
            format!("*{}\r\n{}", ARGUMENTS_MAX + 1, short.repeat(ARGUMENTS_MAX + 1)),
        ] {
            let input = format!("{excessive}*1\r\n{short}{excessive}PING\r\n");
            for chunk_bytes in [7, input.len()] {
                let commands = parse(input.as_bytes(), chunk_bytes).expect("well formed");
                assert_eq!(commands, [["rejected"], ["a"], ["rejected"], ["PING"]]);
            }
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
