//! Tests of peers with valid certificates that violate the protocol: by skipping the hello,
//! exceeding their role or a size limit, or stalling. Only their own connection is affected.

use atoll_transport::{Link, admission::PeerClass};
use atoll_wire::{
    ALPN, Channel, ErrorCode, Hello, MessageKind, PROTOCOL, Reply, Request, Role,
    frame::{EncodedFrame, encode_request},
    limits::{CHANNEL_FRAME_BYTES_MAX, VALUE_BYTES_MAX},
};
use bytes::Bytes;

use crate::{
    raw,
    support::{
        TestPki, TestServer, assert_responsive, envelope, get, link, pattern, ping, put, replicate,
        sample_request, serve, with_timeout,
    },
};

/// Regression test: requests were served without a hello, or after a rejected one. A channel must
/// now start with an accepted hello.
#[tokio::test]
async fn requests_before_hello_are_rejected() {
    let (pki, server, healthy_link) = setup().await;
    let connection = connect(&pki, &server).await;
    let mut channel = raw::RawChannel::open(&connection).await;
    let wrong_node = Hello {
        channel: Channel::Request,
        node: Some(1),
        cluster: None,
        protocol: PROTOCOL,
        address: None,
        trusted: Vec::new(),
        is_pooled: false,
    };
    let wrong_cluster = Hello {
        channel: Channel::Request,
        node: None,
        cluster: Some([8; 16]),
        protocol: PROTOCOL,
        address: None,
        trusted: Vec::new(),
        is_pooled: false,
    };
    for kind in MessageKind::ALL.into_iter().filter(|kind| *kind != MessageKind::Hello) {
        assert_eq!(
            expect_rejection(&mut channel, &sample_request(kind)).await,
            ErrorCode::NotPermitted,
            "{kind:?}"
        );
    }
    assert_eq!(
        expect_rejection(&mut channel, &Request::Hello(wrong_node)).await,
        ErrorCode::NotPermitted
    );
    assert_eq!(
        expect_rejection(&mut channel, &sample_request(MessageKind::Get)).await,
        ErrorCode::NotPermitted
    );
    assert_eq!(
        expect_rejection(&mut channel, &Request::Hello(wrong_cluster)).await,
        ErrorCode::OtherCluster
    );
    assert_eq!(
        expect_rejection(&mut channel, &sample_request(MessageKind::Get)).await,
        ErrorCode::NotPermitted
    );
    assert!(server.stub.requests().is_empty());

    // A hello on one channel does not open another, whose class would be unknown.
    let mut opened = raw::RawChannel::open_with_hello(&connection, Channel::Request).await;
    assert!(matches!(
        send_request(&mut opened, &sample_request(MessageKind::Get)).await,
        Reply::Found(_)
    ));
    assert_eq!(
        expect_rejection(&mut channel, &sample_request(MessageKind::Get)).await,
        ErrorCode::NotPermitted
    );
    assert_responsive(&healthy_link).await;
}

/// This holds with or without open channels, and with unread data on dedicated streams.
#[tokio::test]
async fn slow_connection_without_hello_is_closed() {
    let (pki, server, healthy_link) = setup().await;
    let mut silent = Vec::new();
    for number in 0..30 {
        let connection = connect(&pki, &server).await;
        match number % 3 {
            0 => {}
            1 => {
                let mut channel = raw::RawChannel::open(&connection).await;
                assert_eq!(expect_rejection(&mut channel, &ping()).await, ErrorCode::NotPermitted);
            }
            _ => {
                let mut uni_stream = connection.open_uni().await.unwrap();
                let long = put("key", pattern(CHANNEL_FRAME_BYTES_MAX));
                uni_stream.write_all(&encoded(&long).concat()).await.unwrap();
            }
        }
        silent.push(connection);
    }
    for connection in silent {
        assert_closed_with(&connection, "no hello").await;
        assert_responsive(&healthy_link).await;
    }
    assert!(server.stub.requests().iter().all(|(_, kind, _)| *kind == MessageKind::Ping));
}

#[tokio::test]
async fn hello_with_unknown_channel_is_malformed() {
    let (pki, server, healthy_link) = setup().await;
    let connection = connect(&pki, &server).await;
    let mut channel = raw::RawChannel::open(&connection).await;
    let hello = Request::Hello(Hello {
        channel: Channel::Bulk,
        node: None,
        cluster: None,
        protocol: PROTOCOL,
        address: None,
        trusted: Vec::new(),
        is_pooled: false,
    });
    let [mut frame, _] = encoded(&hello).map(|part| part.to_vec());
    let offset = frame.len() - 7; // The channel and six fields of one byte each.
    assert_eq!(frame[offset..], [2, 0, 0, u8::try_from(PROTOCOL).expect("below 128"), 0, 0, 0]);
    for unknown in [3, 9, 0xff] {
        frame[offset] = unknown;
        channel.send.write_all(&frame).await.unwrap();
        assert_eq!(error_code(with_timeout(channel.read()).await), ErrorCode::Malformed);
    }
    assert_eq!(
        expect_rejection(&mut channel, &sample_request(MessageKind::Get)).await,
        ErrorCode::NotPermitted
    );
    assert_responsive(&healthy_link).await;
}

/// A frame nested in a tail is an ordinary value. In a header, it is malformed.
#[tokio::test]
async fn nested_frame_is_not_executed() {
    let (pki, server, healthy_link) = setup().await;
    let (connection, mut channel) = connect_with_hello(&pki, &server).await;
    let mut nested = Bytes::from(encoded(&replicate(Bytes::from_static(b"inner"))).concat());
    for _ in 0..10 {
        nested = Bytes::from(encoded(&put("key", nested)).concat());
    }
    channel.send.write_all(&nested).await.unwrap();
    assert!(matches!(with_timeout(channel.read()).await.reply(), Ok((_, Reply::Written(_)))));
    channel.send.write_all(&raw::frame(MessageKind::Get.number(), 0, &nested, &[])).await.unwrap();
    assert_eq!(error_code(with_timeout(channel.read()).await), ErrorCode::Malformed);
    let executed: Vec<MessageKind> =
        server.stub.requests().iter().map(|(_, kind, _)| *kind).collect();
    assert_eq!(executed, [MessageKind::Write]);
    assert!(connection.close_reason().is_none());
    assert_responsive(&healthy_link).await;
}

/// On a dedicated stream, a frame that is one byte over its limit, or a reply instead of a request,
/// closes the connection as soon as its prefix arrives.
#[tokio::test]
async fn invalid_large_frame_is_rejected_by_its_prefix() {
    let (pki, server, healthy_link) = setup().await;
    for kind in MessageKind::ALL {
        for reply in [false, true] {
            let (connection, _channel) = connect_with_hello(&pki, &server).await;
            let mut frame = raw::frame(kind.number(), u16::from(reply), &[], &[]);
            let over = kind.frame_bytes_max(reply) + usize::from(!reply);
            frame[..4].copy_from_slice(&u32::try_from(over).unwrap().to_le_bytes());
            let mut uni_stream = connection.open_uni().await.unwrap();
            uni_stream.write_all(&frame).await.unwrap();
            assert_closed_with(&connection, "malformed frame").await;
        }
    }
    assert_responsive(&healthy_link).await;
}

/// Covers streams that end early, are reset, or trickle byte by byte, both dedicated and as
/// channels. The rest of the connection keeps working.
#[tokio::test]
async fn incomplete_request_is_not_executed() {
    let (pki, server, healthy_link) = setup().await;
    let (connection, mut channel) = connect_with_hello(&pki, &server).await;
    let long = encoded(&put("key", pattern(CHANNEL_FRAME_BYTES_MAX))).concat();
    for length in [0, 1, 7, 8, 17, 18, 19, 100, long.len() - 1] {
        let mut early = connection.open_uni().await.unwrap();
        early.write_all(&long[..length]).await.unwrap();
        early.finish().unwrap();
        let mut reset = connection.open_uni().await.unwrap();
        reset.write_all(&long[..length]).await.unwrap();
        reset.reset(7u32.into()).unwrap();
        let mut on_channel = raw::RawChannel::open_with_hello(&connection, Channel::Bulk).await;
        let short = encoded(&put("key", pattern(100))).concat();
        on_channel.send.write_all(&short[..length.min(short.len() - 1)]).await.unwrap();
        on_channel.send.finish().unwrap();
    }
    let mut slow = connection.open_uni().await.unwrap();
    for byte in &long[..200] {
        slow.write_all(&[*byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert!(matches!(send_request(&mut channel, &ping()).await, Reply::Pong(_)));
    assert!(server.stub.requests().iter().all(|(_, kind, _)| *kind == MessageKind::Ping));
    // A request that completes late is answered, regardless of trailing bytes on its stream.
    slow.write_all(&long[200..]).await.unwrap();
    slow.write_all(&raw::noise("behind", 100)).await.ok();
    let mut reply = with_timeout(connection.accept_uni()).await.unwrap();
    let reply = with_timeout(reply.read_to_end(1 << 20)).await.unwrap();
    let reply = atoll_wire::Frame::parse(&reply.into()).unwrap();
    assert!(matches!(reply.reply(), Ok((_, Reply::Written(_)))));
    assert_responsive(&healthy_link).await;
}

#[tokio::test]
async fn thousands_of_reset_streams_do_not_affect_service() {
    let (pki, server, healthy_link) = setup().await;
    let (connection, mut channel) = connect_with_hello(&pki, &server).await;
    for number in 0..1000u32 {
        let (mut send, mut receive) = with_timeout(connection.open_bi()).await.unwrap();
        let mut uni_stream = with_timeout(connection.open_uni()).await.unwrap();
        uni_stream.write_all(&[0]).await.unwrap();
        send.write_all(&[0]).await.unwrap();
        send.reset(number.into()).unwrap();
        receive.stop(number.into()).unwrap();
        uni_stream.reset(number.into()).unwrap();
    }
    assert!(matches!(send_request(&mut channel, &ping()).await, Reply::Pong(_)));
    assert_responsive(&healthy_link).await;
}

/// Regression test: replies to a peer that never read them were all buffered, which took 1 GB per
/// channel for a thousand 1 MB gets. The channel is now not read while its replies are queued, and
/// replies over the budget become "overloaded". Pings are still answered, and once the peer reads,
/// it gets a reply to every request.
#[tokio::test]
async fn peer_that_does_not_read_replies_is_backpressured() {
    const REQUESTS: u64 = 300; // More megabytes than a client's reply budget.
    let (pki, server, healthy_link) = setup().await;
    pki.user(&[Role::Client]);
    let dialled = raw::dial(&pki, Some("user"), ALPN, server.address);
    let connection = with_timeout(dialled).await.unwrap();
    connection.set_max_concurrent_uni_streams(0u32.into());
    let mut channel = raw::RawChannel::open_as(&connection, Role::Client, Channel::Request).await;
    let mut control = raw::RawChannel::open_as(&connection, Role::Client, Channel::Control).await;
    for id in 0..REQUESTS {
        let request = encode_request(id, &envelope(Role::Client), &get(VALUE_BYTES_MAX)).unwrap();
        channel.send.write_all(&request.concat()).await.unwrap();
    }
    let status =
        encode_request(5, &envelope(Role::Client), &sample_request(MessageKind::Status)).unwrap();
    for _ in 0..20 {
        control.send.write_all(&status.concat()).await.unwrap();
        assert!(matches!(with_timeout(control.read()).await.reply(), Ok((_, Reply::Status(_)))));
        assert_responsive(&healthy_link).await;
    }
    let gets =
        || server.stub.requests().iter().filter(|(_, kind, _)| *kind == MessageKind::Get).count();
    let half = PeerClass::Client.reply_bytes_max() / VALUE_BYTES_MAX / 2;
    assert!((half..REQUESTS as usize).contains(&gets()), "{} gets were processed", gets());

    // Start reading replies, on both the channel and dedicated streams.
    connection.set_max_concurrent_uni_streams(64u32.into());
    let mut answered = std::collections::BTreeSet::new();
    // Use a separate task, because `select!` would discard a partially read frame.
    let (frames, mut channel_frames) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move { while frames.send(channel.read().await).is_ok() {} });
    while (answered.len() as u64) < REQUESTS {
        let frame = tokio::select! {
            Some(frame) = with_timeout(channel_frames.recv()) => frame,
            stream = with_timeout(connection.accept_uni()) => {
                let reply = with_timeout(stream.unwrap().read_to_end(2 << 20)).await.unwrap();
                atoll_wire::Frame::parse(&reply.into()).unwrap()
            }
        };
        match frame.reply().unwrap().1 {
            Reply::Found(found) => assert_eq!(found.reading.len(), VALUE_BYTES_MAX),
            Reply::Failed(failure) => assert_eq!(failure.code, ErrorCode::Overloaded),
            other => panic!("{other:?}"),
        }
        assert!(answered.insert(frame.id), "duplicate reply");
    }
}

/// Starts a server and a healthy link to it, which must remain unaffected.
async fn setup() -> (TestPki, TestServer, Link) {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let healthy_link = link(&pki, &server).await;
    pki.node(2);
    (pki, server, healthy_link)
}

/// Connects as node 2 without sending a hello.
async fn connect(pki: &TestPki, server: &TestServer) -> quinn::Connection {
    with_timeout(raw::dial(pki, Some("n2"), ALPN, server.address)).await.unwrap()
}

/// Connects as node 2 and completes the hello on one channel.
async fn connect_with_hello(
    pki: &TestPki,
    server: &TestServer,
) -> (quinn::Connection, raw::RawChannel) {
    let connection = connect(pki, server).await;
    let channel =
        with_timeout(raw::RawChannel::open_with_hello(&connection, Channel::Request)).await;
    (connection, channel)
}

async fn send_request(channel: &mut raw::RawChannel, request: &Request) -> Reply {
    channel.send.write_all(&encoded(request).concat()).await.unwrap();
    with_timeout(channel.read()).await.reply().unwrap().1
}

async fn expect_rejection(channel: &mut raw::RawChannel, request: &Request) -> ErrorCode {
    channel.send.write_all(&encoded(request).concat()).await.unwrap();
    error_code(with_timeout(channel.read()).await)
}

fn error_code(frame: atoll_wire::Frame) -> ErrorCode {
    match frame.reply() {
        Ok((_, Reply::Failed(failure))) => failure.code,
        other => panic!("{other:?}"),
    }
}

async fn assert_closed_with(connection: &quinn::Connection, reason: &str) {
    match with_timeout(connection.closed()).await {
        quinn::ConnectionError::ApplicationClosed(close) => assert_eq!(close.reason, reason),
        other => panic!("{other}"),
    }
}

fn encoded(request: &Request) -> EncodedFrame {
    encode_request(5, &envelope(Role::Node), request).unwrap()
}
