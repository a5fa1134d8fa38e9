//! Multi-key requests, grouped by owner. Each key has its own outcome and receipt.
//!
//! Keys are grouped to contact few nodes, by repeatedly choosing the connected node that owns most
//! of the remaining keys. If a node rejects a key without applying it, that key is retried as a
//! single request ([`Client::send`]). The batch is not atomic: some keys may be written while
//! others fail.

use std::collections::BTreeSet;

use atoll_antientropy::{ContextToken, Kind, Operation};
use atoll_ring::{NodeId, Token};
use atoll_wire::{
    GetRequest, KeyRequest, ManyItem, ManyRequest, Reply, Request, WriteEffect, WriteRequest,
    limits::MANY_MAX,
};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::{
    Client, Options, ReadReply, RequestError, WriteReply,
    buckets::ResolvedBucket,
    request::{invalid_reply, token_bytes, write_reply},
    send::is_node_specific,
    session::counting::with_operation_id,
};

/// One change in a call to [`Client::change_many`].
#[derive(Clone, Debug)]
pub struct KeyChange {
    /// The key.
    pub key: Bytes,
    /// The operation to apply.
    pub operation: Operation,
    /// The causal context from an earlier read of the key, as for [`Client::change`].
    pub context: Option<ContextToken>,
}

/// The target size of the requests in one frame: large enough to amortize the round trip, and far
/// below the frame limit.
const FRAME_BYTES: usize = 1 << 20;

/// The maximum number of concurrent writes to strong keys.
const MAX_CONCURRENT_STRONG_WRITES: usize = 64;

impl Client {
    /// Reads several keys. The outcomes are in the order of the keys.
    pub async fn read_many(
        &self,
        keys: &[Bytes],
        options: &Options,
    ) -> Vec<Result<ReadReply, RequestError>> {
        let repair = match self.bucket(options).await {
            Ok(bucket) => options.repair(&bucket.definition().properties),
            Err(error) => return keys.iter().map(|_| Err(error.clone())).collect(),
        };
        let make_request = |key: &Bytes| {
            let (key, quorum) = (key.clone(), options.quorum);
            KeyRequest::Get(GetRequest { key, session: None, quorum, repair, newer_than: None })
        };
        let requests: Vec<(Bytes, KeyRequest)> =
            keys.iter().map(|key| (key.clone(), make_request(key))).collect();
        let outcomes = self.send_many(&requests, options).await;
        outcomes
            .into_iter()
            .map(|outcome| match outcome? {
                (node, Reply::Found(found)) => self.decode_read_reply(node, found),
                (node, _) => Err(invalid_reply(node, "expected the result of a read")),
            })
            .collect()
    }

    /// Changes several keys, each on `w` of its owners. The outcomes are in the order of the
    /// changes.
    pub async fn change_many(
        &self,
        changes: &[KeyChange],
        options: &Options,
    ) -> Vec<Result<WriteReply, RequestError>> {
        let bucket = self.bucket(options).await;
        if bucket.is_ok_and(|bucket| bucket.definition().kind == Kind::Strong) {
            return self.change_many_strong(changes, options).await;
        }
        let make_request = |change: &KeyChange| {
            let tagged = options
                .operation
                .map(|operation_id| with_operation_id(&change.operation, operation_id));
            let operation = tagged.as_ref().unwrap_or(&change.operation);
            let write = WriteRequest::new(change.key.clone(), options.quorum, operation);
            let context = token_bytes(change.context.as_ref());
            KeyRequest::Write(WriteRequest {
                context,
                ttl_ms: options.ttl_ms(),
                expires_ms: options.expires_ms(),
                keep_ttl: options.keep_ttl,
                ..write
            })
        };
        let requests: Vec<(Bytes, KeyRequest)> =
            changes.iter().map(|change| (change.key.clone(), make_request(change))).collect();
        let outcomes = self.send_many(&requests, options).await;
        outcomes
            .into_iter()
            .map(|outcome| match outcome? {
                (_, Reply::Written(stored)) => Ok(write_reply(stored)),
                (node, _) => Err(invalid_reply(node, "expected the result of a write")),
            })
            .collect()
    }

    /// Writes each strong key in its own consensus round, retrying each change until its outcome is
    /// known.
    async fn change_many_strong(
        &self,
        changes: &[KeyChange],
        options: &Options,
    ) -> Vec<Result<WriteReply, RequestError>> {
        let mut outcomes = Vec::with_capacity(changes.len());
        for batch in changes.chunks(MAX_CONCURRENT_STRONG_WRITES) {
            let writes = batch.iter().map(|change| {
                self.change(&change.key, &change.operation, change.context.as_ref(), options)
            });
            outcomes.extend(join_all(writes).await);
        }
        outcomes
    }

    async fn send_many(
        &self,
        requests: &[(Bytes, KeyRequest)],
        options: &Options,
    ) -> Vec<Result<(NodeId, Reply), RequestError>> {
        let mut outcomes: Vec<Option<Result<(NodeId, Reply), RequestError>>> = Vec::new();
        outcomes.resize_with(requests.len(), || None);
        let bucket = match self.bucket(options).await {
            Ok(bucket) => bucket,
            Err(error) => return requests.iter().map(|_| Err(error.clone())).collect(),
        };
        let mut remaining = Vec::new();
        for (index, (key, _)) in requests.iter().enumerate() {
            match self.check(key, 0, options, bucket.definition()) {
                Ok(()) => remaining.push(index),
                Err(error) => outcomes[index] = Some(Err(error)),
            }
        }
        let groups = self.group_by_owner(&bucket, requests, remaining, options);
        let sent = groups
            .into_iter()
            .map(|(node, group)| self.send_group(&bucket, node, group, requests, options));
        for (index, outcome) in join_all(sent).await.into_iter().flatten() {
            outcomes[index] = Some(outcome);
        }
        let unwrap_outcome =
            |outcome: Option<_>| outcome.expect("every request was rejected or sent");
        outcomes.into_iter().map(unwrap_outcome).collect()
    }

    /// Assigns the requests to coordinators.
    fn group_by_owner(
        &self,
        bucket: &ResolvedBucket,
        requests: &[(Bytes, KeyRequest)],
        mut remaining: Vec<usize>,
        options: &Options,
    ) -> Vec<(Option<NodeId>, Vec<usize>)> {
        if options.via.is_some() {
            return chunks(requests, remaining)
                .into_iter()
                .map(|chunk| (options.via, chunk))
                .collect();
        }
        let view = self.view();
        let members: Vec<NodeId> = view.members().iter().map(|member| member.id).collect();
        let mut up: BTreeSet<NodeId> = self.peers.up(&members).into_iter().collect();
        up.retain(|node| !self.is_suspect(*node));
        let owners_of = |index: &usize| {
            let token = Token::for_key(&bucket.id.0, &requests[*index].0);
            view.owners(view.partition(token)).first(bucket.definition().n).all()
        };
        let mut groups = Vec::new();
        while !remaining.is_empty() {
            let owned = |node: &NodeId| {
                remaining.iter().filter(|index| owners_of(index).contains(node)).count()
            };
            let best = up.iter().copied().max_by_key(owned).filter(|node| owned(node) > 0);
            let Some(node) = best else {
                // No owner is connected. Any node can forward the requests.
                groups.extend(chunks(requests, remaining).into_iter().map(|chunk| (None, chunk)));
                break;
            };
            let (assigned, others) =
                remaining.into_iter().partition(|index| owners_of(index).contains(&node));
            groups.extend(chunks(requests, assigned).into_iter().map(|chunk| (Some(node), chunk)));
            remaining = others;
            up.remove(&node);
        }
        groups
    }

    /// Sends a group of requests to one node. Requests that it could not serve are retried
    /// individually on other nodes.
    async fn send_group(
        &self,
        bucket: &ResolvedBucket,
        node: Option<NodeId>,
        group: Vec<usize>,
        requests: &[(Bytes, KeyRequest)],
        options: &Options,
    ) -> Vec<(usize, Result<(NodeId, Reply), RequestError>)> {
        // An operation ID is scoped to one key, so all requests may share the same ID.
        let operation_id = |_: &usize| options.operation.unwrap_or_else(rand::random);
        let operations: Vec<u128> = group.iter().map(operation_id).collect();
        let items: Vec<ManyItem> = group
            .iter()
            .zip(&operations)
            .map(|(index, operation)| ManyItem {
                operation: *operation,
                request: requests[*index].1.clone(),
            })
            .collect();
        let first = &requests[group[0]].0;
        let group_options = Options { via: node.or(options.via), ..options.clone() };
        let sent = self
            .send_in_bucket(bucket, first, &Request::Many(ManyRequest::new(&items)), &group_options)
            .await;
        let replies = match &sent {
            Ok((node, Reply::Many(replies))) => replies
                .decode_replies()
                .filter(|replies| replies.len() == group.len())
                .map(|all| (*node, all)),
            Ok(_) | Err(_) => None,
        };
        let mut outcomes = Vec::with_capacity(group.len());
        match (replies, sent) {
            (Some((node, replies)), _) => {
                for ((index, operation), reply) in group.into_iter().zip(operations).zip(replies) {
                    let outcome = match reply {
                        Reply::Failed(failure)
                            if failure.effect == WriteEffect::NotApplied
                                && is_node_specific(failure.code) =>
                        {
                            self.send_single(bucket, &requests[index], operation, options).await
                        }
                        Reply::Failed(failure) => Err(RequestError::Failed(failure)),
                        reply => Ok((node, reply)),
                    };
                    outcomes.push((index, outcome));
                }
            }
            (None, Ok((node, _))) => {
                let invalid = || {
                    invalid_reply(
                        node,
                        "the number of replies does not match the number of requests",
                    )
                };
                outcomes.extend(group.into_iter().map(|index| (index, Err(invalid()))));
            }
            (None, Err(error)) => {
                let reads_only =
                    group.iter().all(|index| matches!(requests[*index].1, KeyRequest::Get(_)));
                let may_retry = reads_only || error.effect() == WriteEffect::NotApplied;
                for (index, operation) in group.into_iter().zip(operations) {
                    let outcome = match may_retry {
                        true => {
                            self.send_single(bucket, &requests[index], operation, options).await
                        }
                        false => Err(error.clone()),
                    };
                    outcomes.push((index, outcome));
                }
            }
        }
        outcomes
    }

    /// Sends one request of a batch on its own.
    async fn send_single(
        &self,
        bucket: &ResolvedBucket,
        (key, request): &(Bytes, KeyRequest),
        operation: u128,
        options: &Options,
    ) -> Result<(NodeId, Reply), RequestError> {
        let request = match request {
            KeyRequest::Write(write) => Request::Write(write.clone()),
            KeyRequest::Get(get) => Request::Get(get.clone()),
        };
        let options = Options { operation: Some(operation), ..options.clone() };
        self.send_in_bucket(bucket, key, &request, &options).await
    }
}

/// Splits the requests into chunks that each fit in one frame.
fn chunks(requests: &[(Bytes, KeyRequest)], indexes: Vec<usize>) -> Vec<Vec<usize>> {
    let mut chunks: Vec<Vec<usize>> = Vec::new();
    let mut bytes = usize::MAX;
    for index in indexes {
        let (key, request) = &requests[index];
        let request_bytes = key.len() + operation_bytes(request);
        let fits = bytes.saturating_add(request_bytes) <= FRAME_BYTES;
        match chunks.last_mut().filter(|chunk| fits && chunk.len() < MANY_MAX) {
            Some(chunk) => {
                chunk.push(index);
                bytes += request_bytes;
            }
            None => {
                chunks.push(vec![index]);
                bytes = request_bytes;
            }
        }
    }
    chunks
}

fn operation_bytes(request: &KeyRequest) -> usize {
    match request {
        KeyRequest::Write(write) => write.operation.len(),
        KeyRequest::Get(_) => 0,
    }
}
