//! The client's source of randomness.

use std::sync::Arc;

use atoll_transport::rng::SeededRng;
use parking_lot::Mutex;
use rand::{
    TryRng,
    distr::{Distribution, StandardUniform},
    rand_core::utils,
};

/// The generator of all IDs, jitter and choices of a client. By default it is the generator of the
/// calling thread, which needs no lock. A seeded one makes the client reproducible.
#[derive(Clone, Default)]
pub(crate) struct Random(Option<Arc<Mutex<SeededRng>>>);

impl Random {
    pub(crate) fn seeded(rng: SeededRng) -> Random {
        Random(Some(Arc::new(Mutex::new(rng))))
    }

    /// Returns a uniformly distributed value, as [`rand::random`] does.
    pub(crate) fn value<T>(&self) -> T
    where
        StandardUniform: Distribution<T>,
    {
        StandardUniform.sample(&mut &*self)
    }
}

impl TryRng for &Random {
    type Error = !;

    fn try_next_u32(&mut self) -> Result<u32, !> {
        Ok(self.try_next_u64()? as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, !> {
        Ok(self.0.as_ref().map_or_else(rand::random, |seeded| seeded.lock().next_u64()))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), !> {
        utils::fill_bytes_via_next_word(bytes, || self.try_next_u64())
    }
}
