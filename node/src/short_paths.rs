//! A switch for the short paths, so that the simulator can run a history with and without them and compare the answers.
//!
//! | short path | instead of |
//! |---|---|
//! | a read that need not wait is answered in place | a task of its own |
//! | a change takes the causal part from memory | reading the record |
//! | a read asks other owners whether they hold the same | fetching their values |
//! | keys share messages between nodes | a message each |
//!
//! The switch exists with the feature `mutations` only. A real node always takes them.

#[cfg(feature = "mutations")]
thread_local! {
    static ARE_ON: std::cell::Cell<bool> = const { std::cell::Cell::new(true) };
}

/// Switches them for the nodes of this thread.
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
