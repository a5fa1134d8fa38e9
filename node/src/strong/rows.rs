//! The steps of a strong read that a range read applies to each of its rows.

use std::sync::Arc;

use atoll_paxos::Stamped as _;
use atoll_wire::{Failure, GetRequest};
use bytes::Bytes;

use super::{StrongCoordinator, expiry, read};
use crate::{replica::strong::StrongState, request::RequestContext};

/// Returns true if a record that a majority has accepted is the result of a read, because it is
/// neither locked by a transaction nor due to expire.
pub(crate) fn is_readable(strong: &StrongCoordinator, record: &StrongState) -> bool {
    strong.replica.paxos.observe_step(record.stamp().step);
    !record.header().has_intent && !expiry::is_due(&strong.cluster, record)
}

/// Reads one row linearizably.
pub(crate) async fn get(
    strong: &Arc<StrongCoordinator>,
    key: Bytes,
    ctx: RequestContext,
) -> Result<StrongState, Failure> {
    let (session, quorum, repair, newer_than, max_staleness_ms) = Default::default();
    let get = GetRequest { key, session, quorum, repair, newer_than, max_staleness_ms };
    Ok(Box::pin(read::get_with_record(strong, get, ctx)).await?.1)
}
