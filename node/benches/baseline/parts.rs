//! Benchmarks of the CPU-only components of a request.

use std::net::SocketAddr;

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent, merkle::MerkleTree};
use atoll_ring::{
    ClusterId, Epoch, Member, MemberState, NodeId, Partitions, Quorum, QuorumRequest, QuorumTally,
    ReplicaVote, Token, View,
};
use atoll_wire::{BucketId, Envelope, Frame, Request, Role, WriteRequest, frame::encode_request};
use bytes::Bytes;

use super::{Component, Microbenchmark};

/// Returns all CPU-only benchmarks, using values of the given size.
pub(crate) fn cpu_benchmarks(value_bytes: usize) -> Vec<Microbenchmark> {
    let value = Bytes::from(vec![7; value_bytes]);
    vec![routing(), tally(), merge(&value), tree(), encode(&value), decode(&value)]
}

/// The number of distinct inputs. Inputs vary so that caches and branch predictors cannot memorize
/// them.
const INPUT_COUNT: usize = 1024;

/// Returns a function that cycles through the numbers below [`INPUT_COUNT`].
fn index_cycle() -> impl FnMut() -> usize {
    let mut next = 0;
    move || {
        next = (next + 1) % INPUT_COUNT;
        next
    }
}

/// Returns a view with five nodes and three replicas, as created by `atoll testnet up`.
fn view() -> View {
    let address: SocketAddr = "127.0.0.1:1".parse().expect("an address");
    let member = |id| Member {
        id: NodeId(id),
        incarnation: 0,
        address: address.into(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: "z1".into(),
        weight: 1,
        state: MemberState::Active,
    };
    let partitions = Partitions::new(1024).expect("a power of two");
    let members = (1..=5).map(member).collect();
    View::create(ClusterId([7; 16]), partitions, 3, members).expect("a valid view").0
}

fn routing() -> Microbenchmark {
    let (view, mut next_index) = (view(), index_cycle());
    let keys: Vec<String> = (0..INPUT_COUNT).map(|number| format!("user:{number:010}")).collect();
    Microbenchmark::new("ring: find the owners of a key", Component::Routing, move || {
        let token = Token::for_key(&[9; 16], keys[next_index()].as_bytes());
        view.owners(view.partition(token)).contains(NodeId(1))
    })
}

fn tally() -> Microbenchmark {
    let (view, mut next_index) = (view(), index_cycle());
    let requirements =
        Quorum::new(&QuorumRequest::default(), 3).expect("the default").write_requirements();
    Microbenchmark::new("tally: two acks of three owners", Component::Tally, move || {
        let partition = view.partition(Token((next_index() as u64) << 54));
        let owners = view.owners(partition);
        let all = owners.all();
        let mut tally = QuorumTally::new(owners, requirements, true);
        let _ = tally.add(all[0], ReplicaVote::Durable);
        tally.add(all[1], ReplicaVote::Durable)
    })
}

/// Decodes the local record, merges a put that replaces its value, and encodes the result.
fn merge(value: &Bytes) -> Microbenchmark {
    let event = |node, counter| DotEvent::single(Actor::new(node, 0), counter);
    let mut local = CrdtState::put(&CausalContext::new(), event(1, 1), value.clone());
    for (node, counter) in [(2, 1), (3, 1), (1, 2)] {
        local.join(CrdtState::put(local.context(), event(node, counter), value.clone()));
    }
    let delta = CrdtState::put(local.context(), event(2, 2), value.clone());
    let record = Bytes::from(local.encode());
    Microbenchmark::new("merge: join a put into a record", Component::Merge, move || {
        let mut local = CrdtState::decode(&record).expect("just encoded");
        local.join(delta.clone());
        local.encode()
    })
}

fn tree() -> Microbenchmark {
    let (mut tree, mut next_index, mut version) =
        (MerkleTree::with_capacity(0, 100_000), index_cycle(), 0);
    let tokens: Vec<u64> =
        (0..INPUT_COUNT as u64).map(|number| number.wrapping_mul(SPREAD)).collect();
    tokens.iter().for_each(|token| tree.update(*token, None, Some(0)));
    Microbenchmark::new("tree: update a changed key", Component::Tree, move || {
        // Each key advances by one version per cycle.
        let index = next_index();
        tree.update(tokens[index], Some(version), Some(version + 1));
        version += u64::from(index == 0);
    })
}

/// 2^64 divided by the golden ratio. Its multiples are evenly distributed.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

fn request(value: &Bytes) -> (Envelope, Request) {
    let envelope = Envelope {
        epoch: Epoch(1),
        remaining_ms: 1000,
        operation: 1 << 100,
        bucket: BucketId([9; 16]),
        trace: false,
        role: Role::Client,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let key = Bytes::from_static(b"user:0000000001");
    (envelope, Request::Write(WriteRequest::put(key, QuorumRequest::default(), value.clone())))
}

fn encode(value: &Bytes) -> Microbenchmark {
    let ((envelope, request), mut next_index) = (request(value), index_cycle());
    Microbenchmark::new("frame: encode a put", Component::Detail, move || {
        encode_request(next_index() as u64, &envelope, &request).expect("within the frame limit")
    })
}

fn decode(value: &Bytes) -> Microbenchmark {
    let (envelope, request) = request(value);
    let frame = encode_request(1, &envelope, &request).expect("within the frame limit").concat();
    let frame = Bytes::from(frame);
    Microbenchmark::new("frame: decode a put", Component::Detail, move || {
        Frame::parse(&frame).and_then(|frame| frame.request()).expect("just encoded")
    })
}
