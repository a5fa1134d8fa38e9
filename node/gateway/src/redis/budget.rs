//! The memory budget of a door: one bound on what all connections hold together.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::redis::error::{Error, Result};

/// Most bytes of buffers, queued commands and loaded values in the whole door.
const DOOR_BYTES_MAX: usize = 512 << 20;

/// Most bytes that one connection buffers, or one command loads.
pub(crate) const HOLDER_BYTES_MAX: usize = 64 << 20;

/// What each holder may have for free, so that small commands go on while large ones exhaust the budget.
const FREE_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct Budget {
    used: AtomicUsize,
}

/// One holder's part of the budget. Dropping it gives that back.
pub(crate) struct Reservation<'a> {
    budget: &'a Budget,
    charged: usize,
}

impl Budget {
    pub(crate) fn reserve(&self) -> Reservation<'_> {
        Reservation { budget: self, charged: 0 }
    }
}

impl Reservation<'_> {
    /// Says how many bytes the holder has now. Shrinking never fails.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<()> {
        if bytes > HOLDER_BYTES_MAX {
            return Err(Error::too_much());
        }
        let charged = bytes.saturating_sub(FREE_BYTES);
        let fits =
            |used| Some(used - self.charged + charged).filter(|used| *used <= DOOR_BYTES_MAX);
        if self.budget.used.fetch_update(Relaxed, Relaxed, fits).is_err() {
            return Err(Error::new("OOM other connections use all memory of this door; try again"));
        }
        self.charged = charged;
        Ok(())
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.charged, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_budget_refuses_large_holders_until_one_leaves() {
        let budget = Budget::default();
        assert!(budget.reserve().resize(HOLDER_BYTES_MAX + 1).is_err());
        let mut holders: Vec<_> = (0..8).map(|_| budget.reserve()).collect();
        assert!(holders.iter_mut().all(|holder| holder.resize(HOLDER_BYTES_MAX).is_ok()));
        assert!(budget.reserve().resize(1 << 20).is_err());
        assert!(budget.reserve().resize(FREE_BYTES).is_ok());
        holders.pop();
        assert!(budget.reserve().resize(HOLDER_BYTES_MAX).is_ok());
    }
}
