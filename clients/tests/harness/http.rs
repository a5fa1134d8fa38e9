//! A client of the HTTP gateway.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};

use serde_json::{Value, json};

use crate::{Endpoint, TestStream};

/// The path of the keys of the default bucket.
pub const KEYS: &str = "/v1/buckets/default/keys/";

pub type Headers<'a> = &'a [(&'a str, &'a str)];

/// An HTTP gateway and a token for it.
pub struct HttpTestClient {
    pub endpoint: Endpoint,
    pub token: String,
}

#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl HttpTestClient {
    pub fn get(&self, path: &str) -> HttpResponse {
        self.request("GET", path, &[], b"")
    }

    /// Returns the status code of a GET request.
    pub fn status_code(&self, path: &str) -> u16 {
        self.get(path).status
    }

    /// Returns the guarantee of a successful GET request.
    pub fn guarantee(&self, path: &str) -> String {
        self.get(path).assert_status(200).header("atoll-guarantee").into()
    }

    /// Returns the value of a metric without labels.
    pub fn metric(&self, name: &str) -> Option<u64> {
        let text = String::from_utf8(self.get("/metrics").assert_status(200).body).expect("text");
        let prefix = format!("{name} ");
        text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    }

    /// Returns a client of the same gateway with another token.
    pub fn with_token(&self, token: &str) -> HttpTestClient {
        HttpTestClient { endpoint: self.endpoint.clone(), token: token.trim().into() }
    }

    pub fn put(&self, path: &str, value: &[u8]) -> HttpResponse {
        self.request("PUT", path, &[], value)
    }

    /// Sends one request on a new connection. `headers` override the default headers, and an empty
    /// value omits the header.
    pub fn request(
        &self,
        method: &str,
        path: &str,
        headers: Headers<'_>,
        body: &[u8],
    ) -> HttpResponse {
        HttpResponse::read(self.send(method, path, headers, body))
    }

    /// Like [`Self::request`], but does not wait for the response.
    pub fn send(&self, method: &str, path: &str, headers: Headers<'_>, body: &[u8]) -> TestStream {
        let (token, length) = (format!("Bearer {}", self.token), body.len().to_string());
        let defaults = [
            ("Host", self.endpoint.address()),
            ("Authorization", &token),
            ("Content-Length", &length),
            ("Connection", "close"),
        ];
        let is_overridden = |name: &str| headers.iter().any(|(named, _)| *named == name);
        let defaults = defaults.iter().filter(|(name, _)| !is_overridden(name));
        let mut head = format!("{method} {path} HTTP/1.1\r\n");
        for (name, value) in defaults.chain(headers).filter(|(_, value)| !value.is_empty()) {
            head += &format!("{name}: {value}\r\n");
        }
        let mut socket = self.endpoint.connect();
        socket.write_all(format!("{head}\r\n").as_bytes()).expect("the peer reads its input");
        socket.write_all(body).expect("the peer reads its input");
        socket
    }

    /// Opens an event stream and returns a function that reads the next event.
    pub fn events(&self, path: &str) -> impl FnMut() -> Value + use<> {
        let mut lines = BufReader::new(self.send("GET", path, &[], b"")).lines();
        move || loop {
            let line = lines.next().expect("the stream is open").expect("text");
            if let Some(data) = line.strip_prefix("data: ") {
                return serde_json::from_str(data).expect("a document");
            }
        }
    }
}

impl HttpResponse {
    /// Reads the only response on a connection.
    pub fn read(mut socket: TestStream) -> HttpResponse {
        let mut bytes = Vec::new();
        socket.read_to_end(&mut bytes).expect("a response");
        let end = bytes.windows(4).position(|window| window == b"\r\n\r\n").expect("a head");
        let head = String::from_utf8(bytes[..end].to_vec()).expect("text");
        let mut lines = head.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1)).expect("a status");
        let headers = lines.filter_map(|line| line.split_once(": "));
        let mut response = HttpResponse {
            status: status.parse().expect("a number"),
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            body: bytes[end + 4..].to_vec(),
        };
        if response.header("transfer-encoding") == "chunked" {
            response.body = decode_chunked(&response.body);
        }
        assert_eq!(response.header("x-content-type-options"), "nosniff", "{response:?}");
        response
    }

    pub fn header(&self, name: &str) -> &str {
        let entry = self.headers.iter().find(|(other, _)| other == name);
        entry.map_or("", |(_, value)| value)
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    #[track_caller]
    pub fn assert_status(self, status: u16) -> HttpResponse {
        let text = String::from_utf8_lossy(&self.body);
        assert_eq!(self.status, status, "{:?}\n{text}", self.headers);
        self
    }

    /// Asserts that the response is an RFC 9457 problem with this status and title.
    #[track_caller]
    pub fn assert_problem(self, status: u16, title: &str) -> HttpResponse {
        let response = self.assert_status(status);
        let document = response.json();
        assert_eq!(response.header("content-type"), "application/problem+json");
        assert_eq!((&document["title"], &document["status"]), (&json!(title), &json!(status)));
        assert!(document["type"].is_string() && document["detail"].is_string(), "{document}");
        response
    }
}

/// Decodes a body with chunked transfer encoding.
fn decode_chunked(mut rest: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    loop {
        let end = rest.windows(2).position(|window| window == b"\r\n").expect("a length");
        let length = std::str::from_utf8(&rest[..end]).expect("text");
        let length = usize::from_str_radix(length, 16).expect("a number");
        if length == 0 {
            return body;
        }
        body.extend(&rest[end + 2..end + 2 + length]);
        rest = &rest[end + 2 + length + 2..];
    }
}
