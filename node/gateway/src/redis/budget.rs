//! The memory budget that all connections of a gateway share.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::redis::error::{RedisError, RedisResult};

/// The maximum total size of buffers, queued commands and loaded values in the gateway.
const GATEWAY_BYTES_MAX: usize = 512 << 20;

/// The maximum size that one connection buffers or one command loads.
pub(crate) const RESERVATION_BYTES_MAX: usize = 64 << 20;

/// The allowance that is not charged to the budget, so that small commands still run when large
/// ones have exhausted it.
const FREE_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct MemoryBudget {
    used: AtomicUsize,
}

/// A share of the budget, which is released on drop.
pub(crate) struct MemoryReservation<'a> {
    budget: &'a MemoryBudget,
    charged: usize,
}

impl MemoryBudget {
    pub(crate) fn reserve(&self) -> MemoryReservation<'_> {
        MemoryReservation { budget: self, charged: 0 }
    }
}

impl MemoryReservation<'_> {
    /// Sets the reserved size. Shrinking never fails.
    pub(crate) fn resize(&mut self, bytes: usize) -> RedisResult<()> {
        if bytes > RESERVATION_BYTES_MAX {
            return Err(RedisError::too_large());
        }
        let charged = bytes.saturating_sub(FREE_BYTES);
        let fits =
            |used| Some(used - self.charged + charged).filter(|used| *used <= GATEWAY_BYTES_MAX);
        if self.budget.used.fetch_update(Relaxed, Relaxed, fits).is_err() {
            return Err(RedisError::new("OOM the gateway's memory budget is exhausted; try again"));
        }
        self.charged = charged;
        Ok(())
    }
}

impl Drop for MemoryReservation<'_> {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.charged, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exhausted_budget_rejects_large_reservations_until_one_is_released() {
        let budget = MemoryBudget::default();
        assert!(budget.reserve().resize(RESERVATION_BYTES_MAX + 1).is_err());
        let mut reservations: Vec<_> = (0..8).map(|_| budget.reserve()).collect();
        assert!(
            reservations
                .iter_mut()
                .all(|reservation| reservation.resize(RESERVATION_BYTES_MAX).is_ok())
        );
        assert!(budget.reserve().resize(1 << 20).is_err());
        assert!(budget.reserve().resize(FREE_BYTES).is_ok());
        reservations.pop();
        assert!(budget.reserve().resize(RESERVATION_BYTES_MAX).is_ok());
    }
}
