//! Access checks around every request: on arrival, while it waits, and before its reply leaves.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll};

use atoll_transport::{BoxFuture, Caller, HandlerReply};
use atoll_wire::{
    AccessControl, BucketId, Envelope, Failure, KeyRequest, ManyRequest, Reply, Request, Right,
    Role, WriteEffect,
};
use futures_util::FutureExt as _;
use tokio::sync::watch;

use super::Node;
use crate::{
    cluster::access_barrier::carries_data,
    mutation::{self, Mutation},
    replica::permissions,
    request::failed,
    storage::StoreError,
    threads::Scope,
};

/// The permission that a client's request needs for as long as it runs.
enum RequiredPermission {
    /// A certificate that is not revoked.
    Certificate,
    /// Also this right to the bucket.
    Right(Right),
    /// Also the rights for all parts of this request, which is parsed only if the grants change.
    Many(ManyRequest),
}

impl RequiredPermission {
    fn for_request(request: &Request) -> RequiredPermission {
        match request {
            Request::Get(_)
            | Request::List(_)
            | Request::Feed(_)
            | Request::Range(_)
            | Request::Explain(_) => RequiredPermission::Right(Right::Read),
            Request::Write(_)
            | Request::Restore(_)
            | Request::StrongWrite(_)
            | Request::Transact(_) => RequiredPermission::Right(Right::Write),
            Request::Many(many) => RequiredPermission::Many(many.clone()),
            _ => RequiredPermission::Certificate,
        }
    }

    fn right(&self) -> Option<Right> {
        match self {
            RequiredPermission::Certificate => None,
            RequiredPermission::Right(right) => Some(*right),
            RequiredPermission::Many(many) => {
                let writes = many
                    .decode_items()?
                    .iter()
                    .any(|item| matches!(item.request, KeyRequest::Write(_)));
                Some(if writes { Right::Write } else { Right::Read })
            }
        }
    }
}

impl Node {
    /// Applies the revocations and removed grants in a removal record, which is stored outside the
    /// data directory.
    pub async fn apply_removals(&self, recorded: &AccessControl) -> Result<(), StoreError> {
        self.replica.buckets.join_access(&recorded.removals()).done().await
    }

    /// Handles a request with `serve`, and withholds the reply if the caller loses access first.
    /// Must be called in `scope`, in which a deferred reply is also polled.
    pub(super) fn with_access_checks(
        self: &Arc<Self>,
        scope: Scope,
        caller: Caller,
        envelope: Envelope,
        request: Request,
        serve: impl FnOnce(Caller, Envelope, Request) -> HandlerReply,
    ) -> HandlerReply {
        if let Err(refusal) = permissions::check_certificate(&self.permissions, &caller) {
            return HandlerReply::Ready(failed(refusal));
        }
        if envelope.role == Role::Node {
            let peer = caller.node.filter(|_| carries_data(&request));
            return match (serve(caller, envelope.clone(), request), peer) {
                (HandlerReply::Ready(reply), Some(peer)) if self.access_barrier.blocks(peer) => {
                    let barrier = self.access_barrier.clone();
                    HandlerReply::Deferred(Box::pin(barrier.release(peer, envelope, reply)))
                }
                (HandlerReply::Ready(reply), _) => HandlerReply::Ready(reply),
                (HandlerReply::Deferred(reply), None) => {
                    HandlerReply::Deferred(Box::pin(scope.wrap(reply)))
                }
                (HandlerReply::Deferred(reply), Some(peer)) => {
                    let barrier = self.access_barrier.clone();
                    HandlerReply::Deferred(Box::pin(async move {
                        let reply = scope.wrap(reply).await;
                        match barrier.blocks(peer) {
                            true => Box::pin(barrier.release(peer, envelope, reply)).await,
                            false => reply,
                        }
                    }))
                }
            };
        }
        let changes = self.replica.buckets.access().subscribe();
        // Bucket and ring changes take effect immediately and must then be announced to all nodes,
        // so they are never interrupted.
        let is_immediate = matches!(request, Request::BucketChange(_) | Request::Propose(_));
        let (required, bucket) = (RequiredPermission::for_request(&request), envelope.bucket);
        match serve(caller.clone(), envelope, request) {
            HandlerReply::Ready(reply) => HandlerReply::Ready(reply),
            HandlerReply::Deferred(reply) if is_immediate => {
                HandlerReply::Deferred(Box::pin(scope.wrap(reply)))
            }
            HandlerReply::Deferred(reply) => {
                let node = self.clone();
                let check = move || node.check_again(&caller, &required, bucket);
                HandlerReply::Deferred(Box::pin(scope.wrap(while_permitted(changes, check, reply))))
            }
        }
    }

    fn check_again(
        &self,
        caller: &Caller,
        required: &RequiredPermission,
        bucket: BucketId,
    ) -> Result<(), Failure> {
        if mutation::is_on(Mutation::CheckAccessOnce) {
            return Ok(());
        }
        permissions::check_certificate(&self.permissions, caller)?;
        let check_right =
            |right| permissions::check_right(&self.permissions, caller, right, bucket);
        required.right().map_or(Ok(()), check_right)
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
