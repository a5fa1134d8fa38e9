//! A bucket with a secondary index, and a client that queries it.

use atoll_antientropy::{Kind, ReadValue};
use atoll_node::HintLimits;
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{
    BucketChange, ErrorCode, ReadRepairMode, RegistryChange, Reply, Request,
    bucket::PropertyUpdate,
    find::FindRequest,
    range::{RangeReply, RangeRow},
};
use bytes::Bytes;

use crate::{
    bucket::VisibleValue,
    cluster::{TestCluster, r},
    feed::consumer::FeedCluster,
};

pub const N1: NodeId = NodeId(1);
pub const N2: NodeId = NodeId(2);
pub const N3: NodeId = NodeId(3);

/// The name of the index.
pub const INDEX: &str = "rank";

/// The rows of [`FeedCluster::put_ranks`], in the order of the index.
pub const RANKS: &str = "ann=1 bob=2 cy=3";

/// The fixture of the change feed, which these tests extend.
pub type Fixture = FeedCluster;

/// Starts a cluster with a bucket that has no index. Without hints, anti-entropy and garbage
/// collection, the owners stay as a test leaves them.
pub async fn start(nodes: u32, copies: u8, kind: Kind) -> Fixture {
    let no_hints = HintLimits { bytes_per_owner_max: 0, ..HintLimits::default() };
    let cluster = TestCluster::start_with_replicas(nodes, copies, no_hints).await;
    let mut test = Fixture { bucket: cluster.bucket(), cluster };
    test.use_new_bucket(kind, false).await;
    test
}

/// Starts three nodes with an `lww` bucket that has the index and [`RANKS`].
pub async fn ranking() -> Fixture {
    let test = start(3, 3, Kind::Lww).await;
    test.add_index("").await;
    test.put_ranks().await;
    test
}

/// Returns a query of the entire index that repairs nothing.
pub fn query(quorum: QuorumRequest) -> FindRequest {
    let repair = ReadRepairMode::None;
    FindRequest { index: INDEX.into(), limit: 100, quorum, repair, ..FindRequest::default() }
}

/// Returns the rows of a page as `key=value`, or as their keys if they have no plain value.
pub fn describe(page: &RangeReply) -> Vec<String> {
    let describe_row = |row: RangeRow| {
        let key = row.sort_key.escape_ascii();
        match ReadValue::decode(&row.reading).map(|it| VisibleValue::from_read_value(&it)) {
            Ok(VisibleValue::Values(values)) => format!("{key}={}", values.join("|")),
            _ => key.to_string(),
        }
    };
    RangeRow::decode_all(&page.rows).expect("valid rows").into_iter().map(describe_row).collect()
}

impl Fixture {
    pub async fn put_ranks(&self) {
        for (name, value) in [("bob", "2"), ("cy", "3"), ("ann", "1")] {
            self.put(name, value).await;
        }
    }

    /// Adds, replaces or drops an index through n1.
    pub async fn alter_index(&self, name: &str, definition: Option<&str>) -> Result<(), ErrorCode> {
        let indexes = [(name.into(), definition.map(Into::into))].into();
        let update = PropertyUpdate { indexes, ..PropertyUpdate::default() };
        let change = RegistryChange::Alter(self.bucket, update);
        let change = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
        let reply = self.client().call(N1, Request::BucketChange(change), 5000).await;
        reply.map(drop).map_err(|failure| failure.code)
    }

    /// Adds the index and waits until it is built.
    pub async fn add_index(&self, definition: &str) {
        self.alter_index(INDEX, Some(definition)).await.expect("the index is accepted");
        self.finish_builds().await;
    }

    /// Runs `writes` while a node other than n1 is isolated.
    pub async fn without(&self, node: NodeId, writes: impl Future<Output = ()>) {
        self.cluster.isolate(node);
        self.cluster.settle().await;
        writes.await;
        self.cluster.settle().await;
        self.cluster.rejoin(node);
        self.cluster.settle().await;
    }

    pub async fn page(&self, via: NodeId, request: FindRequest) -> Result<RangeReply, ErrorCode> {
        match self.client().call(via, Request::Find(request), 2000).await {
            Ok(Reply::Range(page)) => Ok(page),
            Ok(other) => panic!("unexpected reply to a query: {other:?}"),
            Err(failure) => Err(failure.code),
        }
    }

    /// Returns the rows of all pages of a query, separated by spaces.
    pub async fn find(&self, via: NodeId, mut request: FindRequest) -> Result<String, ErrorCode> {
        let mut rows = Vec::new();
        loop {
            let page = self.page(via, request.clone()).await?;
            rows.extend(describe(&page));
            if page.next.is_empty() {
                return Ok(rows.join(" "));
            }
            request.page = page.next;
        }
    }

    /// Queries the entire index with this R.
    pub async fn find_all(&self, via: NodeId, owners: u8) -> Result<String, ErrorCode> {
        self.find(via, query(r(owners).quorum())).await
    }
}
