//! A cluster with a sorted bucket, and requests for the rows of one key.

use atoll_antientropy::{Kind, Operation, ReadValue};
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{
    Failure, Reply, Request, WriteRequest, WriteResponse,
    bucket::Layout,
    range::{Interval, Intervals, RangeReply, RangeRequest, RangeRow},
    row_batch::{self, BatchRow},
    row_key,
};
use bytes::Bytes;

use crate::{
    bucket::{TestBucket, VisibleValue, put},
    cluster::{RequestOptions, TestCluster, r},
};

pub struct Rows {
    pub bucket: TestBucket,
}

/// Returns the record key of a row of the key that the tests use.
pub fn row(sort_key: &str) -> String {
    String::from_utf8(row_key::encode(b"room", sort_key.as_bytes()).into()).expect("ASCII")
}

/// Returns a request for the first page of all rows, from two owners.
pub fn all() -> RangeRequest {
    let intervals = Intervals { list: vec![Interval::default()], reverse: false }.encode();
    RangeRequest {
        key: row("").into(),
        limit: 100,
        quorum: r(2).quorum(),
        intervals,
        ..Default::default()
    }
}

/// Like [`all`], for a strong bucket.
pub fn all_strong() -> RangeRequest {
    RangeRequest { quorum: QuorumRequest::default(), ..all() }
}

/// Parses `a=1` as a put and `a` as a delete.
fn change(text: &str) -> (&str, Operation) {
    text.split_once('=').map_or((text, Operation::Clear), |(name, value)| (name, put(value)))
}

impl Rows {
    /// Starts a cluster. Also returns its nodes, beginning with the three owners of the key.
    pub async fn start<const NODES: usize>(kind: Kind) -> (TestCluster, Rows, [NodeId; NODES]) {
        let cluster = TestCluster::start(NODES as u32).await;
        let index = (kind == Kind::Lww).then(|| Layout::WHOLE_VALUE.to_owned());
        let layout = Layout { index, ..Layout::sorted() };
        let bucket =
            TestBucket::create_with_layout(&cluster, kind, layout, Default::default()).await;
        let owners = bucket.owners(&row(""));
        let others = cluster.up().into_iter().filter(|node| !owners.contains(node));
        let nodes: Vec<NodeId> = owners.iter().copied().chain(others).collect();
        (cluster, Rows { bucket }, nodes.try_into().expect("all nodes are up"))
    }

    /// Sends changes such as `a=1 b` as a batch.
    pub async fn batch(
        &self,
        via: NodeId,
        changes: &str,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        let to_row = |(name, operation): (&str, Operation)| BatchRow {
            sort_key: name.to_owned().into(),
            context: Bytes::new(),
            change: operation.encode().into(),
        };
        let rows: Vec<BatchRow> = changes.split_whitespace().map(change).map(to_row).collect();
        let key = row_key::batch_of(row("").as_bytes());
        let write = WriteRequest::new(key, options.quorum(), &Operation::Touch);
        let write = WriteRequest { operation: row_batch::encode(&rows), ..write };
        match self.bucket.client().call(via, Request::Write(write), 2000).await? {
            Reply::Written(stored) => Ok(stored),
            other => panic!("unexpected reply to a batch: {other:?}"),
        }
    }

    /// Sends such changes one after another, at the default level.
    pub async fn write_each(&self, via: NodeId, changes: &str) {
        for (name, operation) in changes.split_whitespace().map(change) {
            let write = WriteRequest::new(row(name).into(), QuorumRequest::default(), &operation);
            let reply = self.bucket.client().call(via, Request::Write(write), 2000).await;
            reply.expect("a majority is up");
        }
    }

    pub async fn page(&self, via: NodeId, request: RangeRequest) -> Result<RangeReply, Failure> {
        match self.bucket.client().call(via, Request::Range(request), 60_000).await? {
            Reply::Range(page) => Ok(page),
            other => panic!("unexpected reply to a range read: {other:?}"),
        }
    }

    /// Reads all pages and returns the rows in the form `a=1 b=2`.
    pub async fn read(&self, via: NodeId, mut request: RangeRequest) -> Result<String, Failure> {
        let mut rows = Vec::new();
        loop {
            let page = self.page(via, request.clone()).await?;
            for row in RangeRow::decode_all(&page.rows).expect("valid rows") {
                let name = row.sort_key.escape_ascii();
                let value = ReadValue::decode(&row.reading).ok();
                rows.push(match value.as_ref().map(VisibleValue::from_read_value) {
                    Some(VisibleValue::Values(values)) => format!("{name}={}", values.join("|")),
                    _ => name.to_string(),
                });
            }
            if page.next.is_empty() {
                return Ok(rows.join(" "));
            }
            request.page = page.next;
        }
    }

    /// Returns the rows of one owner.
    pub async fn local(&self, owner: NodeId) -> String {
        let request = RangeRequest { quorum: r(1).quorum(), ..all() };
        self.read(owner, request).await.expect("the owner is up")
    }
}
