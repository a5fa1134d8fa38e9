//! Charges the memory of Redis connections and commands to their client; see [`crate::quota`].

use crate::{
    quota::{FREE_BYTES, Pool, Reservation, connections::ConnectionHandle},
    redis::error::{ErrorKind, RedisError, RedisResult},
};

/// The maximum size that one connection buffers or one command loads.
pub(crate) const RESERVATION_BYTES_MAX: usize = 64 << 20;

/// Memory that is charged to the current client of a connection, and released on drop.
pub(crate) struct MemoryReservation {
    connection: ConnectionHandle,
    charged: Option<Reservation>,
}

impl MemoryReservation {
    pub(crate) fn new(connection: &ConnectionHandle) -> Self {
        MemoryReservation { connection: connection.clone(), charged: None }
    }

    /// Sets the reserved size. Shrinking never fails, unless the connection's client has changed.
    pub(crate) fn resize(&mut self, bytes: usize) -> RedisResult {
        if bytes > RESERVATION_BYTES_MAX {
            return Err(RedisError::too_large());
        }
        if bytes <= FREE_BYTES {
            self.charged = None;
            return Ok(());
        }
        let account = self.connection.account();
        let outcome = match &mut self.charged {
            Some(charged) if charged.belongs_to(&account) => charged.resize(bytes),
            other => account.reserve(Pool::RedisBytes, bytes).map(|new| *other = Some(new)),
        };
        outcome.map_err(|_| {
            ErrorKind::OutOfMemory
                .constant("the token's share of the gateway's memory is exhausted; try again")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quota::Quotas;

    #[tokio::test]
    async fn exhausted_share_rejects_only_large_reservations_of_that_token() {
        let slot = Quotas::new(1).admit([127, 0, 0, 1].into()).await;
        let connection = slot.handle();
        let reserve = |bytes| {
            let mut memory = MemoryReservation::new(&connection);
            memory.resize(bytes).ok().map(|()| memory)
        };
        connection.identify(Some("heavy"));
        assert!(reserve(RESERVATION_BYTES_MAX + 1).is_none());
        let mut held: Vec<_> = std::iter::from_fn(|| reserve(8 << 20)).collect();
        assert_eq!(held.len(), 51);
        assert!(reserve(FREE_BYTES).is_some());
        connection.identify(Some("light"));
        assert!(held[0].resize(RESERVATION_BYTES_MAX).is_ok(), "the charge moves with AUTH");
    }
}
