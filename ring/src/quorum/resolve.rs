//! Resolves consistency levels for a cluster with several datacenters.

use super::{ConsistencyLevel, Quorum, QuorumError, QuorumRequest};
use crate::{DatacenterId, DatacenterSet, QuorumScope, QuorumSize, Replication, Threshold, View};

impl Quorum {
    /// Applies the defaults and validates the settings for a bucket in this view.
    ///
    /// r and w default to `local-quorum` if the bucket is stored in several datacenters and the
    /// request's datacenter is one of them, and to `quorum` otherwise. A number given for pr, pw or
    /// dw counts among the owners to which r or w refers.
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
        let resolver = Resolver { view, replication, local };
        match resolver.datacenters().len() {
            0 | 1 => resolver.in_one_datacenter(request),
            _ => resolver.across_datacenters(request),
        }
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

    /// Resolves a request for a bucket that one datacenter stores, where every level is a count.
    fn in_one_datacenter(&self, request: &QuorumRequest) -> Result<Quorum, QuorumError> {
        let levels = [request.r, request.w, request.pr, request.pw, request.dw];
        if let Some(level) = levels.into_iter().flatten().find(|level| level.is_local())
            && self.local.is_some()
        {
            self.local_datacenter(level)?;
        }
        Quorum::new(request, self.view.replica_count(self.replication).max(1))
    }

    fn across_datacenters(&self, request: &QuorumRequest) -> Result<Quorum, QuorumError> {
        use ConsistencyLevel::{EachQuorum, LocalQuorum};
        if let Some(n) = request.n {
            let datacenters = self.view.datacenter_names(self.datacenters());
            return Err(QuorumError::NWithDatacenters { n, datacenters });
        }
        let default = |parts: [Option<ConsistencyLevel>; 2]| {
            let is_wide = |level: &_| matches!(level, ConsistencyLevel::Quorum | EachQuorum);
            let is_local = self.local.is_some_and(|id| self.choices().contains(id));
            let usual = if is_local { LocalQuorum } else { ConsistencyLevel::Quorum };
            parts.into_iter().flatten().find(is_wide).unwrap_or(usual)
        };
        let r = self.threshold(request.r.unwrap_or_else(|| default([request.pr, None])))?;
        let w = self.threshold(request.w.unwrap_or_else(|| default([request.pw, request.dw])))?;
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
        let owners_in = |id| self.view.replicas_in(id).min(self.replication.n);
        let total = match scope {
            QuorumScope::Global => size.of(self.view.replica_count(self.replication)),
            QuorumScope::Local(id) => size.of(owners_in(id)),
            QuorumScope::Each => {
                let counts = self.datacenters().iter().map(owners_in);
                counts.filter(|owners| *owners > 0).map(|owners| size.of(owners)).sum()
            }
        };
        Ok(Threshold { scope, size, total })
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
