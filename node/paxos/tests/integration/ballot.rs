//! Tests of `node/paxos/src/ballot.rs`.

use atoll_paxos::{Ballot, Stamp};
use atoll_ring::{Epoch, NodeId};

#[test]
fn stamp_encoding_preserves_order() {
    let ballot = |partition_epoch, round, node, start| Ballot {
        partition_epoch: Epoch(partition_epoch),
        round,
        node: NodeId(node),
        start,
    };
    let in_order = [
        Stamp::default(),
        Stamp { ballot: ballot(1, 1, 1, 900), step: 500 },
        Stamp { ballot: ballot(1, 1, 2, 0), step: 3 },
        Stamp { ballot: ballot(1, 1, 2, 0), step: 256 },
        Stamp { ballot: ballot(1, 1, 2, 1), step: 1 },
        Stamp { ballot: ballot(1, 256, 1, 0), step: 1 },
        Stamp { ballot: Ballot::after_round(Epoch(1), 300), step: 1 },
        Stamp { ballot: ballot(2, 1, 1, 0), step: 1 },
    ];
    assert!(in_order.is_sorted_by(|a, b| a < b));
    assert!(in_order.map(Stamp::to_bytes).is_sorted_by(|a, b| a < b));
    for stamp in in_order {
        assert_eq!(Stamp::from_bytes(&stamp.to_bytes()), stamp);
    }
}
