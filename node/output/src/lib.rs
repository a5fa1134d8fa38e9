//! What Atoll answers in JSON, and how names and choices are written as text.
//!
//! `atoll -o json` and the HTTP door answer the same documents, so each of them is made here, once. A document has a `schema` field
//! (`atoll.get/v1`); a field may be added to it, and none goes away or changes its meaning.
//!
//! | module | documents |
//! |---|---|
//! | [`key`] | `atoll.get/v1`, `put`, `del` and so on, `watch`, `tx`, and a page of keys |
//! | [`reading`], [`receipt`] | what stands in them: the value by its kind, and who answered |
//! | [`explain`], [`status`], [`ring`], [`moves`], [`buckets`] | those about the cluster |
//!
//! [`name`] and [`choices`] read what is typed, in an argument or in a URL. [`pretty`] and [`compact`] write a document so that no reader
//! rounds its numbers.

pub mod buckets;
pub mod choices;
pub mod ending;
mod exact;
pub mod explain;
pub mod key;
pub mod moves;
pub mod name;
mod object;
pub mod reading;
pub mod receipt;
pub mod ring;
pub mod status;

pub use exact::{compact, pretty};
pub use object::unless_empty;

/// Whether a terminal obeys a character instead of showing it. Those that turn the direction of writing can make a text look
/// like another one.
pub fn steers(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
