//! A k-way merge of sorted row sources.

use std::sync::Arc;

use crate::{
    Damage,
    key::{RowKey, StoredValue},
    table::SsTable,
};

/// Rows in order with unique keys. An error is an unresolved hole, at its position in the order.
pub(crate) type RowSource =
    Box<dyn Iterator<Item = Result<(RowKey, StoredValue), (Arc<SsTable>, Damage)>> + Send>;

/// Merges sources that are ordered newest first. For duplicate keys, the first source wins.
///
/// A hole is yielded before the first row in its range. Rows of older sources that the hole may
/// have replaced are omitted.
pub(crate) struct MergeIterator {
    sources: Vec<(Option<(RowKey, StoredValue)>, RowSource)>,
    /// The holes that the sources have reached and the output has not passed, by first key.
    holes: Vec<ReachedHole>,
}

struct ReachedHole {
    source: usize,
    table: Arc<SsTable>,
    damage: Damage,
    is_yielded: bool,
}

impl MergeIterator {
    pub fn new(sources: impl IntoIterator<Item = RowSource>) -> MergeIterator {
        let sources = sources.into_iter().map(|rows| (None, rows)).collect();
        let mut merged = MergeIterator { sources, holes: Vec::new() };
        (0..merged.sources.len()).for_each(|source| merged.advance(source));
        merged
    }

    fn advance(&mut self, source: usize) {
        let (head, rows) = &mut self.sources[source];
        *head = loop {
            match rows.next().transpose() {
                Ok(row) => break row,
                Err((table, damage)) => {
                    let at = self.holes.partition_point(|hole| hole.damage.first <= damage.first);
                    self.holes.insert(at, ReachedHole { source, table, damage, is_yielded: false });
                }
            }
        };
    }
}

impl Iterator for MergeIterator {
    type Item = Result<(RowKey, StoredValue), Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let mut least: Option<(usize, &RowKey)> = None;
            for (index, (head, _)) in self.sources.iter().enumerate() {
                if let Some((key, _)) = head
                    && least.is_none_or(|(_, least)| key < least)
                {
                    least = Some((index, key));
                }
            }
            if let Some(hole) = self.holes.iter_mut().find(|hole| !hole.is_yielded)
                && least.is_none_or(|(_, key)| *hole.damage.first <= *key.as_bytes())
            {
                hole.is_yielded = true;
                return Some(Err(hole.damage.clone()));
            }
            let newest = least?.0;
            let (key, stored) =
                self.sources[newest].0.take().expect("the selected source has a row");
            self.holes.retain(|hole| !hole.is_yielded || hole.damage.covers(key.as_bytes()));
            let is_hidden = (self.holes.iter()).any(|hole| {
                hole.is_yielded && hole.source < newest && hole.table.may_contain(&key)
            });
            for index in newest..self.sources.len() {
                let head = &self.sources[index].0;
                if index == newest || head.as_ref().is_some_and(|(other, _)| *other == key) {
                    self.advance(index);
                }
            }
            if !is_hidden {
                return Some(Ok((key, stored)));
            }
        }
    }
}
