//! Quotas: the limits that operators set for tenants and buckets.
//!
//! Each quota is a register in which the later change wins, like a grant. It refers to a name, so
//! it also applies to a token or a bucket that replaces another.

use std::{collections::BTreeMap, num::NonZeroU64};

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::{AccessControl, GrantError};
use crate::limits::GRANTS_MAX;

/// A party among which the nodes share their capacity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
pub enum Tenant {
    /// The user with this name.
    User(String),
    /// The API token with this name.
    #[display("token:{_0}")]
    Token(String),
}

/// A quantity that an operator can set.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
pub enum Quota {
    /// A tenant's share of a busy node, relative to the default of 1.
    #[display("weight of {_0}")]
    Weight(Tenant),
    /// The units of cost per second that a tenant may use in the whole cluster.
    #[display("rate of {_0}")]
    Rate(Tenant),
    /// The size in bytes of one copy of the bucket with this name.
    #[display("bytes of bucket:{_0}")]
    Bytes(String),
}

/// The latest change of a quota. The greater value wins in a join.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct QuotaState {
    changes: u64,
    value: Option<NonZeroU64>,
}

/// All quotas, including the removed ones.
pub(super) type QuotaSet = BTreeMap<Quota, QuotaState>;

impl AccessControl {
    /// Returns the value of a quota, if it is set.
    pub fn quota(&self, quota: &Quota) -> Option<NonZeroU64> {
        self.quotas.get(quota)?.value
    }

    /// Returns the quotas that are set, with their values.
    pub fn quotas(&self) -> impl Iterator<Item = (&Quota, u64)> {
        self.quotas.iter().filter_map(|(quota, state)| Some((quota, state.value?.get())))
    }

    /// Returns true if a quota has ever been set.
    pub(crate) fn uses_quotas(&self) -> bool {
        !self.quotas.is_empty()
    }

    /// Sets or removes a quota. Returns true if its value changed.
    pub(super) fn set_quota(
        &mut self,
        quota: &Quota,
        value: Option<NonZeroU64>,
    ) -> Result<bool, GrantError> {
        if self.quota(quota) == value {
            return Ok(false);
        }
        if self.quotas.len() >= GRANTS_MAX && !self.quotas.contains_key(quota) {
            return Err(GrantError::TooManyQuotas);
        }
        let state = self.quotas.entry(quota.clone()).or_default();
        *state = QuotaState { changes: state.changes.saturating_add(1), value };
        Ok(true)
    }
}
