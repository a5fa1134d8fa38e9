//! Measures the peak memory that malicious peers can make the server allocate.
//!
//! This is a separate test binary because the allocation counter is process-wide. Client and server
//! share the process, so the measurements include the sender's buffers.

use std::{collections::BTreeSet, sync::Mutex};

use atoll_transport::admission::PeerClass;
use atoll_wire::{
    ALPN, Channel, MessageKind, Role,
    frame::encode_request,
    limits::{STATE_TAIL_BYTES_MAX, VALUE_BYTES_MAX},
};
use bytes::Bytes;
use peak_alloc::PeakAlloc;
use tokio::task::JoinSet;

use support::{
    BLOCKING_KEY, TestPki, assert_responsive, envelope, link, pattern, put, serve, wait_until,
    with_timeout,
};

#[path = "quic/raw.rs"]
#[allow(dead_code, reason = "shared with the tests in `quic`, which use the rest")]
mod raw;
#[path = "quic/support.rs"]
#[allow(dead_code, reason = "shared with the tests in `quic`, which use the rest")]
mod support;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Serializes the tests, which share the allocation counter.
static TEST_LOCK: Mutex<()> = Mutex::new(());

/// Regression test: a client could send a node-only request of 66 MiB on each of 64 streams,
/// because its role was checked only after the request had arrived. The request is now rejected by
/// its prefix, so sending 192 MiB allocates almost nothing.
#[test]
fn request_forbidden_for_role_is_not_buffered() {
    let _guard = TEST_LOCK.lock().unwrap_or_else(|e| e.into_inner());
    block_on(async {
        const STREAMS: usize = 64;
        const PUSHED_BYTES: usize = 3 << 20;
        let pki = TestPki::new();
        let server = serve(&pki, 1);
        let healthy_link = link(&pki, &server).await;
        let connection = client(&pki, server.address).await;
        let _channel = raw::RawChannel::open_as(&connection, Role::Client, Channel::Request).await;
        let mut head = raw::frame(MessageKind::Replicate.number(), 0, &[0; 100], &[]);
        let announced = u32::try_from(STATE_TAIL_BYTES_MAX).unwrap();
        head[..4].copy_from_slice(&announced.to_le_bytes());
        let body = Bytes::from(vec![0; PUSHED_BYTES]);

        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        let mut pushing = JoinSet::new();
        for _ in 0..STREAMS {
            let mut stream = connection.open_uni().await.unwrap();
            let (head, body) = (head.clone(), body.clone());
            pushing.spawn(async move {
                stream.write_all(&head).await.unwrap();
                stream.write_chunk(body).await.unwrap();
                stream
            });
        }
        let streams = with_timeout(pushing.join_all()).await;
        assert_responsive(&healthy_link).await;
        let peak = MEMORY.peak_usage() - before;
        println!("{} MiB pushed, {} MiB at most held", STREAMS * 3, peak >> 20);
        assert!(peak < 32 << 20, "{peak} bytes were held");
        drop(streams);
        assert!(server.stub.requests().iter().all(|(_, kind, _)| *kind == MessageKind::Ping));
    });
}

/// All connections of a certificate share one budget for in-flight requests. The excess waits in
/// the QUIC flow control windows.
#[test]
fn request_bytes_are_limited_per_certificate() {
    let _guard = TEST_LOCK.lock().unwrap_or_else(|e| e.into_inner());
    block_on(async {
        const CONNECTIONS: usize = 4;
        const EACH: usize = 20;
        let pki = TestPki::new();
        let server = serve(&pki, 1);
        let healthy_link = link(&pki, &server).await;
        let value = pattern(VALUE_BYTES_MAX);
        let request = put(BLOCKING_KEY, value);
        let frame = encode_request(7, &envelope(Role::Client), &request).unwrap();
        let length = frame[0].len() + frame[1].len();
        let frame = Bytes::from(frame.concat());

        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        let (mut connections, mut pushing) = (Vec::new(), JoinSet::new());
        for _ in 0..CONNECTIONS {
            let connection = client(&pki, server.address).await;
            let channel =
                raw::RawChannel::open_as(&connection, Role::Client, Channel::Request).await;
            for _ in 0..EACH {
                let mut stream = connection.open_uni().await.unwrap();
                let frame = frame.clone();
                pushing.spawn(async move { stream.write_chunk(frame).await });
            }
            connections.push((connection, channel));
        }
        let limit = PeerClass::Client.request_bytes_max() / length;
        wait_until("the budget is exhausted", || server.stub.in_flight() == limit).await;
        for _ in 0..20 {
            assert_responsive(&healthy_link).await;
        }
        assert_eq!(server.stub.in_flight(), limit);
        let peak = MEMORY.peak_usage() - before;
        let windows = CONNECTIONS * (PeerClass::Client.receive_window_bytes() as usize);
        println!("{} MiB offered, {} MiB at most held", CONNECTIONS * EACH, peak >> 20);
        // The budget, the windows, and the sender's own 10 MB per connection.
        assert!(peak < PeerClass::Client.request_bytes_max() + windows + CONNECTIONS * (12 << 20));

        // Once memory is released, all requests are answered.
        server.stub.gate.add_permits(CONNECTIONS * EACH);
        for (connection, _) in &connections {
            let mut answered = BTreeSet::new();
            while answered.len() < EACH {
                let mut reply = with_timeout(connection.accept_uni()).await.unwrap();
                with_timeout(reply.read_to_end(1 << 20)).await.unwrap();
                assert!(answered.insert(reply.id()));
            }
        }
        assert_eq!(server.stub.peak_in_flight(), limit);
    });
}

fn block_on(test: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().unwrap().block_on(test);
}

async fn client(pki: &TestPki, address: std::net::SocketAddr) -> quinn::Connection {
    if !pki.path("user.pem").exists() {
        pki.user(&[Role::Client]);
    }
    with_timeout(raw::dial(pki, Some("user"), ALPN, address)).await.unwrap()
}
