//! The JSON document of a lock.

use std::time::Duration;

use atoll_client::LockHolder;
use serde::Serialize;

use crate::{name::ByteName, object};

/// Returns the `atoll.lock/v1` document. Without a holder, the fields that describe it are null.
/// `waiters` is omitted if it is `None`.
pub fn state(
    key: &ByteName,
    holder: Option<&LockHolder>,
    remaining: Duration,
    waiters: Option<&[String]>,
) -> impl Serialize {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    object! {
        schema: "atoll.lock/v1",
        key: key,
        holder: holder.map(|holder| &holder.name),
        // many JSON parsers would round the number
        token: holder.map(|holder| holder.token.to_string()),
        ttl_ms: holder.map(|holder| ms(holder.ttl)),
        remaining_ms: holder.map(|_| ms(remaining)),
        ?waiters: waiters,
    }
}
