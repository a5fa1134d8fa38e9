//! A switch for the fast paths, so that the simulator can run a history with and without them and
//! compare the results.
//!
//! | fast path | instead of |
//! |---|---|
//! | a read that need not wait is handled inline | spawning a task |
//! | a read that needs only the local owner is answered directly | tracking a quorum |
//! | a change uses the cached causal part | reading the record |
//! | a read sends its digest to the other owners | fetching their values |
//! | messages between nodes are batched | one message per key |
//!
//! The switch exists only with the `mutations` feature. Production nodes always use the fast paths.

#[cfg(feature = "mutations")]
thread_local! {
    static ARE_ON: std::cell::Cell<bool> = const { std::cell::Cell::new(true) };
}

/// Enables or disables the fast paths for the nodes on this thread.
#[cfg(feature = "mutations")]
pub fn set(are_on: bool) {
    ARE_ON.set(are_on);
}

#[cfg(feature = "mutations")]
pub(crate) fn are_on() -> bool {
    ARE_ON.get()
}

#[cfg(not(feature = "mutations"))]
pub(crate) const fn are_on() -> bool {
    true
}
