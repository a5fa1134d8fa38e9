//! Size limits for CRDT values.
//!
//! A change that grows a value beyond a limit is rejected. A value that exceeds a limit after a
//! merge remains readable and accepts changes that do not grow it. Decoders do not enforce these
//! limits, so stored data remains readable if a limit is lowered.

/// The maximum number of elements in a set. A set is read, compared and repaired as a unit; Riak's
/// sets became slow beyond 500 KB.
pub const ELEMENTS_MAX: usize = 1000;

/// The maximum number of fields on one level of a map. This includes removed counter and LWW
/// fields, whose metadata is retained.
pub const FIELDS_MAX: usize = 1000;

/// The maximum nesting depth of maps, where a top-level map has depth 1. It prevents stack
/// overflows in the recursive decoders.
pub const DEPTH_MAX: usize = 8;

/// The maximum number of sessions of a counter, including reset ones. The same limit applies
/// separately to coordinator chains. Each takes about 50 bytes until the key is collected, because
/// folding it into a sum would count a late retry twice.
pub const SESSIONS_MAX: usize = 10_000;

/// The session count above which a counter's remaining sessions are rationed among users (see
/// [`CrdtState::reserved_sessions_needed`](crate::CrdtState::reserved_sessions_needed)).
pub const SESSIONS_FREE: usize = SESSIONS_MAX / 2;

/// The time after its last increment for which a deleted or expired counter remembers a session or
/// an operation ID. A session that may be older continues with
/// [`Increment::Resumed`](crate::Increment::Resumed).
pub const RETRY_WINDOW_MS: u64 = 10 * 60 * 1000;

/// The time after which a counter may forget an operation ID: the retry window, plus a minute for
/// request timeouts and clock differences.
pub const OPERATION_RETENTION_MS: u64 = RETRY_WINDOW_MS + 60_000;

/// The maximum length of a set element or field name, the same as for a key.
pub const NAME_BYTES_MAX: usize = 1024;
