//! The name of a record as users write and read it.

use std::fmt;

use atoll_client::{Row, row_key};
use bytes::Bytes;
use serde::Serialize;

use super::ByteName;

/// A key and, in a sorted bucket, a sort key. It is displayed as `KEY` or `KEY[SORT]`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
#[cfg_attr(feature = "arguments", derive(clap::Args))]
pub struct RowName {
    /// Key name
    pub key: ByteName,
    /// Sort key of the row in a sorted bucket, 0 to 1024 bytes
    #[cfg_attr(feature = "arguments", arg(long, allow_negative_numbers = true))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sort: Option<ByteName>,
}

impl RowName {
    /// Creates a name from raw bytes.
    pub fn new(key: &Bytes, sort: Option<&Bytes>) -> RowName {
        RowName { key: key.into(), sort: sort.map(ByteName::from) }
    }

    /// Decodes a record key. The reserved keys of a strong bucket have no sort key.
    pub fn from_record_key(record_key: &Bytes, is_sorted: bool) -> RowName {
        match is_sorted.then(|| row_key::decode(record_key)).flatten() {
            Some((key, sort)) => RowName::new(&key, Some(&sort)),
            None => RowName::new(record_key, None),
        }
    }

    /// Returns the name in the form that the client accepts.
    pub fn row(&self) -> Row {
        match &self.sort {
            Some(sort) => Row::new(self.key.as_bytes(), sort.as_bytes()),
            None => self.key.as_bytes().into(),
        }
    }

    /// Like [`RowName::row`], for questions of placement, which need no sort key.
    pub fn row_for_placement(&self, is_sorted: bool) -> Row {
        match self.sort {
            None if is_sorted => Row::new(self.key.as_bytes(), b""),
            _ => self.row(),
        }
    }

    /// Formats the name as the arguments of a command.
    pub fn arguments(&self) -> String {
        self.columns([]).join(" --sort ")
    }

    /// Returns the cells of a line of output: the key, the sort key if there is one, and `rest`.
    pub fn columns(&self, rest: impl IntoIterator<Item = String>) -> Vec<String> {
        [&self.key].into_iter().chain(&self.sort).map(ByteName::to_string).chain(rest).collect()
    }
}

impl From<ByteName> for RowName {
    fn from(key: ByteName) -> RowName {
        RowName { key, sort: None }
    }
}

impl fmt::Display for RowName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.key)?;
        self.sort.iter().try_for_each(|sort| write!(f, "[{sort}]"))
    }
}
