//! A client of the Redis gateway.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};

use crate::{Endpoint, TestStream};

/// A Redis gateway and a token with all permissions.
pub struct RedisEndpoint {
    pub endpoint: Endpoint,
    pub token: String,
}

pub struct RedisTestClient(BufReader<TestStream>);

impl RedisEndpoint {
    pub fn unauthenticated_client(&self) -> RedisTestClient {
        RedisTestClient(BufReader::new(self.endpoint.connect()))
    }

    pub fn client(&self) -> RedisTestClient {
        let mut client = self.unauthenticated_client();
        client.check(&[(&format!("AUTH {}", self.token), "+OK")]);
        client
    }
}

impl RedisTestClient {
    /// Sends all commands as one pipeline, then compares the replies. A trailing `…` matches any
    /// suffix.
    #[track_caller]
    pub fn check(&mut self, script: &[(&str, &str)]) {
        self.send(script.iter().map(|(line, _)| *line));
        self.check_replies(script);
    }

    /// Compares the replies to commands that were sent before.
    #[track_caller]
    pub fn check_replies(&mut self, script: &[(&str, &str)]) {
        for (line, expected) in script {
            let reply = self.reply();
            let has_prefix =
                expected.strip_suffix('…').is_some_and(|start| reply.starts_with(start));
            assert!(has_prefix || reply == *expected, "{line:.60}: {reply:.300}, not {expected}");
        }
    }

    pub fn command(&mut self, line: &str) -> String {
        self.send([line]);
        self.reply()
    }

    pub fn send<'a>(&mut self, lines: impl IntoIterator<Item = &'a str>) {
        let mut bytes = String::new();
        for line in lines {
            bytes += &format!("*{}\r\n", line.split(' ').count());
            bytes.extend(
                line.split(' ').map(|argument| format!("${}\r\n{argument}\r\n", argument.len())),
            );
        }
        self.0.get_mut().write_all(bytes.as_bytes()).expect("the gateway reads");
    }

    /// Reads a reply and joins its lines with spaces, omitting the lengths of bulk strings.
    pub fn reply(&mut self) -> String {
        let head = self.line();
        let items = match (&head[..1], head[1..].parse::<usize>()) {
            ("$", Ok(_)) => return self.line(),
            ("*" | "~", Ok(items)) => items,
            ("%", Ok(pairs)) => 2 * pairs,
            _ => 0,
        };
        (0..items).fold(head, |all, _| all + " " + &self.reply())
    }

    /// Waits for the gateway's next action, and returns true if it has closed the connection.
    pub fn is_closed(&mut self) -> bool {
        match self.0.fill_buf() {
            Ok(bytes) => bytes.is_empty(),
            Err(error) => error.kind() == ErrorKind::ConnectionReset,
        }
    }

    pub fn stream(&mut self) -> &mut TestStream {
        self.0.get_mut()
    }

    fn line(&mut self) -> String {
        (&mut self.0).lines().next().expect("the connection is open").expect("a reply")
    }
}

/// Repeats the text with each of the numbers in place of `#`.
pub fn repeat(text: &str, numbers: std::ops::Range<u32>) -> String {
    numbers.map(|number| text.replace('#', &number.to_string())).collect()
}
