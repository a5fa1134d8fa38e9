//! Workers that append to a log, read it and trim it, and the check that they all see one sequence.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use atoll_check::{Op, ValueCodec};
use atoll_client::{ErrorCode, Log, LogPage, WriteEffect};
use tokio::time::timeout;

use crate::{Worker, keys::LOG_KEY, written_value};

/// The name of an event for [`crate::Environment::count`].
pub(crate) const LOG_APPEND: &str = "log appends";

/// The time for which a reader waits for a new entry.
const WAIT: Duration = Duration::from_secs(2);

/// Everything that the workers have learned about the log.
#[derive(Default)]
pub(crate) struct LogModel {
    /// The value at each offset that an append or a read has returned.
    entries: BTreeMap<u64, Op>,
    /// The offsets that a reader has passed without an entry.
    skipped: Vec<Range<u64>>,
    /// The values whose append was reported as not applied.
    rejected: BTreeSet<Op>,
}

impl LogModel {
    fn observe_entry(&mut self, offset: u64, value: Op) -> Result<(), String> {
        if let Some((at, other)) =
            self.entries.iter().find(|(at, other)| (**at == offset) != (**other == value))
        {
            return Err(format!("has {value} at offset {offset} and {other} at offset {at}"));
        }
        if self.skipped.iter().any(|skipped| skipped.contains(&offset)) {
            return Err(format!("has {value} at offset {offset}, which a reader has skipped"));
        }
        if self.rejected.contains(&value) {
            return Err(format!("has {value}, whose append was reported as `not applied`"));
        }
        self.entries.insert(offset, value);
        Ok(())
    }

    /// Checks a page that was read from the position `after`.
    fn observe_page(&mut self, mut after: u64, page: &LogPage) -> Result<(), String> {
        let entries = page.entries.iter().map(|entry| (entry.number, Some(&entry.value)));
        for (offset, value) in entries.chain([(page.after + 1, None)]) {
            if offset <= after || self.entries.range(after + 1..offset).next().is_some() {
                return Err(format!("was read from offset {after} directly to offset {offset}"));
            }
            self.skipped.extend((after + 1 < offset).then_some(after + 1..offset));
            value.map_or(Ok(()), |value| self.observe_entry(offset, ValueCodec::decode(value)))?;
            after = offset;
        }
        Ok(())
    }
}

pub(crate) async fn run(mut worker: Worker<'_>, uses_operation_ids: bool) {
    let key = worker.workload.key(LOG_KEY);
    let mut position = 0;
    while worker.pause().await {
        let options = key.options(worker.rng.choose(&[400, 1000, 2000]));
        let log = worker.client.log(&key.key, &worker.with_coordinator(&options));
        let checked = match worker.rng.below(20) {
            0 => {
                worker.count("logs trimmed", &log.trim(position).await);
                Ok(())
            }
            1..=9 => read(&mut worker, &log, &mut position).await,
            _ => append(&mut worker, &log, uses_operation_ids).await,
        };
        if let Err(violation) = checked {
            return worker.environment.report_violation(format!("the log {violation}"));
        }
    }
}

async fn append(worker: &mut Worker<'_>, log: &Log<'_>, may_repeat: bool) -> Result<(), String> {
    let op = worker.history().next_op();
    let model = &worker.workload.log;
    if may_repeat && worker.rng.happens(400) {
        for _ in 0..worker.rng.between(1, 3) {
            let offset = log.append_once(written_value(op, 0), op.into()).await;
            worker.count("log appends with an operation ID", &offset);
            offset.map_or(Ok(()), |offset| model.borrow_mut().observe_entry(offset, op))?;
        }
        return Ok(());
    }
    let offset = log.append(written_value(op, 0)).await;
    worker.count(LOG_APPEND, &offset);
    let mut model = model.borrow_mut();
    match offset {
        Ok(offset) => model.observe_entry(offset, op),
        Err(error) if error.effect() == WriteEffect::NotApplied => {
            model.rejected.insert(op);
            // A reader may already have returned the value.
            let seen = model.entries.iter().find(|(_, value)| **value == op).map(|(at, _)| *at);
            seen.map_or(Ok(()), |offset| model.observe_entry(offset, op))
        }
        Err(_) => Ok(()),
    }
}

async fn read(worker: &mut Worker<'_>, log: &Log<'_>, position: &mut u64) -> Result<(), String> {
    let limit = worker.rng.choose(&[1, 3, 100]);
    let model = &worker.workload.log;
    // A read must reach every offset that was returned before it began. A wait may lag.
    let (known, page) = if worker.rng.happens(300) {
        let Ok(page) = timeout(WAIT, log.wait(*position, limit)).await else { return Ok(()) };
        (0, page)
    } else {
        let known = model.borrow().entries.keys().next_back().copied().unwrap_or(0);
        (known, log.read(*position, limit).await)
    };
    worker.count("log reads", &page);
    match page {
        Ok(page) if page.last < known => {
            return Err(format!("ends at {} after offset {known} was returned", page.last));
        }
        Ok(page) => {
            model.borrow_mut().observe_page(std::mem::replace(position, page.after), &page)?
        }
        Err(error) => match error.code() {
            Some(ErrorCode::PositionLost) => return Err(format!("has lost a position: {error}")),
            Some(ErrorCode::PositionTrimmed) => {
                *position = log.resume_point(*position).await.unwrap_or(*position);
            }
            _ => {}
        },
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_client::LogEntry;

    use super::*;

    fn page(entries: &[(u64, Op)], after: u64) -> LogPage {
        let entry =
            |(number, op): &(u64, Op)| LogEntry { number: *number, value: written_value(*op, 0) };
        LogPage { entries: entries.iter().map(entry).collect(), after, last: after }
    }

    #[test]
    fn diverging_duplicated_skipped_and_rejected_entries_are_detected() {
        let mut model = LogModel { rejected: BTreeSet::from([99]), ..LogModel::default() };
        model.observe_page(0, &page(&[(1, 10), (3, 30)], 4)).unwrap();
        model.observe_entry(3, 30).unwrap();
        for (offset, value) in [(3, 31), (5, 30), (2, 20), (4, 40), (5, 99)] {
            assert!(model.observe_entry(offset, value).is_err(), "{value} at {offset}");
        }
        assert!(model.observe_page(0, &page(&[(3, 30)], 3)).is_err());
        assert!(model.observe_page(1, &page(&[], 3)).is_err());
    }
}
