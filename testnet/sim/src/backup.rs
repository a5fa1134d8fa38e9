//! A client that takes backups under load, and the checker for their consistency.
//!
//! The client runs the protocol of `atoll cluster backup`. It is sometimes slow, sometimes dies,
//! and sometimes leaves out nodes that are running. The checker resolves the strong keys of each
//! completed backup as a restored cluster would, and compares them with the clients' history.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc, time::Duration};

use atoll_check::{
    Event, Op,
    generator::strong::number,
    history::strong::{Says, Wants, Wish},
};
use atoll_node::{
    backup::{
        cut::{Cut, Nodes},
        set::Row,
        verify::Contents,
    },
    storage::Space,
};
use atoll_paxos::{Record, Stamp, Standing};
use atoll_ring::{Epoch, NodeId, View};
use atoll_transport::rng::SeededRng;
use atoll_wire::{Backup, BackupPage, Envelope, Lane, Reply, Request, Role};
use tokio::time::{sleep, timeout};

use crate::{
    faults::Kind,
    mutations::{Where, place},
    run::Settings,
    session::CLIENTS_FROM,
    world::World,
};

/// The backup client of a run.
pub struct Client {
    address: NodeId,
    chance: RefCell<SeededRng>,
}

/// The connection of one backup.
struct Connection<'a> {
    client: &'a Client,
    world: &'a RefCell<World>,
    /// The longest time for which the client stalls before it sends a request.
    stall_ms: u64,
}

/// The strong keys of a completed backup.
pub struct Restored {
    began_us: u64,
    /// The revision and value of each key.
    keys: BTreeMap<String, (u64, Option<i64>)>,
}

impl Client {
    /// Decides whether a run has backups, and returns the client with this number if so.
    pub fn draw(seed: u64, settings: &Settings, number: u32) -> Option<Client> {
        let mut chance = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0xbac0).draw());
        let is_drawn = match settings.mutation {
            Some(mutation) => place(mutation) == Where::Backup,
            None => settings.kinds.len() < Kind::ALL.len() || chance.happens(350),
        };
        let client = Client { address: NodeId(CLIENTS_FROM + number), chance: chance.into() };
        (is_drawn && settings.kinds.contains(&Kind::Backup)).then_some(client)
    }

    /// Takes backups until the run is over, and returns those that completed.
    pub async fn run(&self, world: &RefCell<World>) -> Vec<Restored> {
        let (mut completed, mut id) = (Vec::new(), 0);
        while !world.borrow().is_over {
            id += 1;
            let (idle_ms, lifetime_ms) = {
                let chance = &mut self.chance.borrow_mut();
                let lifetime_ms = if chance.happens(30) { chance.below(300) } else { 15_000 };
                (chance.between(200, 1500), lifetime_ms)
            };
            let backup = timeout(Duration::from_millis(lifetime_ms), self.back_up(world, id)).await;
            completed.extend(backup.ok().flatten());
            sleep(Duration::from_millis(idle_ms)).await;
        }
        completed
    }

    async fn back_up(&self, world: &RefCell<World>, id: u128) -> Option<Restored> {
        // Leaving out a node is safe only if the others have not lost data unnoticed.
        let are_disks_intact = || {
            let world = world.borrow();
            world.forgetful.is_empty() && world.damaged.is_empty()
        };
        let (began_us, were_disks_intact) = (world.borrow().recorder.now_us(), are_disks_intact());
        let (without, stall_ms, max_pause_ms) = {
            let (chance, members) =
                (&mut self.chance.borrow_mut(), world.borrow().cluster.members());
            let count = if were_disks_intact { chance.of(&[0, 0, 0, 1, 1, 4]) } else { 0 };
            let without: Vec<NodeId> = (0..count).map(|_| chance.of(&members)).collect();
            (without, chance.of(&[0, 20, 150, 450]), chance.of(&[500, 500, 2000]))
        };
        let nodes = Connection { client: self, world, stall_ms };
        let cut = Cut::take(&nodes, id, &without, Duration::from_millis(max_pause_ms)).await;
        let mut cut = cut.ok()?;
        let add = async |_, mut rows: Vec<Row>, page: BackupPage| {
            let page = page.read().expect("a node sends rows").into_iter();
            rows.extend(page.map(|row| Row::decode(row).expect("a node sends valid rows")));
            Ok(rows)
        };
        let rows = cut.read(&nodes, |_| Ok(Vec::new()), add).await.ok()?;
        if !without.is_empty() && !are_disks_intact() {
            return None;
        }
        let world = &mut world.borrow_mut();
        *world.figures.faults.entry(Kind::Backup).or_default() += 1;
        world.recorder.say(format_args!("FAULT backup: {id} is complete, without {without:?}"));

        let all = || rows.iter().flat_map(|(node, rows)| rows.iter().map(|row| (*node, row)));
        let mut contents = Contents::new(&cut.view);
        all().for_each(|(_, row)| contents.first_pass(row));
        all().for_each(|(node, row)| contents.second_pass(node, row));
        for partial in contents.partial() {
            world
                .breaks(format!("the backup begun at {began_us} us fails verification: {partial}"));
        }
        Some(Restored { began_us, keys: resolve(world, &cut.view, &rows) })
    }
}

impl Nodes for Connection<'_> {
    type Error = ();

    fn view(&self) -> Arc<View> {
        self.world.borrow().cluster.head()
    }

    async fn call(&self, node: NodeId, request: Backup, limit: Duration) -> Result<BackupPage, ()> {
        let stall_ms = self.client.chance.borrow_mut().between(0, self.stall_ms);
        sleep(Duration::from_millis(stall_ms)).await;
        let envelope = Envelope {
            epoch: Epoch(0),
            left_ms: u32::try_from(limit.as_millis()).expect("timeouts are seconds"),
            operation: 0,
            bucket: self.world.borrow().cluster.bucket(""),
            trace: false,
            role: Role::Operator,
        };
        let port = self.world.borrow().cluster.network.port(self.client.address);
        let call = port.call(node, Lane::Request, envelope, Request::Backup(request));
        match timeout(limit, call).await {
            Ok(Ok((_, Reply::BackedUp(page)))) => Ok(page),
            _ => Err(()),
        }
    }
}

/// Returns the revision and value of each strong key after a restore: the newest record among the
/// key's owners, with its intent applied if the anchor has committed the transaction.
fn resolve(
    world: &World,
    view: &View,
    rows: &BTreeMap<NodeId, Vec<Row>>,
) -> BTreeMap<String, (u64, Option<i64>)> {
    let cluster = &world.cluster;
    let newest = |key: &str| {
        let (name, owners) = (cluster.row(key), view.owners(cluster.partition(key)));
        let owners = owners.first(cluster.copies(key)).all();
        let of_owners = owners.iter().filter_map(|owner| rows.get(owner)).flatten();
        let copies = of_owners.filter(|row| row.space == Space::Data && row.name == name);
        let agreed = copies.filter_map(|row| row.record.as_ref()?.state.agreed());
        agreed.max_by_key(|agreed| agreed.stamp).map_or_else(Record::default, |agreed| {
            let (stamp, value) = (Stamp::from_bytes(&agreed.stamp), agreed.value.clone());
            Record::of_parts(stamp, agreed.revision, value, &agreed.operations).expect("a record")
        })
    };
    let resolve_key = |key: &String| {
        let mut record = newest(key);
        if let Some(intent) = record.intent() {
            let anchor = newest(&format!("strong/{}", String::from_utf8_lossy(&intent.anchor)));
            if anchor.standing(intent.id, intent.since) == Standing::Committed {
                record = record.as_intended();
            }
        }
        (key.clone(), (record.revision, record.value.as_deref().map(number)))
    };
    world.strong_keys.iter().map(resolve_key).collect()
}

impl Restored {
    /// Checks the backup against the history. It must contain every revision that a client saw
    /// before the backup began. For each put that it contains, it must also contain the rest of
    /// that put's transaction and every revision that a client saw before the put began.
    pub fn check(&self, world: &mut World) {
        let (mut requests, mut seen) = (BTreeMap::<Op, &Wants>::new(), Vec::new());
        for event in world.recorder.events() {
            match event {
                Event::Wants(wants) => drop(requests.insert(wants.op, wants)),
                Event::Decided(decided) => {
                    if let Says::Done { revision, .. }
                    | Says::Found { revision, .. }
                    | Says::Met { revision } = decided.reply
                    {
                        seen.push((requests[&decided.op], decided.at_us, revision));
                    }
                }
                _ => {}
            }
        }
        // A put stores the number of its operation, so a value identifies the put.
        let put_of = |(key, (_, value)): (&String, &(u64, Option<i64>))| {
            let wants = *requests.get(&Op::try_from((*value)?).ok()?)?;
            (wants.key == *key && matches!(wants.wish, Wish::Put(_))).then_some(wants)
        };
        let puts: Vec<&Wants> = self.keys.iter().filter_map(put_of).collect();
        let violation = seen.into_iter().find_map(|(wants, at_us, revision)| {
            let (restored, _) = self.keys.get(&wants.key).filter(|(own, _)| *own < revision)?;
            let is_part = |put: &&&Wants| put.with.is_some() && put.with == wants.with;
            let reason = if at_us < self.began_us {
                "was acknowledged before the backup began".to_owned()
            } else if let Some(put) = puts.iter().find(is_part) {
                format!("is in one transaction with operation {}, which it contains", put.op)
            } else {
                let put = puts.iter().find(|put| at_us < put.at_us)?;
                format!("preceded operation {}, which it contains", put.op)
            };
            Some(format!(
                "the backup begun at {} us has revision {restored} of {}, but revision {revision} \
                 (operation {}) {reason}",
                self.began_us, wants.key, wants.op
            ))
        });
        if let Some(violation) = violation {
            world.breaks(violation);
        }
    }
}
