//! Flood tests: incomplete handshakes, idle connections and connection churn.
//!
//! The flood comes from 127.0.0.2, and legitimate clients mostly from 127.0.0.1. Each test connects
//! legitimate clients at the peak of the flood and checks the number of open QUIC connections.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use atoll_transport::{
    ExpectedPeer, Link, Quic,
    admission::{CONNECTIONS_PER_USER_MAX, HANDSHAKES_PER_ADDRESS_MAX, UNVALIDATED_HANDSHAKES_MAX},
};
use atoll_wire::{Channel, Role};
use tokio::net::UdpSocket;

use crate::{
    raw,
    support::{
        TestPki, TestServer, assert_responsive, envelope, link, sample_request, serve, wait_until,
        with_timeout,
    },
};

/// Sends the initial packets of 2000 connections from an address that never responds. From the
/// 33rd, the server requires address validation and keeps no state until it succeeds.
#[tokio::test]
async fn initial_packet_flood_allocates_no_state() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let healthy_link = link(&pki, &server).await;
    let before = server.quic.open_connections();
    let packets = first_packets(&pki, 2000).await;
    let spoofer = UdpSocket::bind((FLOOD_ADDRESS, 0)).await.unwrap();
    for (number, packet) in packets.iter().enumerate() {
        spoofer.send_to(packet, server.address).await.unwrap();
        if number % 50 == 0 {
            assert_responsive(&healthy_link).await;
        }
        if number % 400 == 0 {
            connect_and_get(&pki, &server, Ipv4Addr::LOCALHOST).await;
        }
        // Pending handshakes, draining handshakes and the legitimate client.
        let limit = before + 2 * UNVALIDATED_HANDSHAKES_MAX + 2;
        assert!(server.quic.open_connections() <= limit, "{}", server.quic.open_connections());
    }
    connect_and_get(&pki, &server, FLOOD_ADDRESS).await;
    assert_responsive(&healthy_link).await;
}

/// The attacker validates its address but never completes a handshake. New handshakes evict the
/// oldest ones of that address, so even a legitimate client at the same address can connect.
#[tokio::test]
async fn incomplete_handshakes_are_evicted_for_new_clients() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let healthy_link = link(&pki, &server).await;
    let (proxy, validated) = retry_only_proxy(server.address).await;
    pki.user(&[Role::Client]);
    let endpoint = raw::client(&pki, Some("user"), atoll_wire::ALPN);
    let mut connecting = Vec::new();
    for number in 0..5 * HANDSHAKES_PER_ADDRESS_MAX {
        connecting.push(endpoint.connect(proxy, "node.atoll").unwrap());
        if number % 20 == 0 {
            assert_responsive(&healthy_link).await;
        }
        if number % 80 == 0 {
            connect_and_get(&pki, &server, Ipv4Addr::LOCALHOST).await;
        }
    }
    wait_until("the attacker has validated its address", || {
        validated.load(Ordering::SeqCst) > 2 * HANDSHAKES_PER_ADDRESS_MAX
    })
    .await;
    connect_and_get(&pki, &server, FLOOD_ADDRESS).await;
    connect_and_get(&pki, &server, Ipv4Addr::LOCALHOST).await;
    assert_responsive(&healthy_link).await;
    // Evicted handshakes leave the QUIC endpoint a few round trips later.
    wait_until("the connections are within the per-address limit", || {
        server.quic.open_connections() <= HANDSHAKES_PER_ADDRESS_MAX + 4
    })
    .await;
}

/// Regression test: one user could hold all connections by leaving them idle. Each user now has a
/// limit across all their certificates. Excess connections are rejected with a reason, other users
/// are served, and closing a connection frees its permit.
#[tokio::test]
async fn slow_idle_connections_are_limited_per_user() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let healthy_link = link(&pki, &server).await;
    let shared = pki.user(&[Role::Client]);
    let quic = Quic::bind((FLOOD_ADDRESS, 0).into(), &shared).unwrap();
    let dial =
        || with_timeout(quic.dial(server.address, ExpectedPeer::AnyNode, Role::Client, None));
    let mut idle = Vec::new();
    for number in 0..CONNECTIONS_PER_USER_MAX {
        idle.push(dial().await.unwrap());
        if number % 100 == 0 {
            assert_responsive(&healthy_link).await;
        }
    }
    for _ in 0..3 {
        let refused = dial().await.err().expect("over the limit").to_string();
        assert!(refused.contains("too many connections of this user"), "{refused}");
        connect_and_get(&pki, &server, FLOOD_ADDRESS).await;
        assert_responsive(&healthy_link).await;
    }
    assert!(idle.iter().all(Link::is_open), "admitted connections stay open");
    idle.pop();
    let late = loop {
        // The close frame may still be in transit.
        match dial().await {
            Ok(link) => break link,
            Err(error) => assert!(error.to_string().contains("too many"), "{error}"),
        }
    };
    assert!(late.is_open());
}

#[tokio::test]
async fn connection_churn_leaks_no_connections() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let healthy_link = link(&pki, &server).await;
    pki.node(2);
    let endpoint = raw::client(&pki, Some("n2"), atoll_wire::ALPN);
    let before = server.quic.open_connections();
    for number in 0..300u32 {
        let connection =
            with_timeout(endpoint.connect(server.address, "node.atoll").unwrap()).await.unwrap();
        match number % 4 {
            0 => connection.close(0u32.into(), b"bye"),
            1 => drop(
                with_timeout(raw::RawChannel::open_with_hello(&connection, Channel::Request)).await,
            ),
            2 => drop(connection.open_uni().await.unwrap().write_all(&[1; 100]).await),
            _ => {}
        }
        if number % 20 == 0 {
            assert_responsive(&healthy_link).await;
        }
    }
    wait_until("all connections are closed", || server.quic.open_connections() <= before).await;
    assert_responsive(&healthy_link).await;
}

const FLOOD_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Connects from this address, performs one get and disconnects. Like `Peers`, it redials on
/// failure, because a flood from the same address may evict its handshake.
async fn connect_and_get(pki: &TestPki, server: &TestServer, from: Ipv4Addr) {
    let quic = Quic::bind((from, 0).into(), &pki.other_user(&[Role::Operator])).unwrap();
    let dialled = async {
        loop {
            match quic.dial(server.address, ExpectedPeer::AnyNode, Role::Operator, None).await {
                Ok(link) => break link,
                Err(error) => println!("dialling again: {error}"),
            }
        }
    };
    let link = with_timeout(dialled).await;
    let request = sample_request(atoll_wire::MessageKind::Get);
    with_timeout(link.call(Channel::Request, &envelope(Role::Operator), &request)).await.unwrap();
    drop(link);
    quic.close(std::time::Duration::from_millis(5)).await;
}

/// Captures the initial packets of `count` connections by dialing a socket that never responds.
async fn first_packets(pki: &TestPki, count: usize) -> Vec<Vec<u8>> {
    pki.user(&[Role::Client]);
    let endpoint = raw::client(pki, Some("user"), atoll_wire::ALPN);
    let listener = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut packets = Vec::new();
    let mut ids = std::collections::BTreeSet::new();
    let mut buffer = vec![0; 2000];
    while packets.len() < count {
        let connecting = endpoint.connect(address, "node.atoll").unwrap();
        loop {
            let length = with_timeout(listener.recv(&mut buffer)).await.unwrap();
            // An Initial packet (long header) of a new connection.
            if buffer[0] & 0xf0 == 0xc0 && ids.insert(buffer[6..14].to_vec()) {
                packets.push(buffer[..length].to_vec());
                break;
            }
        }
        drop(connecting);
    }
    packets
}

/// Starts a proxy that forwards all client packets to the server but returns only Retry packets.
/// Returns its address and a counter of forwarded address validation tokens.
async fn retry_only_proxy(server: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let outside = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let inside = UdpSocket::bind((FLOOD_ADDRESS, 0)).await.unwrap();
    let address = outside.local_addr().unwrap();
    let validated = Arc::new(AtomicUsize::new(0));
    let count = validated.clone();
    tokio::spawn(async move {
        let (mut up, mut down) = (vec![0; 2000], vec![0; 2000]);
        let mut client = None;
        loop {
            tokio::select! { biased;
                Ok((length, from)) = outside.recv_from(&mut up) => {
                    client = Some(from);
                    let token_at = 6 + usize::from(up[5]);
                    let token_at = token_at + 1 + usize::from(up[token_at]);
                    if up[0] & 0xf0 == 0xc0 && up[token_at] != 0 {
                        count.fetch_add(1, Ordering::SeqCst);
                    }
                    let _ = inside.send_to(&up[..length], server).await;
                }
                Ok(length) = inside.recv(&mut down) => {
                    if let (0xf0, Some(client)) = (down[0] & 0xf0, client) {
                        let _ = outside.send_to(&down[..length], client).await;
                    }
                }
            }
        }
    });
    (address, validated)
}
