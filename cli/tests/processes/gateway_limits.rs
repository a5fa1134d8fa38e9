//! Tests that one client of the gateways can neither end them nor lock out the others.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::testnet::ProcessTestnet;

/// The gateway's hard limit on open files, which leaves it 64 connections.
const OPEN_FILES: usize = 128;

/// A gateway process that ends with the test.
struct LimitedGateway(Child);

impl Drop for LimitedGateway {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn send(address: &str, text: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).expect("the gateway listens");
    socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
    socket.write_all(text.as_bytes()).expect("the connection is open");
    socket
}

fn first_line(socket: &TcpStream) -> String {
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line).expect("a response");
    line.trim_end().to_owned()
}

#[test]
fn hostile_client_does_not_affect_other_tokens() {
    let testnet = ProcessTestnet::shared(1);
    testnet.create_bucket("limited", "strong");
    let [hostile, polite] =
        ["hostile", "polite"].map(|name| testnet.ok(&["serve", "token", "create", name]));
    let serve = "serve --http 127.0.0.1:0 --redis 127.0.0.1:0 --databases limited -o plain";
    let serve = testnet.command(&serve.split(' ').collect::<Vec<_>>());
    let script = format!("ulimit -n {OPEN_FILES} && ulimit -Sn 40 && exec \"$0\" \"$@\"");
    let mut shell = Command::new("sh");
    shell.args(["-c", &script]).arg(serve.get_program()).args(serve.get_args());
    for (name, value) in serve.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    let mut gateway = LimitedGateway(shell.stdout(Stdio::piped()).spawn().expect("a shell"));
    let mut urls = String::new();
    BufReader::new(gateway.0.stdout.take().expect("piped")).read_line(&mut urls).expect("URLs");
    let addresses: Vec<&str> =
        urls.split_whitespace().filter_map(|url| Some(url.split_once("://")?.1)).collect();
    let [http, redis] = addresses[..] else { panic!("expected two URLs: {urls}") };

    let request = |token: &str, target: &str, rest: &str| {
        let head = format!("{target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}");
        send(http, &format!("{}\r\n{rest}", head.trim_end()))
    };
    let log_in = |token: &str| {
        let socket = send(redis, &format!("AUTH {}\r\n", token.trim()));
        assert_eq!(first_line(&socket), "+OK");
        socket
    };
    let mut pooled = log_in(&polite);
    let mut check_polite_client = |attack: &str| {
        let target = "PUT /v1/buckets/limited/keys/k?timeout=20s";
        let put = request(&polite, target, "Content-Length: 1\r\n\r\nv");
        assert_eq!(first_line(&put), "HTTP/1.1 200 OK", "{attack}");
        pooled.write_all(b"PING\r\n").expect("the connection is open");
        assert_eq!(first_line(&pooled), "+PONG", "{attack}");
    };

    for target in [
        "GET /v1/buckets//watch/k",
        "GET /v1/buckets//keys/k",
        "POST /v1/buckets//tx",
        "GET /v1/buckets/limited/keys/k?timeout=18446744073709551615s+1000ms",
    ] {
        let response = first_line(&request(&hostile, target, "\r\n"));
        assert_eq!(response, "HTTP/1.1 400 Bad Request", "{target}");
    }
    let overflow = "*4\r\n$10\r\nATOLL.WITH\r\n$7\r\ntimeout\r\n\
                    $28\r\n18446744073709551615s 1000ms\r\n$4\r\nPING\r\n";
    assert!(first_line(&send(redis, overflow)).starts_with('-'));

    let stalled_body = || {
        let rest = "Content-Length: 6000000\r\nExpect: 100-continue\r\n\r\n";
        let socket = request(&hostile, "POST /v1/buckets/limited/many", rest);
        assert_eq!(first_line(&socket), "HTTP/1.1 100 Continue");
        socket
    };
    let attacks: [(&str, &dyn Fn() -> TcpStream); 3] = [
        ("idle connections without a token", &|| send(http, "")),
        ("idle Redis connections with a token", &|| log_in(&hostile)),
        ("bodies that are announced but never sent", &stalled_body),
    ];
    for (attack, connect) in attacks {
        let _held: Vec<TcpStream> = (0..OPEN_FILES + 10).map(|_| connect()).collect();
        check_polite_client(attack);
    }
    let limit = send(redis, &format!("AUTH {}\r\nCONFIG GET maxclients\r\n", polite.trim()));
    let limit = BufReader::new(limit).lines().nth(5).expect("a reply").expect("text");
    assert_eq!(limit, "64", "the soft limit was raised");
}
