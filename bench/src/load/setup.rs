//! Connects to the store of a run, creates its buckets, and removes what the run has written.

use std::{
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    rc::Rc,
    time::Duration,
};

use atoll_client::{Options, RequestError, bucket::DEFAULT_BUCKET};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rand::rngs::SmallRng;
use tokio::time::{Instant, sleep};

use super::{
    BenchError,
    bucket::{BenchBucket, OwnBuckets},
    mix::{Mix, MixedLoad},
    shared::{Address, LoadState, RunState, RunTarget, ValuePool},
    sites::{SiteQuorums, Sites},
    typed::ROWS_PER_KEY,
    versions::Stamps,
    worker::PRELOAD_TIMEOUT,
};
use crate::{
    CONCURRENCY_DEFAULT, RunSettings, SettingsError,
    target::{Command, Driver, KeyRemoval, Route},
};

const DELETE_ATTEMPTS: u32 = 4;
const DELETE_PAUSE: Duration = Duration::from_secs(1);

/// The store of a run, and everything that the run has created in it.
pub(crate) struct Setup {
    pub common: Rc<RunState>,
    /// `None` for a gateway or another store.
    pub sites: Option<Sites>,
    pub own: OwnBuckets,
    /// One load for each set of keys, which preloads and removes them.
    pub key_sets: Vec<(Rc<LoadState>, KeyRemoval)>,
}

/// The things that a run could not remove.
pub(crate) struct Remains {
    pub buckets: Vec<String>,
    pub has_keys: bool,
}

impl Setup {
    pub async fn connect(
        run: &RunSettings,
        route: &Route,
        rng: &mut SmallRng,
    ) -> Result<Setup, BenchError> {
        let (driver, sites): (Rc<dyn Driver>, _) = match route {
            Route::Native(profile) => {
                let sites = Sites::connect(run, profile).await?;
                (Rc::new(sites.clone()), Some(sites))
            }
            Route::Driven(_)
                if run.history.is_some()
                    || run.max_staleness.is_some()
                    || !run.from.is_empty()
                    || matches!(run.requests, crate::Requests::Transfers { .. }) =>
            {
                let reason =
                    "needs Atoll's own protocol, as do --history, --max-staleness and --from";
                return Err(SettingsError::Workload(reason).into());
            }
            Route::Driven(driver) => (driver.clone(), None),
        };
        let run_id = rand::random();
        let value_pool = ValuePool::new(rng);
        // JSON documents and the bodies of some HTTP requests enclose the values.
        let needs_text = run.file.is_some()
            || (sites.is_none() && (run.bucket.is_some() || run.shape.kind.is_some()));
        let common = RunState {
            driver,
            stats: RefCell::default(),
            started_at: Instant::now(),
            run_id,
            stamps: Stamps::new(run_id),
            value_pool: if needs_text { value_pool.into_text() } else { value_pool },
            history_writer: OnceCell::new(),
        };
        Ok(Setup {
            common: Rc::new(common),
            sites,
            own: OwnBuckets::default(),
            key_sets: Vec::new(),
        })
    }

    /// Finds or creates the buckets of a run, and returns its loads.
    pub async fn open(&mut self, run: &RunSettings) -> Result<Mix, BenchError> {
        let mut run = RunSettings { keys: run.keys.div_ceil(run.parts()), ..run.clone() };
        // Processes that write at the same time must not share keys.
        match (&self.sites, run.part) {
            (None, _) => run.key_prefix = format!("atoll-bench-{:08x}", self.common.run_id),
            (_, Some(part)) => run.key_prefix += &format!("-p{}", part.index),
            _ if run.seed != 1 && run.read_ratio < 1.0 => {
                run.key_prefix += &format!("-s{}", run.seed)
            }
            _ => {}
        }
        let main = self.open_keys(run.clone(), DEFAULT_BUCKET).await?;
        let Some(file) = &run.file else {
            let only = MixedLoad { state: main.clone(), shares: 1.0, results: None };
            return Ok(Mix { main, loads: vec![only] });
        };
        let template = main.run.bucket.clone().unwrap_or_default();
        let mut buckets = BTreeMap::new();
        let mut loads = Vec::new();
        let mut shares = 0.0;
        for operation in file.operations.iter().map(toml::Spanned::get_ref) {
            let mut settings = file.bucket_settings(&operation.bucket, &run);
            if !buckets.contains_key(&operation.bucket) {
                settings.key_prefix += &format!("-{}", self.key_sets.len());
                buckets
                    .insert(&operation.bucket, self.open_keys(settings.clone(), &template).await?);
            }
            let bucket = &buckets[&operation.bucket];
            settings.bucket = bucket.run.bucket.clone();
            settings.key_prefix = bucket.run.key_prefix.clone();
            let mut settings = operation.settings(&settings);
            let state = if operation.needs_own_keys(settings.kind()) {
                settings.key_prefix += &format!("-{}", self.key_sets.len());
                self.open_keys(RunSettings { preload: false, ..settings }, &template).await?
            } else {
                let (state, _) = self.open_load(settings, &template).await?;
                Rc::new(LoadState { writes: bucket.writes.clone(), ..state })
            };
            shares += operation.share;
            let results = Some((operation.name(&state.run.quorum), RefCell::default()));
            loads.push(MixedLoad { state, shares, results });
        }
        Ok(Mix { main, loads })
    }

    /// Opens a load that has its own keys.
    async fn open_keys(
        &mut self,
        run: RunSettings,
        template: &str,
    ) -> Result<Rc<LoadState>, BenchError> {
        let (state, removal) = self.open_load(run, template).await?;
        let state = Rc::new(state);
        self.key_sets.push((state.clone(), removal));
        Ok(state)
    }

    /// Finds the bucket of a load, or creates one with the replicas and the levels of `template`.
    async fn open_load(
        &mut self,
        mut run: RunSettings,
        template: &str,
    ) -> Result<(LoadState, KeyRemoval), BenchError> {
        let Some(sites) = self.sites.clone() else {
            let removal = self.common.driver.open(&mut run).await?;
            run.check_writers()?;
            return Ok((LoadState::new(run, None, self.common.clone()), removal));
        };
        let client = sites.first_client();
        let (bucket, mut run) = BenchBucket::prepare(&run, client, &mut self.own, template).await?;
        let view = client.view();
        let resolve = |datacenter| SiteQuorums::resolve(&run, &bucket, &view, datacenter);
        let quorums: Result<_, _> = sites.datacenters().into_iter().map(resolve).collect();
        let quorums = quorums.map_err(BenchError::Quorum)?;
        if !view.has_several_datacenters() {
            (run.from, run.read_from) = Default::default();
        } else if run.from.is_empty() {
            run.from.push(client.datacenter());
        }
        let members = view.member_ids().collect();
        let cluster = RunTarget { bucket, sites, quorums, members };
        Ok((LoadState::new(run, Some(cluster), self.common.clone()), KeyRemoval::WithBucket))
    }

    /// Removes the keys and the buckets of the run, and disconnects.
    pub async fn close(self) -> Remains {
        let mut has_keys = false;
        for (load, _) in
            self.key_sets.iter().filter(|(_, removal)| *removal == KeyRemoval::OneByOne)
        {
            has_keys |= delete_keys(load).await.is_err();
        }
        let mut buckets = self.common.driver.close().await;
        if let Some(sites) = self.sites {
            buckets.extend(self.own.remove(sites.first_client()).await);
            sites.close().await;
        }
        Remains { buckets, has_keys }
    }
}

/// Deletes every key that a load or its probes may have written.
async fn delete_keys(load: &LoadState) -> Result<(), RequestError> {
    let records = if load.run.file.is_some() { 0 } else { load.keys.borrow().allocated() };
    let keys = if load.run.has_sort_keys() { records.div_ceil(ROWS_PER_KEY) } else { records };
    let mut names = load.names();
    let mut probe_names = load.extra_names("probe");
    let probes = (0..load.probe_keys.get()).map(|key| probe_names.get(key).to_vec());
    let timeout = Some(load.run.timeout.max(PRELOAD_TIMEOUT));
    let options = Options { bucket: load.run.bucket.clone(), timeout, ..Options::default() };
    let delete = async |key: Vec<u8>| {
        let address = Address { session: 0, key: &key, row: 0 };
        // The store may still be busy with the requests of an interrupted load.
        for _ in 1..DELETE_ATTEMPTS {
            if load.call(address, Command::Delete, &options).await.is_ok() {
                return Ok(());
            }
            sleep(DELETE_PAUSE).await;
        }
        load.call(address, Command::Delete, &options).await.map(drop)
    };
    stream::iter((0..keys).map(|key| names.get(key).to_vec()).chain(probes))
        .map(Ok)
        .try_for_each_concurrent(CONCURRENCY_DEFAULT as usize, delete)
        .await
}
