//! Connection attempts to all addresses of a name, as in Happy Eyeballs (RFC 8305).
//!
//! The next attempt starts when the previous one fails or after [`ATTEMPT_DELAY`], and the first
//! link that opens is used. An address that drops all packets therefore costs only that delay.

use std::{net::SocketAddr, time::Duration};

use atoll_ring::Address;
use futures_util::{StreamExt as _, stream::FuturesUnordered};

use crate::{
    DialError, Link,
    resolver::{self, Resolution},
};

/// The head start of each address over the next (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Resolves an address and returns the first link that `attempt` opens to one of the results.
pub(crate) async fn resolve_and_dial<A: Future<Output = Result<Link, DialError>>>(
    address: &Address,
    attempt: impl Fn(SocketAddr) -> A,
) -> Result<Link, DialError> {
    let Resolution { addresses, error } = resolver::SYSTEM.resolve(address).await;
    match (staggered(addresses.into_iter().map(attempt), ATTEMPT_DELAY).await, error) {
        (Ok(link), _) => Ok(link.dialed_as(address.clone())),
        (Err(DialError::NoResponse), Some(error)) => Err(DialError::Unresolved(error)),
        (Err(error), _) => Err(error),
    }
}

/// Starts the attempts in order, `delay` apart, and returns the first success or the most
/// informative error.
pub(crate) async fn staggered<T, A: Future<Output = Result<T, DialError>>>(
    attempts: impl Iterator<Item = A>,
    delay: Duration,
) -> Result<T, DialError> {
    let mut waiting = attempts.collect::<Vec<_>>().into_iter();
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
        let result = staggered(attempts, ATTEMPT_DELAY).await;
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
