//! Tests of requests and replies on every channel, at every size, under concurrency and with
//! cancellation.

use std::{pin::Pin, sync::Arc, task::Poll, time::Duration};

use atoll_ring::{Epoch, NodeId};
use atoll_transport::{
    CallError, CloseReason, ExpectedPeer, Link, Quic,
    serve::{IN_FLIGHT_MAX, LARGE_IN_FLIGHT_MAX},
};
use atoll_wire::{
    Channel, FrameError, MessageKind, Reply, Role,
    frame::encode_reply,
    limits::{
        CHANNEL_FRAME_BYTES_MAX, STATE_TAIL_BYTES_MAX, VALUE_BYTES_MAX, WRITE_TAIL_BYTES_MAX,
    },
};
use bytes::Bytes;
use tokio::task::JoinSet;

use crate::{
    raw,
    support::{
        BLOCKING_KEY, CLUSTER, TestPki, TestServer, assert_responsive, envelope, fetch, get, link,
        loopback, pattern, ping, put, replicate, sample_request, send, serve, status, wait_until,
        with_timeout,
    },
};

/// The link also reports the peer's node and cluster.
#[tokio::test]
async fn every_channel_carries_every_kind() {
    let (pki, server, link) = pair().await;
    assert_eq!((link.node(), link.cluster()), (NodeId(1), CLUSTER));
    let quic = Quic::bind(loopback(), &pki.user(&[Role::Operator])).unwrap();
    let operator =
        quic.dial(server.address, ExpectedPeer::AnyNode, Role::Operator, None).await.unwrap();
    for channel in Channel::ALL {
        for kind in MessageKind::ALL {
            let (link, role) = match Role::Node.may_send_request(&sample_request(kind)) {
                true => (&link, Role::Node),
                false => (&operator, Role::Operator),
            };
            let result =
                with_timeout(link.call(channel, &envelope(role), &sample_request(kind))).await;
            let (_, reply) = result.unwrap();
            // Only the reply of the same kind, or a failure, can be encoded.
            let is_expected = !matches!(reply, Reply::Failed(_))
                && encode_reply(kind, 1, Epoch(1), &reply).is_ok();
            assert!(kind != MessageKind::Status || reply == status());
            assert!(is_expected, "{kind:?} on {channel:?} was answered with {reply:?}");
        }
    }
}

/// Covers both sides of the threshold for dedicated streams, and the maximum size. One byte more is
/// rejected before sending.
#[tokio::test]
async fn values_of_every_size_arrive_intact() {
    let (_pki, _server, link) = pair().await;
    let boundary = CHANNEL_FRAME_BYTES_MAX - 120..CHANNEL_FRAME_BYTES_MAX + 2;
    for length in [0, 1, 1 << 10].into_iter().chain(boundary.step_by(3)).chain([VALUE_BYTES_MAX]) {
        put_and_check(&link, Channel::Request, length).await;
        get_and_check(&link, Channel::Request, length).await;
    }
    let request = put("key", pattern(WRITE_TAIL_BYTES_MAX + 1));
    let refused = send(&link, Channel::Request, &request).await;
    assert!(
        matches!(refused, Err(CallError::Unsendable(FrameError::TooLong { .. }))),
        "{refused:?}"
    );
    assert_responsive(&link).await;
}

/// The state of a key with many siblings can exceed the connection's 16 MiB windows.
#[tokio::test]
async fn a_state_larger_than_the_windows_arrives_both_ways() {
    let (_pki, _server, link) = pair().await;
    let state = pattern(20 << 20);
    let stored = send(&link, Channel::Bulk, &replicate(state.clone())).await.unwrap();
    assert!(matches!(stored, Reply::Replicated(_)));
    let key = state.len().to_string();
    let Reply::Fetched(fetched) = send(&link, Channel::Bulk, &fetch(key)).await.unwrap() else {
        panic!("a fetch is answered with a state");
    };
    assert!(fetched.state == state);
}

/// An oversized reply is an internal error, which the caller receives instead of waiting forever.
#[tokio::test]
async fn oversized_reply_becomes_internal_error() {
    let (_pki, _server, link) = pair().await;
    let key = (STATE_TAIL_BYTES_MAX + 1).to_string();
    let Reply::Failed(failure) = send(&link, Channel::Bulk, &fetch(key)).await.unwrap() else {
        panic!("expected a failure, because the reply cannot be encoded");
    };
    assert_eq!(failure.code, atoll_wire::ErrorCode::Internal);
}

/// Mixes small and large requests on all channels.
#[tokio::test]
async fn thousand_concurrent_calls_each_get_their_own_reply() {
    let (_pki, _server, link) = pair().await;
    let link = Arc::new(link);
    let mut calls = JoinSet::new();
    for number in 0..1000usize {
        let (link, channel) = (link.clone(), Channel::ALL[number % 3]);
        let length = if number % 10 == 0 { CHANNEL_FRAME_BYTES_MAX + number } else { number };
        calls.spawn(async move {
            if number % 20 < 10 {
                put_and_check(&link, channel, length).await;
            } else {
                get_and_check(&link, channel, length).await;
            }
        });
    }
    assert_eq!(calls.join_all().await.len(), 1000);
}

/// The unit tests in `link.rs` check that the pending request table is cleaned up.
#[tokio::test]
async fn reply_to_cancelled_call_is_ignored() {
    let (_pki, server, link) = pair().await;
    let link = Arc::new(link);
    let mut calls = JoinSet::new();
    for _ in 0..100 {
        let link = link.clone();
        calls.spawn(async move { send(&link, Channel::Request, &fetch(BLOCKING_KEY)).await });
    }
    wait_until("all requests are in flight", || server.stub.in_flight() == 100).await;
    calls.shutdown().await;
    server.stub.gate.add_permits(100);
    wait_until("all replies are sent", || server.stub.in_flight() == 0).await;
    for length in 0..100 {
        get_and_check(&link, Channel::Request, length).await;
    }
    assert!(link.is_open());
}

/// Cancelling a large request leaves an incomplete stream, which is not a protocol violation.
#[tokio::test]
async fn cancelling_large_request_keeps_connection_open() {
    let (_pki, _server, link) = pair().await;
    // Larger than all windows, so it cannot be sent at once.
    let request = replicate(pattern(64 << 20));
    let envelope = envelope(atoll_wire::Role::Node);
    for _ in 0..3 {
        let call = link.call(Channel::Bulk, &envelope, &request);
        tokio::select! { biased;
            reply = call => panic!("no reply can be here yet: {reply:?}"),
            () = assert_responsive(&link) => (),
        }
    }
    assert_responsive(&link).await;
    assert!(link.is_open());
}

/// The in-flight limit is per channel. Pings on another channel are still answered, and all
/// requests eventually complete.
#[tokio::test]
async fn full_channel_does_not_block_other_channels() {
    let (_pki, server, link) = pair().await;
    let link = Arc::new(link);
    let mut calls = JoinSet::new();
    for _ in 0..IN_FLIGHT_MAX + 200 {
        let link = link.clone();
        calls.spawn(async move { send(&link, Channel::Request, &fetch(BLOCKING_KEY)).await });
    }
    wait_until("the channel is full", || server.stub.in_flight() == IN_FLIGHT_MAX).await;
    assert_responsive(&link).await;
    get_and_check(&link, Channel::Bulk, 100_000).await;
    server.stub.gate.add_permits(IN_FLIGHT_MAX + 200);
    assert!(calls.join_all().await.iter().all(Result::is_ok));
    assert_eq!(server.stub.peak_in_flight(), IN_FLIGHT_MAX);
}

/// Excess large requests wait in their streams instead of in server memory.
#[tokio::test]
async fn large_requests_in_flight_are_limited() {
    let (_pki, server, link) = pair().await;
    let link = Arc::new(link);
    let mut calls = JoinSet::new();
    for _ in 0..3 * LARGE_IN_FLIGHT_MAX {
        let (link, value) = (link.clone(), pattern(CHANNEL_FRAME_BYTES_MAX));
        calls.spawn(async move { send(&link, Channel::Request, &put(BLOCKING_KEY, value)).await });
    }
    wait_until("the in-flight limit is reached", || server.stub.in_flight() == LARGE_IN_FLIGHT_MAX)
        .await;
    assert_responsive(&link).await;
    server.stub.gate.add_permits(3 * LARGE_IN_FLIGHT_MAX);
    assert!(calls.join_all().await.iter().all(Result::is_ok));
    assert_eq!(server.stub.peak_in_flight(), LARGE_IN_FLIGHT_MAX);
}

/// The rejected calls send nothing, and the queued calls are answered.
#[tokio::test]
async fn full_send_queue_fails_calls_immediately() {
    const CALLS: usize = 5000;
    const QUEUE: usize = 4096;
    let (_pki, server, link) = pair().await;
    let (request, envelope) = (ping(), envelope(atoll_wire::Role::Node));
    let mut waiting: Vec<Pin<Box<_>>> = Vec::new();
    let mut refused = Vec::new();
    // The writer cannot run in between, because this is a single poll on a single-threaded runtime.
    std::future::poll_fn(|context| {
        for _ in 0..CALLS {
            let mut call = Box::pin(link.call(Channel::Request, &envelope, &request));
            match call.as_mut().poll(context) {
                Poll::Ready(result) => refused.push(result),
                Poll::Pending => waiting.push(call),
            }
        }
        Poll::Ready(())
    })
    .await;
    assert_eq!((waiting.len(), refused.len()), (QUEUE, CALLS - QUEUE));
    assert!(refused.iter().all(|result| *result == Err(CallError::Overloaded)));
    for call in waiting {
        assert!(with_timeout(call).await.is_ok());
    }
    assert_eq!(server.stub.requests().len(), QUEUE);
}

#[tokio::test]
async fn local_close_fails_pending_and_later_calls() {
    let (_pki, server, link) = pair().await;
    let link = Arc::new(link);
    let waiting = start_blocked_call(&link, &server).await;
    link.close();
    let lost = with_timeout(waiting).await.unwrap();
    assert_eq!(lost, Err(CallError::Lost("closed locally".into())));
    assert_eq!(with_timeout(link.closed()).await, CloseReason::Local);
    assert!(!link.is_open());
    let late = send(&link, Channel::Request, &ping()).await;
    assert_eq!(late, Err(CallError::Down("closed locally".into())));
    let late = send(&link, Channel::Request, &put("key", pattern(VALUE_BYTES_MAX))).await;
    assert_eq!(late, Err(CallError::Down("closed locally".into())));
}

#[tokio::test]
async fn peer_shutdown_is_reported_as_closed_by_peer() {
    let (_pki, server, link) = pair().await;
    let link = Arc::new(link);
    let waiting = start_blocked_call(&link, &server).await;
    server.quic.close(Duration::from_secs(1)).await;
    assert_eq!(
        with_timeout(waiting).await.unwrap(),
        Err(CallError::Lost("closed by the peer".into()))
    );
    assert_eq!(with_timeout(link.closed()).await, CloseReason::ByPeer);
    link.close(); // The first close reason is preserved.
    assert_eq!(with_timeout(link.closed()).await, CloseReason::ByPeer);
}

async fn pair() -> (TestPki, TestServer, Link) {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let link = link(&pki, &server).await;
    (pki, server, link)
}

/// Starts a call that blocks in the handler.
async fn start_blocked_call(
    link: &Arc<Link>,
    server: &TestServer,
) -> tokio::task::JoinHandle<Result<Reply, CallError>> {
    let shared_link = link.clone();
    let call =
        tokio::spawn(
            async move { send(&shared_link, Channel::Request, &fetch(BLOCKING_KEY)).await },
        );
    wait_until("the request is in flight", || server.stub.in_flight() == 1).await;
    call
}

async fn put_and_check(link: &Link, channel: Channel, length: usize) {
    let value = pattern(length);
    let hash = Bytes::copy_from_slice(blake3::hash(&value).as_bytes());
    match send(link, channel, &put("key", value)).await {
        Ok(Reply::Written(stored)) => assert_eq!(stored.context, hash, "{length} bytes"),
        other => panic!("a put of {length} bytes was answered with {other:?}"),
    }
}

async fn get_and_check(link: &Link, channel: Channel, length: usize) {
    match send(link, channel, &get(length)).await {
        Ok(Reply::Found(found)) => assert!(found.reading == pattern(length), "{length} bytes"),
        other => panic!("a get of {length} bytes was answered with {other:?}"),
    }
}

/// An unknown kind would make an older node close the connection, so the call fails locally and
/// reports the required version.
#[tokio::test]
async fn unsupported_kind_is_not_sent_to_older_peer() {
    let pki = TestPki::new();
    pki.node(1);
    let endpoint = raw::listen(&pki, "n1");
    let accept_hellos = async {
        let connection = endpoint.accept().await.unwrap().await.unwrap();
        let mut channels = Vec::new();
        for _ in Channel::ALL {
            let mut channel = raw::RawChannel::accept(&connection).await;
            channel.accept_hello_with_protocol(0).await;
            channels.push(channel);
        }
        (connection, channels)
    };
    let quic = Quic::bind(loopback(), &pki.node(2)).unwrap();
    let dialled =
        quic.dial(endpoint.local_addr().unwrap(), ExpectedPeer::AnyNode, Role::Node, None);
    let (link, (_connection, _channels)) = tokio::join!(dialled, accept_hellos);
    let refused = send(&link.unwrap(), Channel::Control, &ping()).await.unwrap_err();
    let too_new = FrameError::TooNew { kind: MessageKind::Ping, since: 5, peer_protocol: 0 };
    assert_eq!(refused, CallError::Unsendable(too_new));
}
