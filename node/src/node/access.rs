//! Access checks around every request: on arrival, while it waits, and before its reply leaves.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll};

use atoll_transport::{BoxFuture, Caller, HandlerReply};
use atoll_wire::{
    AccessControl, BucketId, Failure, KeyRequest, ManyRequest, Reply, Request, Right, Role,
    TransactRequest, WriteEffect,
};
use futures_util::FutureExt as _;
use tokio::sync::watch;

use super::{Node, requests::Incoming};
use crate::{
    audit,
    catalog::permissions,
    mutation::{self, Mutation},
    request::failed,
    storage::StoreError,
    threads::Scope,
};

/// The right that a client's request needs for as long as it runs.
enum RequiredRight {
    Fixed(Option<Right>),
    /// The rights for all parts of this request, which is parsed only if the grants change.
    Many(ManyRequest),
    /// The right to write every bucket of this transaction across buckets.
    Entries(TransactRequest),
}

impl RequiredRight {
    fn for_request(bucket: BucketId, request: &Request) -> RequiredRight {
        match request {
            Request::Many(many) => RequiredRight::Many(many.clone()),
            Request::Transact(transaction) if bucket.holds_decisions() => {
                RequiredRight::Entries(transaction.clone())
            }
            _ => RequiredRight::Fixed(request.kind().rules().right),
        }
    }
}

impl Node {
    /// Applies the revocations and removed grants in a removal record, which is stored outside the
    /// data directory.
    pub async fn apply_removals(&self, recorded: &AccessControl) -> Result<(), StoreError> {
        self.replica.buckets.join_access(&recorded.removals()).done().await
    }

    /// Applies the grants with which the cluster was founded. Later changes take precedence.
    pub async fn apply_founding_grants(&self, grants: &AccessControl) -> Result<(), StoreError> {
        self.replica.buckets.join_access(grants).done().await
    }

    /// Refuses users until a peer has sent its grants and revocations.
    pub fn await_grants(&self) {
        self.replica.buckets.distrust_access();
    }

    /// Serves a request, and withholds the reply if the caller loses access first or, being a node,
    /// lacks the current grants. Must be called in `scope`, in which a deferred reply is polled.
    pub(super) fn serve_while_permitted(
        self: Arc<Self>,
        scope: Scope,
        incoming: Incoming,
    ) -> HandlerReply {
        let Incoming { caller, envelope, request, .. } = &incoming;
        if let Err(refusal) = permissions::check_certificate(&self.permissions, caller) {
            return refusal.into();
        }
        if envelope.role == Role::Node
            && request.kind().rules().carries_data
            && let Some(peer) = caller.node
        {
            let (barrier, envelope) = (self.cluster.access_barrier.clone(), envelope.clone());
            return match self.serve_and_audit(incoming) {
                HandlerReply::Ready(reply) if !barrier.blocks(peer) => reply.into(),
                HandlerReply::Ready(reply) => {
                    HandlerReply::defer(barrier.release(peer, envelope, reply))
                }
                HandlerReply::Deferred(reply) => HandlerReply::defer(async move {
                    let reply = scope.wrap(reply).await;
                    match barrier.blocks(peer) {
                        true => Box::pin(barrier.release(peer, envelope, reply)).await,
                        false => reply,
                    }
                }),
            };
        }
        // Bucket and ring changes take effect immediately and must then be announced to all nodes,
        // so they are never interrupted.
        let is_immediate = matches!(request, Request::BucketChange(_) | Request::Propose(_));
        let recheck = (envelope.role != Role::Node && !is_immediate).then(|| {
            let (node, caller, bucket) = (self.clone(), caller.clone(), envelope.bucket);
            let required = RequiredRight::for_request(bucket, request);
            let check = move || node.check_again(&caller, &required, bucket);
            (self.replica.buckets.access().subscribe(), check)
        });
        match (self.serve_and_audit(incoming), recheck) {
            (HandlerReply::Ready(reply), _) => reply.into(),
            (HandlerReply::Deferred(reply), None) => HandlerReply::defer(scope.wrap(reply)),
            (HandlerReply::Deferred(reply), Some((changes, check))) => {
                HandlerReply::defer(scope.wrap(while_permitted(changes, check, reply)))
            }
        }
    }

    /// Serves a request, and records an operator's action in the audit log. Denials are logged
    /// where they occur.
    fn serve_and_audit(self: Arc<Self>, incoming: Incoming) -> HandlerReply {
        let Incoming { caller, envelope, request, .. } = &incoming;
        let lookup = |bucket| self.replica.buckets.entry(bucket);
        let audited = self
            .permissions
            .audit()
            .and_then(|_| audit::describe_action(envelope, request, lookup));
        let Some(action) = audited else { return self.serve(incoming).unwrap_or_else(Into::into) };
        let (caller, permissions) = (caller.clone(), self.permissions.clone());
        self.serve(incoming).unwrap_or_else(Into::into).inspect(move |reply| {
            if let Some(log) = permissions.audit() {
                log.record_request(&caller.holder, caller.address, &action, reply);
            }
        })
    }

    fn check_again(
        &self,
        caller: &Caller,
        required: &RequiredRight,
        bucket: BucketId,
    ) -> Result<(), Failure> {
        if mutation::is_on(Mutation::CheckAccessOnce) {
            return Ok(());
        }
        permissions::check_certificate(&self.permissions, caller)?;
        let right = match required {
            RequiredRight::Fixed(right) => *right,
            RequiredRight::Many(many) => many.decode_items().map(|items| {
                let writes = items.iter().any(|item| matches!(item.request, KeyRequest::Write(_)));
                if writes { Right::Write } else { Right::Read }
            }),
            RequiredRight::Entries(transaction) => {
                let parts = transaction.decode_parts().unwrap_or_default();
                return permissions::check_entries(&self.permissions, caller, &parts);
            }
        };
        let check_right =
            |right| permissions::check_right(&self.permissions, caller, right, bucket);
        right.map_or(Ok(()), check_right)
    }
}

/// Awaits `reply`, and calls `check` after each change of the access state. If the check fails, the
/// request is dropped where it waits, as if its coordinator had crashed.
async fn while_permitted(
    mut changes: watch::Receiver<Arc<AccessControl>>,
    check: impl Fn() -> Result<(), Failure>,
    mut reply: BoxFuture<Reply>,
) -> Reply {
    loop {
        let answered = {
            let mut changed = pin!(changes.changed());
            poll_fn(|context| match changed.as_mut().poll(context) {
                Poll::Ready(Ok(())) => Poll::Ready(None),
                Poll::Ready(Err(_)) => unreachable!("`check` holds the node, which has the sender"),
                Poll::Pending => reply.poll_unpin(context).map(Some),
            })
            .await
        };
        // With several threads, the state may also change during the poll that completes the reply.
        if (answered.is_none() || changes.has_changed().unwrap_or(true))
            && let Err(refusal) = check()
        {
            return failed(Failure { effect: WriteEffect::Unknown, ..refusal });
        }
        if let Some(reply) = answered {
            return reply;
        }
    }
}
