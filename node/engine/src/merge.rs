//! Several ordered sources as one.

use std::sync::Arc;

use crate::{
    Damage,
    key::{Key, Slot},
    table::Table,
};

/// Rows in order, each name once. An error is an unresolved hole, at its position in the order.
pub(crate) type Rows = Box<dyn Iterator<Item = Result<(Key, Slot), (Arc<Table>, Damage)>> + Send>;

/// What the sources hold together, in order. Of rows with one name the first source's counts, so the newest comes first.
///
/// A hole is yielded before the first row in its range. Rows of older sources that the hole may
/// have replaced are omitted.
pub(crate) struct Merged {
    sources: Vec<(Option<(Key, Slot)>, Rows)>,
    /// The holes that the sources have reached and the output has not passed, by first key.
    holes: Vec<ReachedHole>,
}

struct ReachedHole {
    source: usize,
    table: Arc<Table>,
    damage: Damage,
    is_yielded: bool,
}

impl Merged {
    pub fn of(sources: impl IntoIterator<Item = Rows>) -> Merged {
        let sources = sources.into_iter().map(|rows| (None, rows)).collect();
        let mut merged = Merged { sources, holes: Vec::new() };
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

impl Iterator for Merged {
    type Item = Result<(Key, Slot), Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let mut least: Option<(usize, &Key)> = None;
            for (index, (head, _)) in self.sources.iter().enumerate() {
                if let Some((key, _)) = head
                    && least.is_none_or(|(_, least)| key < least)
                {
                    least = Some((index, key));
                }
            }
            if let Some(hole) = self.holes.iter_mut().find(|hole| !hole.is_yielded)
                && least.is_none_or(|(_, key)| *hole.damage.first <= *key.name())
            {
                hole.is_yielded = true;
                return Some(Err(hole.damage.clone()));
            }
            let newest = least?.0;
            let (key, slot) = self.sources[newest].0.take().expect("it was the least");
            self.holes.retain(|hole| !hole.is_yielded || hole.damage.covers(key.name()));
            let is_hidden = (self.holes.iter())
                .any(|hole| hole.is_yielded && hole.source < newest && hole.table.may_have(&key));
            for index in newest..self.sources.len() {
                let head = &self.sources[index].0;
                if index == newest || head.as_ref().is_some_and(|(other, _)| *other == key) {
                    self.advance(index);
                }
            }
            if !is_hidden {
                return Some(Ok((key, slot)));
            }
        }
    }
}
