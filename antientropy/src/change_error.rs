//! Errors from applying an operation to a value.

use crate::Kind;

/// The reason why an operation was rejected. The value is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The operation is for another kind of value.
    #[error(
        "cannot apply {operation} to a {kind}: use an operation of that kind, or a key or field of \
         another kind"
    )]
    WrongKind {
        /// The name of the operation.
        operation: &'static str,
        /// The kind of the value or field.
        kind: Kind,
    },
    /// A set would exceed its size limit.
    #[error(
        "the set would have {elements} elements, but the limit is {elements_max}: remove some, or \
         spread them over several keys"
    )]
    TooManyElements {
        /// The resulting number of elements.
        elements: usize,
        /// The limit.
        elements_max: usize,
    },
    /// A map would exceed its size limit.
    #[error(
        "the map would have {fields} fields on one level, but the limit is {fields_max}, including \
         removed counter and lww fields: remove some, or spread them over several keys"
    )]
    TooManyFields {
        /// The resulting number of fields.
        fields: usize,
        /// The limit.
        fields_max: usize,
    },
    /// Maps would be nested too deeply.
    #[error(
        "maps can be nested at most {depth_max} levels deep: store deeper data under a \
             separate key"
    )]
    TooDeep {
        /// The maximum depth.
        depth_max: usize,
    },
    /// A counter would exceed its session limit.
    #[error(
        "the counter has reached its limit of {sessions_max} sessions and increments with \
         operation IDs: increments without a session or operation ID do not count toward this limit"
    )]
    TooManySessions {
        /// The limit.
        sessions_max: usize,
    },
    /// The operation ID or session sequence number was already used for a different change of this
    /// key.
    #[error(
        "this operation ID or sequence number was already used for a different change of this key: \
         use a new one for each change, and reuse it only for retries"
    )]
    OperationIdReused,
    /// A resumed session is unknown to the counter.
    #[error(
        "the counter no longer knows this session, because it was deleted or has expired: repeat \
         the increment in a new session, or prepare it again"
    )]
    SessionEnded,
    /// A counter or a session's total would overflow 64 bits.
    #[error(
        "the counter would overflow a signed 64-bit integer: reset it or use a smaller increment"
    )]
    CounterOverflow,
    /// An element or the name of a field is too long.
    #[error("an element or field name has {bytes} bytes, but the limit is {bytes_max}")]
    NameTooLong {
        /// The length of the name.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
    /// A list of elements or fields is empty.
    #[error("the operation is empty: specify at least one element or field")]
    EmptyOperation,
    /// One update changes one field twice.
    #[error("the update changes the same field twice: combine the changes or send two updates")]
    FieldTwice,
}
