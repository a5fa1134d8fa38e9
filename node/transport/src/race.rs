//! Connection attempts to all addresses of a name, as in Happy Eyeballs (RFC 8305).
//!
//! The next attempt starts when the previous one fails or after [`ATTEMPT_DELAY`], and the first
//! link that opens is used. An address that drops all packets therefore costs only that delay.
//! A node also tries the addresses that it has learned from other connections.

use std::{collections::BTreeSet, net::SocketAddr, pin::pin, time::Duration};

use atoll_ring::Address;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;

use crate::{
    DialError, Link,
    resolver::{self, Resolution},
};

/// The head start of each address over the next (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The head start of the address in the view over the hints. A node that still runs there must win
/// against a copy of it.
const HINT_DELAY: Duration = Duration::from_secs(1);

/// Opens a link to `address` or, if that fails or is slow, to one of the `hints`. No socket address
/// is attempted twice.
pub(crate) async fn dial<A: Future<Output = Result<Link, DialError>>>(
    address: &Address,
    hints: impl Fn() -> Vec<Address>,
    attempt: impl Fn(SocketAddr) -> A,
) -> Result<Link, DialError> {
    let attempted = Mutex::new(BTreeSet::new());
    let attempt_once = |to: SocketAddr| {
        let (attempted, attempt) = (&attempted, &attempt);
        async move {
            let is_new = attempted.lock().insert(to);
            if is_new { Box::pin(attempt(to)).await } else { Err(DialError::NoResponse) }
        }
    };
    let mut first = pin!(resolve_and_dial(address, &attempt_once));
    let early_error = match tokio::time::timeout(HINT_DELAY, &mut first).await {
        Ok(Ok(link)) => return Ok(link),
        Ok(Err(DialError::Busy)) => return Err(DialError::Busy),
        Ok(Err(error)) => Some(error),
        Err(_) => None,
    };
    let hints = hints();
    let mut others = Vec::new();
    for hint in &hints {
        others.push(resolve_and_dial(hint, &attempt_once));
    }
    let mut others = pin!(staggered(others, ATTEMPT_DELAY));
    let mut first = pin!(async {
        match early_error {
            Some(error) => Err(error),
            None => first.await,
        }
    });
    // The error describes the address in the view, which is the one that an operator sees.
    tokio::select! { biased;
        result = &mut first => match result {
            Ok(link) => Ok(link),
            Err(error) => others.await.or(Err(error)),
        },
        result = &mut others => match result {
            Ok(link) => Ok(link),
            Err(_) => first.await,
        },
    }
}

/// Resolves an address and returns the first link that `attempt` opens to one of the results.
async fn resolve_and_dial<A: Future<Output = Result<Link, DialError>>>(
    address: &Address,
    attempt: impl Fn(SocketAddr) -> A,
) -> Result<Link, DialError> {
    let Resolution { addresses, error } = resolver::SYSTEM.resolve(address).await;
    let attempts = addresses.into_iter().map(attempt).collect();
    match (staggered(attempts, ATTEMPT_DELAY).await, error) {
        (Ok(link), _) => Ok(link.dialed_as(address.clone())),
        (Err(DialError::NoResponse), Some(error)) => Err(DialError::Unresolved(error)),
        (Err(error), _) => Err(error),
    }
}

/// Starts the attempts in order, `delay` apart, and returns the first success or the most
/// informative error.
async fn staggered<T, A: Future<Output = Result<T, DialError>>>(
    attempts: Vec<A>,
    delay: Duration,
) -> Result<T, DialError> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut failure: Option<DialError> = None;
    loop {
        running.extend(waiting.next());
        tokio::select! { biased;
            result = running.next() => match result {
                Some(Ok(link)) => return Ok(link),
                Some(Err(error)) => {
                    failure = failure.filter(|old| rank(old) >= rank(&error)).or(Some(error));
                }
                None => return Err(failure.unwrap_or(DialError::NoResponse)),
            },
            () = tokio::time::sleep(delay), if waiting.len() > 0 => {}
        }
    }
}

/// Orders errors by how far the attempt got.
fn rank(error: &DialError) -> u8 {
    match error {
        DialError::Address(_) => 0,
        DialError::NoResponse => 1,
        DialError::Unresolved(_) => 2,
        DialError::Handshake(_) => 3,
        _ => 4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Races attempts that end after the given times, and returns the result and its time in ms.
    async fn race(attempts: Vec<(u64, Result<u8, DialError>)>) -> (Result<u8, String>, u128) {
        let started = tokio::time::Instant::now();
        let attempts = attempts.into_iter().map(|(ms, result)| async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            result
        });
        let result = staggered(attempts.collect(), ATTEMPT_DELAY).await;
        (result.map_err(|error| error.to_string()), started.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn silent_address_costs_one_delay_and_failed_address_none() {
        let silent = || (4000, Err(DialError::NoResponse));
        let refused = || (1, Err(DialError::Refused("no".into())));
        assert_eq!(race(vec![silent(), (10, Ok(2))]).await, (Ok(2), 260));
        assert_eq!(race(vec![refused(), (10, Ok(2))]).await, (Ok(2), 11));
        assert_eq!(race(vec![(300, Ok(1)), silent()]).await, (Ok(1), 300));
        assert_eq!(race(vec![refused(), silent()]).await, (Err("refused: no".into()), 4001));
    }
}
