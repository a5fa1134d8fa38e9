//! Resolves consistency levels for a cluster with several datacenters.

use super::{ConsistencyLevel, Quorum, QuorumError, QuorumRequest};
use crate::{DatacenterId, DatacenterSet, QuorumScope, QuorumSize, Replication, Threshold, View};

impl Quorum {
    /// Applies the defaults and validates the settings for a bucket in this view.
    ///
    /// r and w default to `local-quorum` if the bucket is stored in several datacenters and the
    /// request's datacenter is one of them, and to `quorum` otherwise. While that datacenter is
    /// being added or removed, r defaults to `each-quorum`, so that its clients still see the
    /// writes that they made at `local-quorum`. A number given for pr, pw or dw counts among the
    /// owners to which r or w refers.
    ///
    /// # Errors
    /// The datacenter is unknown, a local level has no replicas, or the counts are unsatisfiable.
    pub fn resolve(
        request: &QuorumRequest,
        view: &View,
        replication: Replication,
    ) -> Result<Quorum, QuorumError> {
        let known = |name| {
            view.datacenter_id(name).ok_or_else(|| QuorumError::UnknownDatacenter {
                name,
                choices: view.datacenter_names(view.populated_datacenters()),
            })
        };
        let local = request.datacenter.map(known).transpose()?;
        if view.datacenters().len() == 1 {
            return Quorum::new(request, replication.n);
        }
        Resolver { view, replication, local }.resolve(request)
    }
}

struct Resolver<'a> {
    view: &'a View,
    replication: Replication,
    /// The datacenter that the request names.
    local: Option<DatacenterId>,
}

impl Resolver<'_> {
    /// Returns the datacenters that store the bucket or soon will.
    fn datacenters(&self) -> DatacenterSet {
        self.view.populated_datacenters().intersection(self.replication.datacenters)
    }

    /// Resolves a request. Named levels are not reduced to counts, even for a bucket in one
    /// datacenter, because the number of owners changes while replicas are added or removed.
    fn resolve(mut self, request: &QuorumRequest) -> Result<Quorum, QuorumError> {
        use ConsistencyLevel::{EachQuorum, LocalQuorum};
        let is_spread = self.datacenters().len() > 1;
        if !is_spread {
            self.local = self.local.or(self.datacenters().iter().next());
        }
        if let Some(n) = request.n {
            if is_spread {
                let datacenters = self.view.datacenter_names(self.datacenters());
                return Err(QuorumError::NWithDatacenters { n, datacenters });
            }
            for level in [request.r, request.w, request.pr, request.pw, request.dw] {
                level.map(|level| self.threshold(level)).transpose()?;
            }
            return Quorum::new(request, self.view.replica_count(self.replication).max(1));
        }
        let (default_r, default_w) = match self.local.filter(|_| is_spread) {
            Some(id) if self.choices().contains(id) => (LocalQuorum, LocalQuorum),
            Some(id) if self.datacenters().contains(id) => (EachQuorum, ConsistencyLevel::Quorum),
            Some(_) | None => (ConsistencyLevel::Quorum, ConsistencyLevel::Quorum),
        };
        let default = |parts: [Option<ConsistencyLevel>; 2], usual| {
            let is_wide = |level: &_| matches!(level, ConsistencyLevel::Quorum | EachQuorum);
            parts.into_iter().flatten().find(is_wide).unwrap_or(usual)
        };
        let r = self.threshold(request.r.unwrap_or(default([request.pr, None], default_r)))?;
        let w =
            self.threshold(request.w.unwrap_or(default([request.pw, request.dw], default_w)))?;
        let part = |level: Option<ConsistencyLevel>, whole: Threshold, unset: Threshold| match (
            level,
            whole.scope,
        ) {
            (None, _) => Ok(unset),
            (Some(ConsistencyLevel::Count(count @ 1..)), scope @ QuorumScope::Local(_)) => {
                Ok(Threshold { scope, ..Threshold::count(count) })
            }
            (Some(level), _) => self.threshold(level),
        };
        Quorum {
            n: self.replication.n,
            replicas: self.view.replica_count(self.replication),
            local_replicas: self.local.map_or(0, |id| self.owners_in(id)),
            r,
            w,
            pr: part(request.pr, r, Threshold::ZERO)?,
            pw: part(request.pw, w, Threshold::ZERO)?,
            dw: part(request.dw, w, w)?,
            sloppy: request.sloppy.unwrap_or(true),
        }
        .validated()
    }

    fn threshold(&self, level: ConsistencyLevel) -> Result<Threshold, QuorumError> {
        let (scope, size) = match level {
            ConsistencyLevel::Count(count) => return Ok(Threshold::count(count)),
            ConsistencyLevel::Quorum => (QuorumScope::Global, QuorumSize::Majority),
            ConsistencyLevel::All => (QuorumScope::Global, QuorumSize::All),
            ConsistencyLevel::LocalOne => {
                (QuorumScope::Local(self.local_datacenter(level)?), QuorumSize::Count(1))
            }
            ConsistencyLevel::LocalQuorum => {
                (QuorumScope::Local(self.local_datacenter(level)?), QuorumSize::Majority)
            }
            ConsistencyLevel::EachQuorum => (QuorumScope::Each, QuorumSize::Majority),
        };
        let total = match scope {
            QuorumScope::Global => size.of(self.view.replica_count(self.replication)),
            QuorumScope::Local(id) => size.of(self.owners_in(id)),
            QuorumScope::Each => {
                let counts = self.datacenters().iter().map(|id| self.owners_in(id));
                counts.filter(|owners| *owners > 0).map(|owners| size.of(owners)).sum()
            }
        };
        Ok(Threshold { scope, size, total })
    }

    /// Returns the number of the bucket's owners in a datacenter once all moves have completed.
    fn owners_in(&self, id: DatacenterId) -> u8 {
        let datacenters = self.replication.datacenters.intersection(DatacenterSet::only(id));
        self.view.replica_count(Replication { datacenters, ..self.replication })
    }

    /// Returns the datacenters in which local levels are available for the bucket.
    fn choices(&self) -> DatacenterSet {
        self.view.serving_datacenters().intersection(self.replication.datacenters)
    }

    /// Returns the datacenter to which a local level refers.
    fn local_datacenter(&self, level: ConsistencyLevel) -> Result<DatacenterId, QuorumError> {
        if let Some(id) = self.local.filter(|id| self.choices().contains(*id)) {
            return Ok(id);
        }
        let choices = self.view.datacenter_names(self.choices());
        let Some((id, name)) = self.local.and_then(|id| Some((id, self.view.datacenter_name(id)?)))
        else {
            return Err(QuorumError::NoDatacenter { level, choices });
        };
        Err(match self.datacenters().contains(id) {
            true => QuorumError::DatacenterNotServing { level, name, choices },
            false => QuorumError::NoLocalReplica { level, name, choices },
        })
    }
}
