//! The datacenters from which a run sends its requests, and the quorums that apply in each.
//!
//! Each **site** has its own clients, which name its datacenter in their requests and choose their
//! coordinators there. On a testnet they are also located there. On a real cluster the process is
//! in one place, so the latencies of any other site include the round trip to it.

use std::sync::Arc;

use atoll_advice::{overlaps, spans_datacenters, strict};
use atoll_client::{Client, ConnectError, ConsistencyLevel, NodeId, Profile, QuorumRequest, View};
use atoll_ring::{Datacenter, Quorum, QuorumError};

use crate::{RunSettings, load::bucket::BenchBucket};

/// The sites of a run. A cluster with one datacenter has one.
#[derive(Clone, Default)]
pub(crate) struct Sites {
    pub all: Vec<Site>,
    /// The indexes of the sites that write. Not empty.
    writers: Vec<usize>,
    /// The indexes of the sites that read. Empty if each session reads where it writes.
    readers: Vec<usize>,
}

/// A datacenter and the clients in it.
#[derive(Clone)]
pub(crate) struct Site {
    pub datacenter: Datacenter,
    pub clients: Vec<Arc<Client>>,
    /// The nodes in the datacenter at the start of the run.
    pub members: Vec<NodeId>,
}

impl Sites {
    /// Connects the clients of each site.
    pub async fn connect(run: &RunSettings, profile: &Profile) -> Result<Sites, ConnectError> {
        let mut sites = Sites::default();
        if run.from.is_empty() {
            sites.all.push(Site::connect(run.connections, profile).await?);
            sites.writers.push(0);
        }
        for (position, name) in run.from.iter().chain(&run.read_from).enumerate() {
            let known = sites.all.iter().position(|site| site.datacenter == *name);
            let indexes =
                if position < run.from.len() { &mut sites.writers } else { &mut sites.readers };
            indexes.push(known.unwrap_or(sites.all.len()));
            if known.is_none() {
                let profile = Profile { datacenter: Some(*name), ..profile.clone() };
                sites.all.push(Site::connect(run.connections, &profile).await?);
            }
        }
        Ok(sites)
    }

    /// Returns a client of the first site that writes.
    pub fn first_client(&self) -> &Arc<Client> {
        &self.all[0].clients[0]
    }

    /// Returns the datacenter of each site.
    pub fn datacenters(&self) -> Vec<Datacenter> {
        self.all.iter().map(|site| site.datacenter).collect()
    }

    /// Returns the site from which a session writes.
    pub fn writer(&self, session: u32) -> usize {
        self.writers[session as usize % self.writers.len()]
    }

    /// Returns the site from which a session reads.
    pub fn reader(&self, session: u32) -> usize {
        if self.readers.is_empty() { self.writer(session) } else { self.any_reader(session) }
    }

    /// Returns a site that reads, such that consecutive numbers cover every pair of it and
    /// [`Sites::writer`].
    pub fn any_reader(&self, number: u32) -> usize {
        let readers = if self.readers.is_empty() { &self.writers } else { &self.readers };
        readers[number as usize / self.writers.len() % readers.len()]
    }

    /// Returns the writing and the reading site, unless the run has several of either.
    pub fn only_pair(&self) -> Option<(usize, usize)> {
        (self.writers.len() == 1 && self.readers.len() <= 1).then(|| (0, self.reader(0)))
    }

    /// Returns the client that a session uses in a site.
    pub fn client(&self, site: usize, session: u32) -> &Client {
        let clients = &self.all[site].clients;
        &clients[session as usize / self.writers.len() % clients.len()]
    }

    pub async fn close(&self) {
        for client in self.all.iter().flat_map(|site| &site.clients) {
            client.close().await;
        }
    }
}

impl Site {
    async fn connect(connections: u32, profile: &Profile) -> Result<Site, ConnectError> {
        // Each client has its own connection to each node.
        let mut clients = Vec::new();
        for _ in 0..connections {
            clients.push(Arc::new(Client::connect(profile).await?));
        }
        let datacenter = clients[0].datacenter();
        let view = clients[0].view();
        let members = view.members().iter().filter(|member| member.datacenter == datacenter);
        Ok(Site { datacenter, members: members.map(|member| member.id).collect(), clients })
    }
}

/// The requests of one site and their resolved quorums.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SiteQuorums {
    pub write: Quorum,
    pub read: Quorum,
    pub read_request: QuorumRequest,
    /// The read that obtains a context before a write.
    pub context_read: Quorum,
    pub context_request: QuorumRequest,
    /// The quorums if no fallback takes part.
    owners_read: Quorum,
    owners_write: Quorum,
}

impl SiteQuorums {
    /// Resolves the quorums of a run in one datacenter.
    ///
    /// # Errors
    /// The datacenter is unknown, or a level cannot be met there.
    pub fn resolve(
        run: &RunSettings,
        bucket: &BenchBucket,
        view: &View,
        datacenter: Datacenter,
    ) -> Result<SiteQuorums, QuorumError> {
        let resolve = |request: &QuorumRequest| {
            let request = QuorumRequest { datacenter: Some(datacenter), ..*request };
            Quorum::resolve(&request, view, bucket.replication)
        };
        let majority = Some(ConsistencyLevel::Quorum);
        let request = if bucket.is_strong {
            strict(&QuorumRequest { r: majority, w: majority, ..run.quorum })
        } else {
            run.quorum
        };
        let write = resolve(&request)?;
        let read_request = match run.max_staleness {
            Some(_) => strict(&run.quorum),
            None => run.quorum,
        };
        let context_request = match spans_datacenters(view, bucket.replication) {
            false => context_request_for_counts(&write, view.datacenters().len() == 1),
            true => {
                // The read must overlap the writer's own writes, and crosses the WAN only if
                // those need the WAN too.
                let sloppy = Some(write.pr() < write.r());
                let at = |r| QuorumRequest { r, sloppy, ..Default::default() };
                let local = at(Some(ConsistencyLevel::LocalQuorum));
                let owners_write = resolve(&strict(&request))?;
                let overlap =
                    |read| overlaps(&resolve(&strict(read)).unwrap_or(write), &owners_write);
                let is_local =
                    resolve(&local).is_ok() && (overlap(&local) || !overlap(&at(majority)));
                if is_local { local } else { at(majority) }
            }
        };
        Ok(SiteQuorums {
            write,
            read: if run.max_staleness.is_some() { resolve(&read_request)? } else { write },
            read_request,
            context_read: resolve(&context_request)?,
            context_request,
            owners_read: resolve(&strict(&read_request))?,
            owners_write: resolve(&strict(&request))?,
        })
    }

    /// Returns true if a strict read from this site returns every write from `writer` that only
    /// owners have acknowledged. A staleness bound covers exactly those writes.
    pub fn covers(&self, writer: &SiteQuorums) -> bool {
        overlaps(&self.owners_read, &writer.owners_write)
    }
}

/// Returns the request for a read that obtains a context within one datacenter: the run's read
/// quorum, but at least a majority. It keeps the run's strictness and `pr`, so that fallbacks are
/// used no more than in other reads.
fn context_request_for_counts(quorum: &Quorum, may_set_n: bool) -> QuorumRequest {
    let majority = quorum.replicas() / 2 + 1;
    QuorumRequest {
        n: may_set_n.then_some(quorum.n()),
        r: Some(ConsistencyLevel::Count(quorum.r().max(majority))),
        pr: Some(ConsistencyLevel::Count(quorum.pr())),
        sloppy: Some(quorum.sloppy()),
        ..QuorumRequest::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::load::fixtures::{default_bucket, view};

    fn quorums(r: &str, w: &str, datacenter: &str) -> Result<SiteQuorums, QuorumError> {
        let quorum = QuorumRequest { r: r.parse().ok(), w: w.parse().ok(), ..Default::default() };
        let max_staleness = Some(Duration::from_millis(200));
        let run = RunSettings { quorum, max_staleness, ..RunSettings::default() };
        let view = view(&["eu", "eu", "eu", "us", "us", "us"]);
        SiteQuorums::resolve(&run, &default_bucket(), &view, datacenter.parse().unwrap())
    }

    /// Checks r, pr and sloppiness for three owners.
    #[test]
    fn context_read_keeps_the_run_strictness_and_uses_a_majority() {
        let check = |label: &str, quorum: QuorumRequest, expected: (u8, u8, bool)| {
            let run = RunSettings { quorum, ..RunSettings::default() };
            let (bucket, view) = (default_bucket(), view(&["dc1"; 3]));
            let quorums = SiteQuorums::resolve(&run, &bucket, &view, Datacenter::default());
            let first = quorums.unwrap().context_read;
            assert_eq!((first.r(), first.pr(), first.sloppy()), expected, "{label}");
        };
        let default = QuorumRequest::default();
        let (one, all) = (Some(ConsistencyLevel::Count(1)), Some(ConsistencyLevel::All));
        check("default", default, (2, 0, true));
        check("r=1", QuorumRequest { r: one, ..default }, (2, 0, true));
        check(
            "r=1 strict",
            QuorumRequest { r: one, sloppy: Some(false), ..default },
            (2, 2, false),
        );
        check("r=1 pr=1", QuorumRequest { r: one, pr: one, ..default }, (2, 1, true));
        check("r=all pr=all", QuorumRequest { r: all, pr: all, ..default }, (3, 3, true));
        check("n=1", QuorumRequest { n: Some(1), ..default }, (1, 0, true));
    }

    /// A context read that crossed the WAN would stop local writers during a cut.
    #[test]
    fn context_read_is_local_unless_only_a_global_quorum_overlaps_the_writes() {
        for (w, expected) in [
            ("", "local-quorum"),
            ("local-one", "local-quorum"),
            ("1", "local-quorum"),
            ("each-quorum", "local-quorum"),
            ("quorum", "quorum"),
        ] {
            let r = quorums("each-quorum", w, "us").unwrap().context_request.r;
            assert_eq!(r.unwrap().to_string(), expected, "w={w}");
        }
    }

    #[test]
    fn bound_covers_only_the_writes_that_its_level_overlaps() {
        let covers =
            |r, w, reader| quorums(r, w, reader).unwrap().covers(&quorums(r, w, "eu").unwrap());
        assert!(covers("each-quorum", "local-quorum", "us"));
        assert!(covers("local-quorum", "local-quorum", "eu"));
        assert!(!covers("local-quorum", "local-quorum", "us"));
        assert!(!covers("each-quorum", "local-one", "eu"));
        assert!(quorums("", "", "ap").unwrap_err().to_string().contains("eu, us"));
    }
}
