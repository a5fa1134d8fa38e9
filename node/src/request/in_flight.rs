//! The calls of one request to its replicas.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use atoll_transport::BoxFuture;
use futures_util::Stream;
use smallvec::SmallVec;

/// A stream of the results of a few futures, in the order of their completion. It polls all of them
/// at each wake-up, which costs less than the allocations and wakers of a `FuturesUnordered`.
pub(crate) struct InFlight<T>(SmallVec<BoxFuture<T>, 3>);

impl<T> InFlight<T> {
    pub(crate) fn new() -> Self {
        InFlight(SmallVec::new())
    }

    pub(crate) fn push(&mut self, call: BoxFuture<T>) {
        self.0.push(call);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Cancels all calls.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

impl<T> Stream for InFlight<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        for index in 0..self.0.len() {
            if let Poll::Ready(result) = self.0[index].as_mut().poll(context) {
                drop(self.0.remove(index));
                return Poll::Ready(Some(result));
            }
        }
        if self.is_empty() { Poll::Ready(None) } else { Poll::Pending }
    }
}
