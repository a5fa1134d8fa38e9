//! Range reads and batches, for registers and strong keys that are rows of one key.
//!
//! A page promises, for each row that it covers, what a get could have returned. The history
//! therefore records it as one get per covered row, absent rows included, and a batch as one write
//! per row, so that all checkers apply to them unchanged.

use atoll_check::{RegisterOperation, RegisterReply};
use atoll_client::{
    Interval, Kind, Options, QuorumRequest, Range, RangePage, ReadReply, ReadValue, RequestError,
    RowChange, RowValue,
};
use atoll_ring::Quorum;
use atoll_transport::rng::SeededRng;
use atoll_wire::range::{Intervals, page_boundary};
use bytes::Bytes;

use crate::{Worker, count, keys::Key, record, registers::RegisterRequest};

/// A range read in progress.
pub(crate) struct Scan {
    pub range: Range,
    /// The sort keys that the next page may cover.
    remaining: Intervals,
    limit: usize,
}

impl Scan {
    /// Selects a random range over these rows, and one of `limits` as the size of its pages.
    pub fn draw(rng: &mut SeededRng, rows: &[&Key], limits: &[usize]) -> Scan {
        let mut bounds = [(); 3].map(|()| Bytes::from(rng.choose(rows).sort_key.clone()));
        bounds.sort();
        let up_to = |to: &Bytes| Interval { from: bounds[0].clone(), to: Some(to.clone()) };
        let list = match rng.below(4) {
            0 => vec![up_to(&bounds[2])],
            1 => vec![up_to(&bounds[1]), Interval::single(&bounds[2])],
            _ => vec![Interval::default()],
        };
        let limit = rng.choose(limits);
        let reverse = rng.happens(500);
        let range = Range::intervals(list.clone()).limit(limit);
        let range = if reverse { range.reverse() } else { range };
        Scan { range, remaining: Intervals { list, reverse }, limit }
    }

    /// Returns true if the next page may cover a row, or if the last one has not covered it.
    pub fn is_ahead(&self, row: &Key) -> bool {
        self.remaining.contains(row.sort_key.as_bytes())
    }

    /// Reads the next page and checks its order, bounds and size.
    pub async fn next_page(
        &mut self,
        worker: &mut Worker<'_>,
        key: &Key,
        options: &Options,
    ) -> Result<RangePage, RequestError> {
        let options = worker.with_coordinator(options);
        let page = worker.client.range(&key.key, &self.range, &options).await;
        worker.count("pages of rows", &page);
        let page = page?;
        let end = page.next.as_ref().map(page_boundary);
        let covered = self.remaining.before(end.as_ref());
        let sort_keys: Vec<&Bytes> = page.rows.iter().map(|row| &row.sort_key).collect();
        if !sort_keys.is_sorted_by(|a, b| if covered.reverse { a > b } else { a < b })
            || !sort_keys.iter().all(|sort_key| covered.contains(sort_key))
            || sort_keys.len() > self.limit
            || sort_keys.len() as u64 != page.count
            || (end.is_some() && covered.list.is_empty())
        {
            let violation = format!("invalid page {sort_keys:?} for {covered:?}");
            worker.environment.report_violation(violation);
        }
        match end {
            Some(end) => self.remaining = self.remaining.after(&end),
            None => self.remaining.list.clear(),
        }
        self.range = self.range.clone().page(page.next.clone());
        Ok(page)
    }
}

/// Returns the state of a row in a page that covers it, or `None` if it is absent.
pub(crate) fn find_row<'p>(page: &'p RangePage, row: &Key) -> Option<&'p RowValue> {
    page.rows.iter().find(|found| found.sort_key == row.sort_key)
}

/// Sends a range read or a batch in place of a request for one register.
pub(crate) async fn send_for_rows<'a>(worker: &mut Worker<'a>, planned: &RegisterRequest<'a>) {
    let Some(quorum) = worker.resolve(&planned.options.quorum, planned.key) else { return };
    let rows = worker.workload.keys_where(|key| key.bucket.name == planned.key.bucket.name);
    match planned.operation {
        RegisterOperation::Get => scan(worker, planned, &quorum, &rows).await,
        _ => batch(worker, planned, &quorum, &rows).await,
    }
}

async fn scan<'a>(
    worker: &mut Worker<'a>,
    planned: &RegisterRequest<'a>,
    quorum: &Quorum,
    rows: &[&'a Key],
) {
    let mut scan = Scan::draw(&mut worker.rng, rows, &[1, 2, 3, 4, 100]);
    loop {
        let gets = rows
            .iter()
            .filter(|key| scan.is_ahead(key))
            .map(|key| RegisterRequest { key, ..planned.clone() });
        let gets: Vec<_> = gets.map(|get| (get.begin(worker, quorum), get)).collect();
        let page = scan.next_page(worker, planned.key, &planned.options).await.ok();
        for (op, get) in gets {
            let Some(page) = page.as_ref().filter(|_| !scan.is_ahead(get.key)) else {
                worker.history().end(op, RegisterReply::NoResponse);
                continue;
            };
            let row = find_row(page, get.key).cloned();
            let (value, context) = row.map_or((None, None), |row| (row.value, row.context));
            let value = value.unwrap_or(ReadValue::Register(Vec::new()));
            let read =
                ReadReply { value, context, expires_ms: None, receipt: page.receipt.clone() };
            get.end_read(worker, op, &read.into_values());
        }
        if page.is_none_or(|page| page.next.is_none()) || worker.rng.happens(250) {
            return;
        }
    }
}

/// Sends the planned write together with writes of up to three other rows.
async fn batch<'a>(
    worker: &mut Worker<'a>,
    planned: &RegisterRequest<'a>,
    quorum: &Quorum,
    rows: &[&'a Key],
) {
    let mut writes = vec![planned.clone()];
    for _ in 0..worker.rng.below(4) {
        let key = worker.rng.choose(rows);
        let context = key.issued.borrow().last().cloned();
        let operation = if context.is_some() && worker.rng.happens(600) {
            RegisterOperation::Delete
        } else {
            RegisterOperation::Put
        };
        if writes.iter().all(|write| write.key.id != key.id) {
            writes.push(RegisterRequest { key, operation, context, ..planned.clone() });
        }
    }
    let writes: Vec<_> = writes.iter().map(|write| (write.begin(worker, quorum), write)).collect();
    let changes = Vec::from_iter(writes.iter().map(|(op, write)| RowChange {
        sort_key: write.key.sort_key.clone().into(),
        operation: write.change(*op, 0),
        context: write.context.as_ref().map(|issued| issued.token.clone()),
    }));
    let options = worker.with_coordinator(&planned.options);
    let reply = worker.client.batch(&planned.key.key, &changes, &options).await;
    worker.count("batches of rows", &reply);
    for (op, write) in writes {
        write.key.acknowledged.take(); // The reply does not show which puts were superseded.
        match &reply {
            Ok(stored) => {
                worker
                    .history()
                    .end(op, record::stored(&stored.dot, None, &stored.receipt, quorum));
                write.on_stored(worker, op, quorum, &stored.dot, &stored.receipt);
            }
            Err(error) => worker.history().end(op, record::register_failure(error)),
        }
    }
}

pub(crate) async fn check_value_indexes(worker: &Worker<'_>) {
    let is_indexed =
        |key: &Key| key.bucket.kind == Kind::Register && key.bucket.layout.index.is_some();
    let Some(key) = worker.workload.keys_where(is_indexed).pop() else { return };
    for owner in key.owners(&worker.environment.view()) {
        let quorum = QuorumRequest { r: count(1), w: count(1), ..Default::default() };
        let options = Options { quorum, via: Some(owner), ..key.options(60_000) };
        let mut expected = Vec::new();
        for row in read_all(worker, key, Range::all(), &options).await {
            let values = row.value.iter().flat_map(|value| key.bucket.layout.indexed_values(value));
            expected.extend(values.map(|value| (value, row.sort_key.clone())));
        }
        expected.sort();
        let indexed = read_all(worker, key, Range::all().by_value(), &options).await;
        if !indexed.iter().map(|row| &row.sort_key).eq(expected.iter().map(|(_, row)| row)) {
            let violation = format!("the value index of {owner} differs from its rows");
            worker.environment.report_violation(violation);
        }
    }
}

async fn read_all(
    worker: &Worker<'_>,
    key: &Key,
    range: Range,
    options: &Options,
) -> Vec<RowValue> {
    let mut all = Vec::new();
    let mut next = Some(range.limit(50));
    while let Some(range) = next.take() {
        match worker.client.range(&key.key, &range, options).await {
            Ok(page) => {
                all.extend(page.rows);
                next = page.next.map(|token| range.page(Some(token)));
            }
            Err(error) => {
                worker.environment.report_violation(format!("the final scan failed: {error}"))
            }
        }
    }
    all
}
