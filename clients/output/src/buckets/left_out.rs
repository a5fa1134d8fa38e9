//! Shows the numbers of the records that a secondary index has left out.

use std::fmt;

use atoll_client::bucket::{LeftOut, Omission};
use itertools::Itertools;
use serde::{Serialize, Serializer};

/// Numbers that are not all zero. In JSON, they are an object with a count for each reason.
#[derive(Clone, Copy)]
pub struct LeftOutDocument(LeftOut);

impl LeftOutDocument {
    /// Returns `None` if nothing is known to be left out.
    pub fn new(counts: Option<LeftOut>) -> Option<LeftOutDocument> {
        counts.filter(|counts| counts.total() > 0).map(LeftOutDocument)
    }
}

impl Serialize for LeftOutDocument {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.reasons().map(|(reason, count)| (reason.as_str(), count)))
    }
}

/// Formats the numbers as in `3 records left out (2 not JSON, 1 without the field)`.
impl fmt::Display for LeftOutDocument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |(reason, count)| match reason {
            Omission::NotJson => format!("{count} not JSON"),
            Omission::TooManyValues => format!("{count} with too many array elements"),
            Omission::WrongType => format!("{count} with a value of another type"),
            Omission::Missing => format!("{count} without the field"),
        };
        let total = self.0.total();
        let reasons = self.0.reasons().map(describe).join(", ");
        let records = if total == 1 { "record" } else { "records" };
        write!(f, "{total} {records} left out ({reasons})")
    }
}
