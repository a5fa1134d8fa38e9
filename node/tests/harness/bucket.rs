//! Test helpers for creating a bucket of a given kind and for writing and reading it through a
//! node.
//!
//! A [`TestBucket`] borrows nothing, so nodes can be stopped and started while it exists. It
//! locates keys and inspects their state on disk. A [`TestSession`] passes its context with each
//! request, like the client library.

use std::{collections::BTreeMap, sync::Arc};

use atoll_antientropy::{
    CrdtState, FieldChange, Increment, Kind, MapField, Operation, ReadValue, Sibling,
};
use atoll_node::storage::{Keyspace, record::StoredRecord, rows};
use atoll_ring::{NodeId, Token, View};
use atoll_wire::{
    BucketChange, BucketId, Failure, GetRequest, ReadResponse, RegistryChange, Reply, Request,
    WriteRequest, WriteResponse,
    bucket::{BucketSpec, Layout, Properties, decisions},
};
use bytes::Bytes;

use crate::cluster::{DEFAULT, RequestOptions, TestClient, TestCluster, r};

/// Counts the rows of a keyspace on a node, except for those that order the changes of buckets.
pub fn user_rows(cluster: &TestCluster, node: NodeId, space: Keyspace) -> u64 {
    let catalog = decisions::catalog_bucket().0;
    let rows = cluster.store(node).scan(space, b"", None, usize::MAX).expect("it is in memory");
    rows.iter().filter(|(row, _)| !row.windows(catalog.len()).any(|id| id == catalog)).count()
        as u64
}

#[derive(Clone)]
pub struct TestBucket {
    pub kind: Kind,
    pub id: BucketId,
    view: Arc<View>,
    client: TestClient,
}

/// The parameters of a write other than its operation.
#[derive(Clone, Default)]
pub struct WriteParams {
    /// The writer's context token.
    pub context: Bytes,
    pub session: Option<Bytes>,
    pub ttl_ms: Option<u64>,
    /// The operation ID to reuse for a retry.
    pub operation: Option<u128>,
    pub returning: bool,
}

impl WriteParams {
    /// Returns empty parameters.
    pub fn none() -> WriteParams {
        WriteParams::default()
    }

    pub fn context(context: &Bytes) -> WriteParams {
        WriteParams { context: context.clone(), ..WriteParams::default() }
    }

    pub fn ttl_ms(ms: u64) -> WriteParams {
        WriteParams { ttl_ms: Some(ms), ..WriteParams::default() }
    }
}

impl TestBucket {
    /// Creates a bucket with default properties and checks that every node has received it.
    pub async fn create(cluster: &TestCluster, kind: Kind) -> TestBucket {
        TestBucket::create_with(cluster, kind, Properties::default()).await
    }

    pub async fn create_with(
        cluster: &TestCluster,
        kind: Kind,
        properties: Properties,
    ) -> TestBucket {
        TestBucket::create_with_layout(cluster, kind, Layout::default(), properties).await
    }

    pub async fn create_with_layout(
        cluster: &TestCluster,
        kind: Kind,
        layout: Layout,
        properties: Properties,
    ) -> TestBucket {
        let name = format!("of {kind}");
        let change = RegistryChange::Create(BucketSpec {
            name,
            kind,
            n: None,
            datacenters: Vec::new(),
            layout,
            properties,
        });
        let request =
            Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() });
        let via = cluster.up()[0];
        let created = match cluster.client().call(via, request, 10_000).await {
            Ok(Reply::BucketChanged(created)) => created,
            other => panic!("unexpected reply to a creation: {other:?}"),
        };
        assert_eq!(created.missing, [0_u32; 0], "all nodes are up");
        let client = cluster.client().in_bucket(created.bucket);
        TestBucket { kind, id: created.bucket, view: cluster.view.clone(), client }
    }

    pub fn client(&self) -> &TestClient {
        &self.client
    }

    /// Uses a client that tolerates missing replies.
    pub fn tolerating_timeouts(self) -> TestBucket {
        TestBucket { client: self.client.tolerating_timeouts(), ..self }
    }

    fn token(&self, key: &str) -> Token {
        self.id.token(key.as_bytes())
    }

    pub fn owners(&self, key: &str) -> Vec<NodeId> {
        self.view.owners(self.view.partition(self.token(key))).all()
    }

    pub fn row(&self, key: &str) -> Bytes {
        let token = self.token(key);
        rows::data(self.view.partition(token), self.id, key.as_bytes())
    }

    /// Returns keys of this bucket that are in the same partition as `row`.
    pub fn keys_in_same_partition(&self, row: &Bytes, count: usize) -> Vec<String> {
        let all = (0..).map(|number| format!("beside {number}"));
        all.filter(|key| self.row(key)[..2] == row[..2]).take(count).collect()
    }

    /// Returns the state of a key on a node's disk.
    pub fn state(&self, cluster: &TestCluster, id: NodeId, key: &str) -> Option<CrdtState> {
        let row = self.row(key);
        let value = cluster
            .store(id)
            .get(Keyspace::Data, &row)
            .expect("the in-memory store does not fail")?;
        let record = StoredRecord::decode(&row, &value);
        Some(record.expect("the record is intact").state)
    }

    /// Asserts that all owners store the same state with the expected value, and that no hints
    /// remain.
    pub async fn assert_converged(
        &self,
        cluster: &TestCluster,
        key: &str,
        expected: &VisibleValue,
    ) {
        let owners = self.owners(key);
        let first = self.state(cluster, owners[0], key);
        for owner in owners {
            let state = self.state(cluster, owner, key);
            assert_eq!(state, first, "{} at {owner}", self.kind);
            let state = state.unwrap_or_else(|| CrdtState::unknown(self.kind));
            assert_eq!(
                &VisibleValue::from_read_value(&state.read(0)),
                expected,
                "{} at {owner}",
                self.kind
            );
        }
        assert_eq!(cluster.hints().await, 0, "hints");
    }

    pub async fn change(
        &self,
        via: NodeId,
        key: &str,
        operation: &Operation,
        params: &WriteParams,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let write = WriteRequest {
            context: params.context.clone(),
            session: params.session.clone(),
            ttl_ms: params.ttl_ms,
            returning: params.returning,
            ..WriteRequest::new(key, options.quorum(), operation)
        };
        let number = params.operation.unwrap_or_else(|| self.client.next_operation());
        match self.client.call_as(number, via, Request::Write(write), options.timeout_ms).await? {
            Reply::Written(stored) => Ok(stored),
            other => panic!("unexpected reply to a write: {other:?}"),
        }
    }

    /// Applies a change without a context and expects it to succeed.
    pub async fn apply(&self, via: NodeId, key: &str, operation: &Operation) -> WriteResponse {
        self.change(via, key, operation, &WriteParams::none(), &DEFAULT)
            .await
            .expect("enough are up")
    }

    pub async fn get(
        &self,
        via: NodeId,
        key: &str,
        session: Option<Bytes>,
        options: &RequestOptions,
    ) -> Result<ReadResponse, Failure> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let get = GetRequest {
            key,
            session,
            quorum: options.quorum(),
            repair: options.repair,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        };
        match self.client.call(via, Request::Get(get), options.timeout_ms).await? {
            Reply::Found(found) => Ok(found),
            other => panic!("unexpected reply to a get: {other:?}"),
        }
    }

    /// Reads a key from all owners.
    pub async fn read_value(&self, via: NodeId, key: &str) -> VisibleValue {
        visible_value(&self.get(via, key, None, &r(3)).await.expect("all owners are up"))
    }
}

/// The user-visible part of a read result, in a comparable form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VisibleValue {
    /// The values of a register or lww.
    Values(Vec<String>),
    Number(i128),
    Elements(Vec<String>),
    IsOn(bool),
    Max(Option<i64>),
    /// The field names in ascending order, with their values.
    Fields(Vec<(String, VisibleValue)>),
}

impl VisibleValue {
    pub fn from_read_value(read_value: &ReadValue) -> VisibleValue {
        let texts = |siblings: &mut dyn Iterator<Item = &Sibling>| {
            let mut texts: Vec<String> = siblings.map(|sibling| text(&sibling.value)).collect();
            texts.sort();
            texts
        };
        match read_value {
            ReadValue::Register(siblings) => VisibleValue::Values(texts(&mut siblings.iter())),
            ReadValue::Lww(latest) => VisibleValue::Values(texts(&mut latest.iter())),
            ReadValue::Counter(number) => VisibleValue::Number(*number),
            ReadValue::Set(elements) => VisibleValue::Elements(elements.iter().map(text).collect()),
            ReadValue::Flag(is_on) => VisibleValue::IsOn(*is_on),
            ReadValue::Max(greatest) => VisibleValue::Max(*greatest),
            ReadValue::Map(fields) => {
                let convert = |(field, read_value): &(MapField, ReadValue)| {
                    (text(&field.name), VisibleValue::from_read_value(read_value))
                };
                VisibleValue::Fields(fields.iter().map(convert).collect())
            }
            ReadValue::Strong { value, .. } => {
                VisibleValue::Values(value.iter().map(text).collect())
            }
        }
    }

    pub fn values(texts: &[&str]) -> VisibleValue {
        VisibleValue::Values(texts.iter().map(|text| (*text).to_owned()).collect())
    }

    pub fn elements(texts: &[&str]) -> VisibleValue {
        VisibleValue::Elements(texts.iter().map(|text| (*text).to_owned()).collect())
    }
}

/// Returns the visible value of a read.
pub fn visible_value(found: &ReadResponse) -> VisibleValue {
    VisibleValue::from_read_value(&ReadValue::decode(&found.reading).expect("a valid read value"))
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub fn put(value: &str) -> Operation {
    Operation::Put { value: Bytes::copy_from_slice(value.as_bytes()), expires_ms: None }
}

pub fn add(elements: &[&str]) -> Operation {
    Operation::Add(
        elements.iter().map(|element| Bytes::copy_from_slice(element.as_bytes())).collect(),
    )
}

pub fn remove(elements: &[&str]) -> Operation {
    Operation::Remove(
        elements.iter().map(|element| Bytes::copy_from_slice(element.as_bytes())).collect(),
    )
}

/// Returns an increment that is not idempotent.
pub fn once(by: i64) -> Operation {
    Operation::Increment(Increment::Once(by))
}

/// Returns an increment that carries a session's running total.
pub fn session_increment(session: u128, sequence: u64, total: i64) -> Operation {
    Operation::Increment(Increment::Session { session, sequence, total })
}

pub fn update(fields: &[(&str, Kind, Operation)]) -> Operation {
    let change = |(name, kind, operation): &(&str, Kind, Operation)| {
        let name = Bytes::copy_from_slice(name.as_bytes());
        (MapField { name, kind: *kind }, FieldChange::Change(operation.clone()))
    };
    Operation::Update(fields.iter().map(change).collect())
}

/// A client session that tracks the context of each key.
#[derive(Default)]
pub struct TestSession {
    contexts: BTreeMap<String, Bytes>,
}

impl TestSession {
    fn context_for(&self, key: &str) -> Bytes {
        self.contexts.get(key).cloned().unwrap_or_default()
    }

    /// Reads a key with the session's context.
    pub async fn read(
        &mut self,
        bucket: &TestBucket,
        via: NodeId,
        key: &str,
        options: &RequestOptions,
    ) -> Result<VisibleValue, Failure> {
        let found = bucket.get(via, key, Some(self.context_for(key)), options).await?;
        self.contexts.insert(key.to_owned(), found.context.clone());
        Ok(visible_value(&found))
    }

    /// Applies a change without replacing any values.
    pub async fn change(
        &mut self,
        bucket: &TestBucket,
        via: NodeId,
        key: &str,
        operation: &Operation,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        self.change_with_context(bucket, via, key, operation, &Bytes::new(), options).await
    }

    /// Applies a change that replaces everything the session has observed.
    pub async fn replace(
        &mut self,
        bucket: &TestBucket,
        via: NodeId,
        key: &str,
        operation: &Operation,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        let context = self.context_for(key);
        self.change_with_context(bucket, via, key, operation, &context, options).await
    }

    async fn change_with_context(
        &mut self,
        bucket: &TestBucket,
        via: NodeId,
        key: &str,
        operation: &Operation,
        context: &Bytes,
        options: &RequestOptions,
    ) -> Result<WriteResponse, Failure> {
        let session = Some(self.context_for(key));
        let params = WriteParams { context: context.clone(), session, ..WriteParams::default() };
        let stored = bucket.change(via, key, operation, &params, options).await?;
        self.contexts.insert(key.to_owned(), stored.session.clone());
        Ok(stored)
    }
}
