//! A client that takes backups under load, and the checker for their consistency.
//!
//! The client runs the protocol of `atoll cluster backup`. It is sometimes slow, sometimes dies,
//! and sometimes leaves out nodes that are running. The checker resolves the strong keys of each
//! completed backup as a restored cluster would, and compares them with the clients' history. Every
//! backup is incremental, whatever has happened to the disks since the earlier ones.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc, time::Duration};

use atoll_check::{
    HistoryEvent, Op,
    history::strong::{StrongInvocation, StrongOperation, StrongResult},
};
use atoll_node::storage::{
    Keyspace, Store as _, engine::EngineStore, rows, strong_state::StrongState,
};
use atoll_node_backup::{
    cut::{BackupTransport, ConsistentCut},
    file::{BackupPiece, open_store},
    set::BackupSetError,
    transfer::{BackupSink, CopiedSnapshot},
    verify::{BackupContents, RecordSelection},
};
use atoll_paxos::TransactionStatus;
use atoll_ring::{NodeId, View};
use atoll_transport::rng::SeededRng;
use atoll_wire::{
    BackupPage, BackupRequest, BackupStep, Channel, KeyAddress, Reply, Request, Role,
};
use atoll_workload::{Environment as _, decode_number};
use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::{
    clients::{client_address, envelope},
    cluster::decode_state,
    faults::SimFaultKind,
    mutations::{SearchScope, search_scope},
    profile::SimProfile,
    run::{SimSettings, stream},
    transfers::{self, ACCOUNTS},
    world::{SharedWorld, SimWorld},
};

/// The revision and value of each strong key in a backup.
type BackedUpValues = BTreeMap<String, (u64, Option<i64>)>;

/// The backup client of a run.
pub struct BackupClient {
    address: NodeId,
    rng: RefCell<SeededRng>,
    /// The pieces of all earlier backups, complete or not.
    pieces: RefCell<BTreeMap<NodeId, BTreeMap<BackupPiece, Bytes>>>,
}

/// The connection of one backup.
struct SimBackupConnection<'a> {
    client: &'a BackupClient,
    world: &'a SharedWorld,
    /// The longest time for which the client stalls before it sends a request.
    stall_ms: u64,
}

/// The strong keys of a completed backup.
pub struct RestoredBackup {
    started_us: u64,
    /// The revision and value of each key.
    keys: BackedUpValues,
}

impl BackupClient {
    /// Decides whether a run has backups, and returns the client with this number if so.
    pub fn draw(seed: u64, settings: &SimSettings, number: u32) -> Option<BackupClient> {
        let mut rng = stream(seed, 0xbac0);
        let is_drawn = match settings.mutation {
            Some(mutation) => search_scope(mutation) == SearchScope::Backup,
            None if settings.profile == SimProfile::Transactions => rng.happens(700),
            None => settings.kinds.len() < SimFaultKind::all().len() || rng.happens(350),
        };
        let address = client_address(number);
        let client = BackupClient { address, rng: rng.into(), pieces: RefCell::default() };
        (is_drawn && settings.kinds.contains(&SimFaultKind::Backup)).then_some(client)
    }

    /// Takes backups until the run is over, and returns those that completed.
    pub async fn run(&self, world: &SharedWorld) -> Vec<RestoredBackup> {
        let mut completed = Vec::new();
        let mut id = 0;
        while !world.is_finished() {
            id += 1;
            let (idle_ms, lifetime_ms) = {
                let rng = &mut self.rng.borrow_mut();
                let lifetime_ms = if rng.happens(30) { rng.below(300) } else { 15_000 };
                (rng.between(200, 1500), lifetime_ms)
            };
            let backup = timeout(Duration::from_millis(lifetime_ms), self.back_up(world, id)).await;
            completed.extend(backup.ok().flatten());
            sleep(Duration::from_millis(idle_ms)).await;
        }
        completed
    }

    async fn back_up(&self, world: &SharedWorld, id: u128) -> Option<RestoredBackup> {
        // Leaving out a node is safe only if the others have not lost data unnoticed.
        let are_disks_intact = || {
            let world = world.borrow();
            world.recovering.is_empty() && world.damaged.is_empty()
        };
        let started_us = world.borrow().recorder.now_us();
        let were_disks_intact = are_disks_intact();
        let (excluded, stall_ms, max_pause_ms) = {
            let rng = &mut self.rng.borrow_mut();
            let members = world.cluster().members();
            let count = if were_disks_intact { rng.choose(&[0, 0, 0, 1, 1, 4]) } else { 0 };
            let excluded: Vec<NodeId> = (0..count).map(|_| rng.choose(&members)).collect();
            (excluded, rng.choose(&[0, 20, 150, 450]), rng.choose(&[500, 500, 2000]))
        };
        let connection = SimBackupConnection { client: self, world, stall_ms };
        let mut cut =
            ConsistentCut::take(&connection, id, &excluded, Duration::from_millis(max_pause_ms))
                .await
                .ok()?;
        let snapshots = cut.copy(&connection, self, None, |_, _| ()).await.ok()?;
        if !excluded.is_empty() && !are_disks_intact() {
            return None;
        }
        let world = &mut world.borrow_mut();
        *world.stats.faults.entry(SimFaultKind::Backup).or_default() += 1;
        world.recorder.log(format_args!("FAULT backup: {id} is complete, without {excluded:?}"));

        let checked = self.resolve_and_verify(world, &cut.view, snapshots);
        let report = |problem| {
            world.report_violation(format!(
                "the backup begun at {started_us} us fails verification: {problem}"
            ));
        };
        Some(RestoredBackup { started_us, keys: checked.map_err(report).ok()? })
    }

    /// Opens the stores of a completed backup and verifies them. Returns its strong keys.
    fn resolve_and_verify(
        &self,
        world: &SimWorld,
        view: &View,
        snapshots: BTreeMap<NodeId, CopiedSnapshot>,
    ) -> Result<BackedUpValues, Box<dyn std::error::Error>> {
        let mut contents = BackupContents::new(view);
        let mut stores = BTreeMap::new();
        for (node, snapshot) in snapshots {
            let pieces = self.pieces.borrow()[&node].clone();
            let store = open_store(snapshot.files, move |piece, buffer, offset| {
                buffer.copy_from_slice(&pieces[piece][offset as usize..][..buffer.len()]);
                Ok(())
            })?;
            contents.first_pass(&store, RecordSelection::All, || ())?;
            stores.insert(node, store);
        }
        stores.iter().try_for_each(|(node, store)| contents.second_pass(*node, store))?;
        match contents.partial().pop() {
            Some(partial) => Err(partial.into()),
            None => Ok(resolve(world, view, &stores)),
        }
    }
}

impl BackupSink for BackupClient {
    fn candidates(&self, node: NodeId) -> Vec<BackupPiece> {
        self.pieces.borrow().get(&node).into_iter().flat_map(BTreeMap::keys).cloned().collect()
    }

    async fn reuse(&self, _: NodeId, _: &BackupPiece) -> Result<bool, BackupSetError> {
        Ok(true)
    }

    async fn store(
        &self,
        node: NodeId,
        piece: &BackupPiece,
        bytes: Vec<u8>,
    ) -> Result<(), BackupSetError> {
        self.pieces.borrow_mut().entry(node).or_default().insert(piece.clone(), bytes.into());
        Ok(())
    }
}

impl BackupTransport for SimBackupConnection<'_> {
    type Error = ();

    fn view(&self) -> Arc<View> {
        self.world.view()
    }

    async fn call(
        &self,
        node: NodeId,
        request: BackupRequest,
        limit: Duration,
    ) -> Result<BackupPage, ()> {
        let stall_ms = self.client.rng.borrow_mut().between(0, self.stall_ms);
        if !matches!(request.step, BackupStep::Check { .. } | BackupStep::Read(_)) {
            sleep(Duration::from_millis(stall_ms)).await;
        }
        let envelope = envelope(Role::Operator, self.world.cluster().bucket(""), limit);
        let port = self.world.cluster().network.port(self.client.address);
        let call = port.call(node, Channel::Request, envelope, Request::Backup(request));
        match timeout(limit, call).await {
            Ok(Ok((_, Reply::BackedUp(page)))) => Ok(page),
            _ => Err(()),
        }
    }
}

/// Returns the revision and value of each strong key after a restore: the newest record among the
/// key's owners, with its intent applied if the anchor has committed the transaction.
fn resolve(
    world: &SimWorld,
    view: &View,
    stores: &BTreeMap<NodeId, EngineStore>,
) -> BackedUpValues {
    let cluster = &world.cluster;
    let newest = |KeyAddress { bucket, key }| {
        let partition = view.partition(bucket.token(&key));
        let name = rows::data(partition, bucket, &key);
        let owners = view.bucket_owners(partition, cluster.on_ring_of_row(&name)).all();
        let read = |store: &EngineStore| {
            let value = store.read(Keyspace::Data, &name).expect("the store was verified")?;
            decode_state(&name, &value)
        };
        let copies = owners.iter().filter_map(|owner| read(stores.get(owner)?));
        let newest = copies.max_by_key(|state| state.paxos_record().map(|it| it.stamp));
        newest.map_or_default(|state| StrongState(state).record().expect("a record"))
    };
    let resolve_key = |key: &String| {
        let (bucket, record_key) = cluster.locate(key);
        let mut record = newest(KeyAddress { bucket, key: record_key });
        if let Some(intent) = record.intent() {
            let anchor = newest(KeyAddress::decode(&intent.anchor).expect("an address"));
            if anchor.transaction_status(intent.id, intent.since) == TransactionStatus::Committed {
                record = record.with_intent_applied();
            }
        }
        (key.clone(), (record.revision, record.value.as_deref().map(decode_number)))
    };
    let accounts = world.unrecorded_keys.iter().filter(|key| ACCOUNTS.contains(&key.as_str()));
    world.strong_keys.iter().chain(accounts).map(resolve_key).collect()
}

impl RestoredBackup {
    /// Checks the backup against the history. It must contain every revision that a client saw
    /// before the backup began. For each put that it contains, it must also contain the rest of
    /// that put's transaction and every revision that a client saw before the put began.
    pub fn check(&self, world: &mut SimWorld) {
        let balances = ACCOUNTS.map(|account| self.keys.get(account).and_then(|(_, value)| *value));
        transfers::check_total(
            world,
            &format!("the backup begun at {} us", self.started_us),
            balances,
        );
        let (mut requests, mut observed) = (BTreeMap::<Op, &StrongInvocation>::new(), Vec::new());
        for event in world.recorder.events() {
            match event {
                HistoryEvent::StrongBegin(invocation) => {
                    requests.insert(invocation.op, invocation);
                }
                HistoryEvent::StrongEnd(completion) => {
                    if let StrongResult::Done { revision, .. }
                    | StrongResult::Found { revision, .. }
                    | StrongResult::Met { revision } = completion.reply
                    {
                        observed.push((requests[&completion.op], completion.at_us, revision));
                    }
                }
                _ => {}
            }
        }
        // A put stores the number of its operation, so a value identifies the put.
        let put_of = |(key, (_, value)): (&String, &(u64, Option<i64>))| {
            let invocation = *requests.get(&Op::try_from((*value)?).ok()?)?;
            (invocation.key == *key && matches!(invocation.operation, StrongOperation::Put(_)))
                .then_some(invocation)
        };
        let puts: Vec<&StrongInvocation> = self.keys.iter().filter_map(put_of).collect();
        let violation = observed.into_iter().find_map(|(invocation, at_us, revision)| {
            let (restored, _) =
                self.keys.get(&invocation.key).filter(|(own, _)| *own < revision)?;
            let is_deleted = requests.values().any(|other| {
                other.key == invocation.key && matches!(other.operation, StrongOperation::Delete(_))
            });
            if *restored == 0 && is_deleted {
                return None; // The key may have been collected.
            }
            let sibling = puts
                .iter()
                .find(|put| put.transaction.is_some() && put.transaction == invocation.transaction);
            let reason = if at_us < self.started_us {
                "was acknowledged before the backup began".to_owned()
            } else if let Some(put) = sibling {
                format!("is in one transaction with operation {}, which it contains", put.op)
            } else {
                let put = puts.iter().find(|put| at_us < put.at_us)?;
                format!("preceded operation {}, which it contains", put.op)
            };
            Some(format!(
                "the backup begun at {} us has revision {restored} of {}, but revision {revision} \
                 (operation {}) {reason}",
                self.started_us, invocation.key, invocation.op
            ))
        });
        if let Some(violation) = violation {
            world.report_violation(violation);
        }
    }
}
