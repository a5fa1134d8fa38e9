//! Applies the quotas that operators have set: finds the tenant of each request and its terms, and
//! compares the size of each bucket with its limit.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_transport::Caller;
use atoll_wire::{
    AccessControl, ApiToken, Envelope, Failure, Quota, Request, Role, Tenant,
    messages::ClientOperation,
};

use super::Node;
use crate::request::{
    admission::{Admitted, Rate, TenantTerms, Work},
    cost, time_left,
};

const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Node {
    /// Starts or queues a client's request. A token that this node does not know is ignored, so a
    /// user cannot invent tenants.
    pub(super) fn admit(
        &self,
        caller: &Caller,
        envelope: &Envelope,
        request: &Request,
        operation: ClientOperation,
    ) -> Result<Admitted, Failure> {
        let access = self.replica.buckets.access();
        let token = envelope.api_token.filter(|hash| access.borrow().tokens().contains_key(hash));
        let tenant = token.map_or(caller.holder.id, |hash| hash.id());
        let read_terms = || {
            let access = access.borrow();
            let token = token.and_then(|hash| access.tokens().get(&hash));
            (envelope.role != Role::Node).then(|| self.terms(&access, caller, token))
        };
        let work = Work {
            tenant,
            operation,
            cost: cost::of_request(request),
            time_left: time_left(envelope),
        };
        self.admission.admit(work, read_terms, self.disk().queued_bytes(), &*self.clock)
    }

    /// Returns the terms of a user or a token. A token without its own weight or rate has that of
    /// its creator, and shares the rate with the creator's other requests.
    fn terms(
        &self,
        access: &AccessControl,
        caller: &Caller,
        token: Option<&ApiToken>,
    ) -> TenantTerms {
        let user = Tenant::User(token.map_or(&caller.holder.name, |it| &it.creator.user).clone());
        let name = token.map_or(user.clone(), |it| Tenant::Token(it.spec.name.clone()));
        let find = |quota: fn(Tenant) -> Quota| {
            let value = |tenant: &Tenant| access.quota(&quota(tenant.clone()));
            [&name, &user].into_iter().find_map(|tenant| Some((tenant, value(tenant)?.get())))
        };
        let rate = find(Quota::Rate).map(|(tenant, rate)| {
            let members = self.view().living_members().count() as f64;
            Rate {
                tenant: tenant.clone(),
                unit_time: Duration::from_secs_f64(members / rate as f64),
            }
        });
        let weight = find(Quota::Weight).map_or(1, |(_, weight)| weight as usize);
        TenantTerms { name, weight, rate }
    }

    /// Applies the size limits of buckets. Never returns.
    pub(super) async fn watch_bucket_sizes(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SIZE_CHECK_INTERVAL).await;
            self.check_bucket_sizes();
        }
    }

    /// Finds the buckets of which this node stores more than its part of their limit, which is
    /// proportional to its partitions. Starts a survey if the last one may be wrong about that.
    fn check_bucket_sizes(&self) {
        let buckets = &self.replica.buckets;
        let access = buckets.access().borrow().clone();
        let mut exceeded = BTreeMap::new();
        for (quota, limit) in access.quotas() {
            let Quota::Bytes(name) = quota else { continue };
            let Ok((bucket, _)) = buckets.registry().resolve(name) else { continue };
            let partitions = Vec::from_iter(self.view().partitions().all());
            let owned =
                partitions.iter().filter(|it| buckets.owners_of(**it, bucket).contains(self.id()));
            let allowed = (limit as f64 * owned.count() as f64 / partitions.len() as f64) as u64;
            if self.surveys.exceeds(&self.replica, bucket, allowed) {
                exceeded.insert(bucket, limit);
            }
        }
        self.replica.disk_space.set_exceeded_quotas(exceeded);
    }
}
