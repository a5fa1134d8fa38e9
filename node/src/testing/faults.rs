//! Fault injection for a running node that was started with `--allow-faults`.
//!
//! The node applies the fault list in `DATA/faults.toml` (see [`FaultList`]) for as long as it
//! runs. The list can change in two ways. An operator can send a new one, which is written to the
//! file and applied before the node replies. Alternatively the file can be edited, and the node
//! rereads it a few times per second. Fault schedules are evaluated against the real clock.
//!
//! Each fault has an injection point: [`crate::testing::faulty_store`] for free space, slow syncs
//! and paused steps, the socket for links ([`atoll_transport::link_faults`]), and [`SkewedClock`]
//! for the wall clock. A list that contains an unknown fault is rejected entirely, because ignoring
//! the fault would make it look as if the node had tolerated it. Certificate faults are not part of
//! the list; the testnet lets the certificate expire instead.

#![expect(clippy::disallowed_methods, reason = "faults are scheduled by the local clock")]

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_transport::{
    LinkFaults, read_simulated_wan,
    small_file::{self, SETTINGS_BYTES_MAX, if_found},
};
use atoll_wire::{
    ErrorCode, Failure, FaultList, FaultsReport, FaultsRequest, Reply, faults::LinkFault,
};
use parking_lot::Mutex;

use crate::{
    clock::{Clock, SkewedClock},
    request::failed,
    testing::faulty_store::StoreFaults,
};

/// The faults that are configured on a node, and the components that apply them.
pub struct ActiveFaults {
    file: PathBuf,
    clock: Arc<dyn Clock>,
    injectors: FaultInjectors,
    wan_delays: Mutex<Vec<LinkFault>>,
    list: Mutex<FaultList>,
}

/// The simulated WAN of a testnet, whose delays apply in addition to the fault list.
#[derive(Clone)]
pub struct WanDelays {
    /// The file that describes the WAN.
    pub file: PathBuf,
    /// The local node.
    pub node: NodeId,
}

/// The components that inject faults.
#[derive(Clone)]
pub struct FaultInjectors {
    /// Disk faults.
    pub store: Arc<StoreFaults>,
    /// Faults on outgoing links to other nodes.
    pub links: Arc<LinkFaults>,
    /// The source of permanent delays on those links.
    pub wan: Option<WanDelays>,
    /// The node's wall clock.
    pub clock: Arc<SkewedClock>,
}

impl ActiveFaults {
    /// Reads the fault file and applies it. A missing file means no faults. `clock` must be the
    /// real clock, unaffected by clock faults.
    ///
    /// # Errors
    /// The file cannot be read or is invalid.
    pub fn open(
        file: PathBuf,
        clock: Arc<dyn Clock>,
        injectors: FaultInjectors,
    ) -> Result<Arc<ActiveFaults>, String> {
        let (wan_delays, list) = Default::default();
        let active = ActiveFaults { file, clock, injectors, wan_delays, list };
        active.reload()?;
        Ok(Arc::new(active))
    }

    /// Periodically reloads the file and re-evaluates fault schedules. Runs until the future is
    /// dropped.
    pub async fn poll_file(&self) {
        let mut last_error = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let error = self.reload().err();
            if let Some(reason) = &error
                && error != last_error
            {
                tracing::error!(reason, "ignoring invalid fault list");
            }
            last_error = error;
        }
    }

    /// Returns the configured faults and the real time.
    pub fn report(&self) -> FaultsReport {
        let list = self.list.lock().clone();
        FaultsReport { list, wall_ms: self.clock.wall_ms() }
    }

    /// Persists a new fault list and applies it.
    ///
    /// # Errors
    /// The list is invalid or cannot be written. The previous faults then remain active.
    pub fn set(&self, list: FaultList) -> Result<(), Failure> {
        let bad = |reason: String| Failure::refused(ErrorCode::BadFaults, reason);
        list.check().map_err(|error| bad(error.to_string()))?;
        write(&self.file, &list).map_err(|error| {
            let detail = format!("cannot write {}: {error}", self.file.display());
            Failure::refused(ErrorCode::Internal, detail)
        })?;
        if list == FaultList::default() {
            tracing::warn!("all injected faults cleared by an operator")
        } else {
            tracing::warn!(links = list.links.len(), "faults injected by an operator")
        }
        self.apply(list);
        Ok(())
    }

    /// Reads the file and applies it. If it is invalid, the previous faults remain active.
    fn reload(&self) -> Result<(), String> {
        if let Some(WanDelays { file, node }) = &self.injectors.wan {
            let wan = read_simulated_wan(file).map_err(|error| error.to_string())?;
            *self.wan_delays.lock() = wan.delays_from(*node);
        }
        let list = match small_file::read_text(&self.file, SETTINGS_BYTES_MAX) {
            Ok(text) => FaultList::parse(&text).map_err(|error| error.to_string())?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => FaultList::default(),
            Err(error) => return Err(error.to_string()),
        };
        self.apply(list);
        Ok(())
    }

    /// Passes the currently active faults to each injector.
    fn apply(&self, list: FaultList) {
        let current = list.active_at(self.clock.wall_ms());
        let FaultInjectors { store, links, clock, .. } = &self.injectors;
        store.set_free_bytes(current.free_bytes);
        store.set_sync_delay(Duration::from_millis(current.slow_ms.unwrap_or(0).into()));
        store.hold(current.hold);
        clock.set_ahead(current.clock_ahead_ms.unwrap_or(0));
        // Link faults evaluate their own schedules.
        links.set_faults(list.seed, &[&list.links[..], &self.wan_delays.lock()[..]].concat());
        *self.list.lock() = list;
    }
}

/// Replaces the file atomically, so that a reader sees either the old list or the new one. An empty
/// list removes the file.
fn write(file: &Path, list: &FaultList) -> io::Result<()> {
    if *list == FaultList::default() {
        return if_found(fs::remove_file(file)).map(drop);
    }
    let temp_file = file.with_extension("toml.new");
    fs::write(&temp_file, list.to_toml())?;
    fs::rename(&temp_file, file)
}

/// Handles an operator's request to read or replace the fault list.
pub(crate) fn handle_request(
    id: NodeId,
    active: Option<&ActiveFaults>,
    request: &FaultsRequest,
) -> Reply {
    let Some(active) = active else {
        let detail = format!("{id} was started without --allow-faults");
        return failed(Failure::refused(ErrorCode::FaultsNotAllowed, detail));
    };
    if let Some(list) = &request.list
        && let Err(failure) = active.set((**list).clone())
    {
        return failed(failure);
    }
    Reply::Faults(Box::new(active.report()))
}

/// The interval at which the file is reloaded and schedules are evaluated. It is shorter than the
/// interval of the disk space check, which most of these faults affect. Link faults evaluate their
/// own schedules.
const RELOAD_INTERVAL: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use atoll_ring::NodeId;
    use atoll_wire::faults::{ClockFault, FaultWindow, MoveStep};

    use super::*;
    use crate::{
        clock::{SimulatedClock, SystemClock},
        storage::{DiskCapacity, Store as _, memory::MemoryStore},
        testing::faulty_store::FaultyStore,
    };

    /// Active faults on a simulated clock.
    struct FaultFixture {
        dir: tempfile::TempDir,
        clock: Arc<SimulatedClock>,
        skewed: Arc<SkewedClock>,
        store: FaultyStore,
        faults: Arc<StoreFaults>,
        active: Arc<ActiveFaults>,
    }

    impl FaultFixture {
        fn new() -> FaultFixture {
            let dir = tempfile::tempdir().expect("a directory");
            let memory = MemoryStore::new();
            memory.set_capacity(Some(DiskCapacity { free_bytes: 100, total_bytes: 1000 }));
            let faults = StoreFaults::new();
            let store = FaultyStore::new(Arc::new(memory), faults.clone());
            let clock = Arc::new(SimulatedClock::starting_at(1000));
            let file = dir.path().join("faults.toml");
            let injectors = new_injectors(faults.clone());
            let skewed = injectors.clock.clone();
            let active = ActiveFaults::open(file, clock.clone(), injectors);
            let active = active.expect("a missing file is valid");
            FaultFixture { dir, clock, skewed, store, faults, active }
        }

        fn file(&self) -> PathBuf {
            self.dir.path().join("faults.toml")
        }

        /// Writes the fault file directly and returns true if it was applied.
        fn write_and_reload(&self, text: &str) -> bool {
            fs::write(self.file(), text).expect("writable");
            self.active.reload().is_ok()
        }

        fn free_bytes(&self) -> u64 {
            self.store.capacity().expect("disk space is known").free_bytes
        }

        fn paused_steps(&self) -> [bool; 4] {
            MoveStep::ALL.map(|step| self.faults.holds(step))
        }
    }

    fn new_injectors(store: Arc<StoreFaults>) -> FaultInjectors {
        let links = Arc::new(LinkFaults::new(NodeId(1)));
        FaultInjectors { store, links, wan: None, clock: Arc::default() }
    }

    fn list(text: &str) -> FaultList {
        FaultList::parse(text).expect("a valid fault list")
    }

    /// An unknown step name is reported as an error and changes nothing.
    #[tokio::test(start_paused = true)]
    async fn steps_are_paused_while_listed_in_the_file() {
        let fixture = FaultFixture::new();
        assert!(fixture.write_and_reload("hold = [\"copy\", \"done\"]"));
        assert_eq!(fixture.paused_steps(), [true, false, true, false]);
        assert!(!fixture.write_and_reload("hold = [\"copy\", \"dine\"]"));
        assert_eq!(fixture.paused_steps(), [true, false, true, false]);
        assert!(fixture.write_and_reload("hold = [\"page\", \"clean\"]"));
        assert_eq!(fixture.paused_steps(), [false, true, false, true]);
        assert!(fixture.write_and_reload(""));
        assert_eq!(fixture.paused_steps(), [false; 4]);
    }

    /// An invalid file is reported as an error and changes nothing.
    #[tokio::test(start_paused = true)]
    async fn free_space_is_overridden_while_set_in_the_file() {
        let fixture = FaultFixture::new();
        for (text, free_bytes, is_applied) in [
            ("free_bytes = 7", 7, true),
            ("free_bytes = -7", 7, false),
            ("fre_bytes = 8", 7, false),
            ("", 100, true),
            ("free_bytes = 0", 0, true),
        ] {
            assert_eq!(fixture.write_and_reload(text), is_applied, "{text}");
            assert_eq!(fixture.free_bytes(), free_bytes, "{text}");
        }
        fs::remove_file(fixture.file()).expect("the file exists");
        fixture.active.reload().expect("a missing file is valid");
        assert_eq!(fixture.free_bytes(), 100);
        assert_eq!(fixture.store.capacity().expect("disk space is known").total_bytes, 1000);
    }

    /// A new list is active when `set` returns and is loaded again after a restart. An empty list
    /// removes the file.
    #[tokio::test(start_paused = true)]
    async fn set_applies_and_persists_the_fault_list() {
        let fixture = FaultFixture::new();
        let configured = list("free_bytes = 7");
        fixture.active.set(configured.clone()).expect("a valid fault list");
        assert_eq!(fixture.free_bytes(), 7);
        assert_eq!(fixture.active.report(), FaultsReport { list: configured, wall_ms: 1000 });
        let injectors = new_injectors(StoreFaults::new());
        let reopened = ActiveFaults::open(fixture.file(), fixture.clock.clone(), injectors);
        let reopened = reopened.expect("the persisted list is valid");
        assert_eq!(reopened.report(), fixture.active.report());
        fixture.active.set(FaultList::default()).expect("a valid fault list");
        assert_eq!(fixture.free_bytes(), 100);
        assert_eq!(fs::read_dir(fixture.dir.path()).expect("the directory exists").count(), 0);
    }

    /// Fault schedules still use the real clock.
    #[tokio::test(start_paused = true)]
    async fn clock_is_skewed_while_the_fault_is_listed() {
        let fixture = FaultFixture::new();
        let is_skewed = || {
            let (skewed_ms, real_ms) = (fixture.skewed.wall_ms(), SystemClock.wall_ms());
            // Less than an hour, in case the system clock is adjusted meanwhile.
            skewed_ms.abs_diff(real_ms) > 3_000_000
        };
        assert!(!is_skewed());
        for ahead in ["3600000", "-3600000"] {
            fixture
                .active
                .set(list(&format!("[clock]\nahead_ms = {ahead}")))
                .expect("a valid fault list");
            assert!(is_skewed(), "{ahead}");
            assert_eq!(fixture.active.report().wall_ms, 1000);
        }
        fixture.active.set(FaultList::default()).expect("a valid fault list");
        assert!(!is_skewed());
    }

    #[tokio::test(start_paused = true)]
    async fn scheduled_fault_starts_and_ends_without_a_request() {
        let fixture = FaultFixture::new();
        let when = Some(FaultWindow { from_ms: 2000, until_ms: Some(3000), every_ms: None });
        let configured = FaultList { free_bytes_when: when, ..list("free_bytes = 7") };
        fixture.active.set(configured).expect("a valid fault list");
        let poller = tokio::spawn({
            let active = fixture.active.clone();
            async move { active.poll_file().await }
        });
        let mut samples = Vec::new();
        for _ in 0..5 {
            samples.push(fixture.free_bytes());
            tokio::time::sleep(Duration::from_millis(600)).await;
        }
        poller.abort();
        assert_eq!(samples, [100, 100, 7, 7, 100]);
    }

    /// Applies both to a request and to the file.
    #[tokio::test(start_paused = true)]
    async fn invalid_fault_list_is_rejected_and_changes_nothing() {
        let fixture = FaultFixture::new();
        fixture.active.set(list("free_bytes = 7")).expect("a valid fault list");
        let invalid = FaultList {
            clock: Some(ClockFault { ahead_ms: 0, when: None }),
            ..FaultList::default()
        };
        let failure = fixture.active.set(invalid).expect_err("refused");
        assert_eq!(failure.code, ErrorCode::BadFaults);
        assert!(failure.detail.contains("must be nonzero"), "{}", failure.detail);
        assert!(!fixture.write_and_reload("[certificate]\nexpired = true"));
        assert_eq!(fixture.active.report().list, list("free_bytes = 7"));
        assert_eq!(fixture.free_bytes(), 7);
    }
}
