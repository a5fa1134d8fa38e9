//! Measures the CPU time that all nodes spend on one operation with rows, beside a plain get and
//! put, and the throughput and lag of a change feed.
//!
//! ```text
//!   atoll testnet up --nodes 3; eval "$(atoll testnet env)"
//!   cargo run --release -p atoll-bench --example rows -- 1000000
//! ```
//!
//! The first argument is the number of elements of the large set. Further arguments select lines of
//! the output, such as `Page` or `feed`, which is useful under a profiler. The operations take
//! turns in five rounds, with 32 in flight and values of 1 KiB, and the output shows the median of
//! each.

#![allow(clippy::disallowed_macros, reason = "only the commands must survive a closed stream")]

use std::{cell::Cell, env, error::Error, fmt, time::Duration};

use atoll_client::{
    Client, Filter, Kind, Operation, Options, Profile, Range, RequestError, Row, RowChange,
    bucket::{BucketSpec, Layout},
};
use bytes::Bytes;
use futures_util::future::try_join_all;
use rand::random_range;
use tokio::time::Instant;

const ROUNDS: usize = 5;
const ROUND_TIME: Duration = Duration::from_secs(1);
const IN_FLIGHT: u32 = 32;
const KEYS: u32 = 64;
const ROWS: u32 = 100;
const DRAINED_ROWS: u32 = 1000 * KEYS;
const COUNTED_SET: Sets = Sets { count: 1, elements: 1000 };
const LAG_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Work {
    Get,
    Put,
    SortedPut,
    SortedPutWithFeed,
    Page,
    ReversePage,
    StrongPage,
    CountOf1000Rows,
    BatchOf100Rows,
    SetAdd(Sets),
    SetContains(Sets),
}

/// Sets of equal size, among whose elements an operation picks one at random.
#[derive(Clone, Copy, PartialEq)]
struct Sets {
    count: u32,
    elements: u32,
}

impl Sets {
    fn key(self, set: u32) -> String {
        format!("{self:?}/{set}")
    }
}

impl fmt::Debug for Sets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.count, self.elements)
    }
}

struct Fixture {
    client: Client,
    value: Bytes,
}

fn options(bucket: &str) -> Options {
    Options {
        bucket: Some(format!("bench-rows-{bucket}")),
        timeout: Some(TIMEOUT),
        ..Options::default()
    }
}

fn name(number: u32) -> String {
    format!("{number:010}")
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let elements: u32 = env::args().nth(1).ok_or("usage: rows ELEMENTS [NAME...]")?.parse()?;
    let names: Vec<String> = env::args().skip(2).collect();
    let is_selected = |name: &str| names.is_empty() || names.iter().any(|given| given == name);
    let client = Client::connect(&Profile::load(env::var("ATOLL_CLUSTER")?.as_ref())?).await?;
    let fixture = Fixture { client, value: rand::random_iter::<u8>().take(1024).collect() };
    use Work::*;
    let mut all = vec![
        Get,
        Put,
        SortedPut,
        SortedPutWithFeed,
        Page,
        ReversePage,
        StrongPage,
        CountOf1000Rows,
        BatchOf100Rows,
    ];
    // The last two have the same number of elements in total, so caches help them equally.
    let sets = [(1, 100), (elements.div_ceil(100), 100), (1, elements)]
        .map(|(count, elements)| Sets { count, elements });
    all.extend([SetAdd, SetContains].into_iter().flat_map(|work| sets.map(work)));
    let known: Vec<_> = all.iter().map(|work| format!("{work:?}")).chain(["feed".into()]).collect();
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("unknown operation {name}; use {}", known.join(", ")).into());
    }
    all.retain(|work| is_selected(&format!("{work:?}")));
    fixture.load_buckets().await?;
    for sets in sets.into_iter().chain([COUNTED_SET]) {
        fixture.load_sets(sets).await?;
    }
    let mut samples = vec![Vec::new(); all.len()];
    for round in 1..=ROUNDS {
        eprintln!("round {round} of {ROUNDS}");
        for (work, samples) in all.iter().zip(&mut samples) {
            samples.push(fixture.measure(*work).await?);
        }
    }
    samples.iter_mut().for_each(|samples| samples.sort_by(f64::total_cmp));
    let medians: Vec<f64> = samples.iter().map(|samples| samples[ROUNDS / 2]).collect();
    for (work, micros) in all.iter().zip(&medians) {
        print!("{:26} {micros:8.1} µs", format!("{work:?}"));
        for (unit, name) in [(Get, "gets"), (Put, "puts")] {
            if let Some(index) = all.iter().position(|work| *work == unit) {
                print!(" {:7.2} {name}", micros / medians[index]);
            }
        }
        println!();
    }
    if is_selected("feed") {
        fixture.measure_drain().await?;
        fixture.measure_lag().await?;
    }
    Ok(())
}

fn median(mut samples: Vec<Duration>) -> Duration {
    samples.sort_unstable();
    samples[samples.len() / 2]
}

impl Fixture {
    async fn load_buckets(&self) -> Result<(), RequestError> {
        for (bucket, kind, layout) in [
            ("plain", Kind::Lww, Layout::default()),
            ("sorted", Kind::Lww, Layout::sorted()),
            ("feed", Kind::Lww, Layout { feed: true, ..Layout::sorted() }),
            ("strong", Kind::Strong, Layout::sorted()),
            ("set", Kind::Flag, Layout::sorted()),
        ] {
            let (name, (n, datacenters, properties)) =
                (format!("bench-rows-{bucket}"), Default::default());
            let spec = BucketSpec { name, kind, n, datacenters, layout, properties };
            self.client.create_bucket(spec, &Options::default()).await?;
            for key in (0..KEYS).filter(|_| kind != Kind::Flag) {
                try_join_all((0..ROWS).map(|row| self.put(bucket, key, row))).await?;
            }
        }
        Ok(())
    }

    async fn load_sets(&self, sets: Sets) -> Result<(), RequestError> {
        let (Sets { count, elements }, options) = (sets, options("set"));
        let last = Range::prefix(name(elements - 1));
        if !self.client.range(sets.key(count - 1), &last, &options).await?.rows.is_empty() {
            return Ok(()); // An earlier run has loaded the sets.
        }
        eprintln!("loading {count} set(s) of {elements} elements");
        for set in 0..count {
            for first in (0..elements).step_by(1000) {
                let add = |element| RowChange::new(name(element), Operation::Enable);
                let changes: Vec<_> = (first..elements.min(first + 1000)).map(add).collect();
                self.client.batch(sets.key(set), &changes, &options).await?;
            }
        }
        Ok(())
    }

    async fn put(&self, bucket: &str, key: u32, row: u32) -> Result<(), RequestError> {
        let row = match bucket {
            "plain" => Row::from(&name(key * ROWS + row)),
            _ => Row::new(name(key), name(row)),
        };
        self.client.put(row, self.value.clone(), None, &options(bucket)).await.map(drop)
    }

    async fn perform(&self, work: Work) -> Result<(), RequestError> {
        let (client, key, row) = (&self.client, random_range(0..KEYS), random_range(0..ROWS));
        let page = async |bucket, range: Range| {
            let page = client.range(name(key), &range, &options(bucket)).await?;
            assert_eq!(page.rows.len(), ROWS as usize, "every key fills a page");
            Ok(())
        };
        let element = |sets: Sets| {
            Row::new(sets.key(random_range(0..sets.count)), name(random_range(0..sets.elements)))
        };
        match work {
            Work::Get => client.get(&name(key * ROWS + row), &options("plain")).await.map(drop),
            Work::Put => self.put("plain", key, row).await,
            Work::SortedPut => self.put("sorted", key, row).await,
            Work::SortedPutWithFeed => self.put("feed", key, row).await,
            Work::Page => page("sorted", Range::all()).await,
            Work::ReversePage => page("sorted", Range::all().reverse()).await,
            Work::StrongPage => page("strong", Range::all()).await,
            Work::CountOf1000Rows => {
                client.count(COUNTED_SET.key(0), &Range::all(), &options("set")).await.map(drop)
            }
            Work::BatchOf100Rows => {
                let changes: Vec<_> =
                    (0..ROWS).map(|row| RowChange::put(name(row), "a small value")).collect();
                client.batch(name(KEYS + key), &changes, &options("sorted")).await.map(drop)
            }
            Work::SetAdd(sets) => client
                .change(element(sets), &Operation::Enable, None, &options("set"))
                .await
                .map(drop),
            Work::SetContains(sets) => client.read(element(sets), &options("set")).await.map(drop),
        }
    }

    /// Returns the CPU time of all nodes per operation, in microseconds.
    async fn measure(&self, work: Work) -> Result<f64, RequestError> {
        let (before, count) = (self.cpu_micros().await?, Cell::new(0_u32));
        let until = Instant::now() + ROUND_TIME;
        let worker = async || {
            while Instant::now() < until {
                self.perform(work).await?;
                count.set(count.get() + 1);
            }
            Ok::<_, RequestError>(())
        };
        try_join_all((0..IN_FLIGHT).map(|_| worker())).await?;
        Ok((self.cpu_micros().await? - before) as f64 / f64::from(count.get()))
    }

    /// Returns a cursor at the end of the feed.
    async fn feed_end(&self) -> Result<Bytes, RequestError> {
        let filter = Filter::all().skip_existing(true);
        Ok(self.client.changes(&filter, None, &options("feed")).await?.cursor)
    }

    /// Writes distinct rows as fast as possible, and then reads them from the feed. Duplicates are
    /// counted twice: as the nodes send them, and as a follower returns them.
    async fn measure_drain(&self) -> Result<(), RequestError> {
        let start = self.feed_end().await?;
        let (mut cursor, started_at) = (start.clone(), Instant::now());
        let writer = async |key| {
            for row in 0..DRAINED_ROWS / KEYS {
                self.put("feed", key, row).await?;
            }
            Ok::<_, RequestError>(())
        };
        try_join_all((0..KEYS).map(writer)).await?;
        let rate = |since: Instant| f64::from(DRAINED_ROWS) / since.elapsed().as_secs_f64();
        let (put_rate, started_at) = (rate(started_at), Instant::now());
        let (filter, mut delivered) = (Filter::all().limit(1000), 0);
        loop {
            let page = self.client.changes(&filter, Some(&cursor), &options("feed")).await?;
            (cursor, delivered) = (page.cursor, delivered + page.changes.len());
            if page.caught_up {
                break;
            }
        }
        let drain_rate = rate(started_at);
        let (mut follower, mut returned) =
            (self.client.follow(&filter, Some(start), &options("feed")), 0);
        loop {
            let page = follower.next().await?;
            returned += page.changes.len();
            if page.caught_up {
                break;
            }
        }
        let [sent, returned] =
            [delivered, returned].map(|rows| 100.0 * (rows as f64 / f64::from(DRAINED_ROWS) - 1.0));
        println!("feed: {put_rate:.0} puts/s, {drain_rate:.0} changes/s");
        println!("feed: {sent:.2}% duplicates from the nodes, {returned:.2}% from a follower");
        Ok(())
    }

    /// Measures the time from the start of a put to its delivery to a waiting follower.
    async fn measure_lag(&self) -> Result<(), RequestError> {
        let cursor = self.feed_end().await?;
        let mut follower = self.client.follow(&Filter::all(), Some(cursor), &options("feed"));
        let (mut puts, mut lags) = (Vec::new(), Vec::new());
        for row in 0..ROWS {
            let put = async {
                tokio::time::sleep(LAG_INTERVAL).await;
                let started_at = Instant::now();
                self.put("feed", KEYS, row).await?;
                puts.push(started_at.elapsed());
                Ok::<_, RequestError>(started_at)
            };
            let delivery = async {
                while follower.next().await?.changes.is_empty() {}
                Ok(Instant::now())
            };
            let (started_at, delivered_at) = tokio::try_join!(put, delivery)?;
            lags.push(delivered_at - started_at);
        }
        println!("feed: median lag {:.2?}, median put {:.2?}", median(lags), median(puts));
        Ok(())
    }

    async fn cpu_micros(&self) -> Result<u64, RequestError> {
        let view = self.client.view();
        let statuses = view.members().iter().map(|member| self.client.status(member.id, TIMEOUT));
        Ok(try_join_all(statuses).await?.iter().map(|status| status.cpu_micros).sum())
    }
}
