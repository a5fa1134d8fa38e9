//! The quotas that `atoll cluster grant` sets: the weights and rate limits of tenants, and the size
//! limits of buckets.

use std::num::NonZeroU64;

use atoll_wire::{AccessChange, Principal, Quota, Tenant};
use byte_unit::Byte;
use clap::Args;
use itertools::Itertools;

use super::access::{REQUEST_TIMEOUT, apply_changes, check_complete};
use crate::{CliError, CliResult, Context, Report, cells, object, terminal::output};

/// The quotas of a subject.
#[derive(Args)]
pub struct QuotaArgs {
    /// Share of a busy node, relative to the default of 1; or none
    #[arg(long, value_parser = number)]
    weight: Option<u64>,

    /// Keys, rows and blocks of 8 KiB per second in the whole cluster; or none
    #[arg(long, value_parser = number)]
    rate: Option<u64>,

    /// Size of one copy of the bucket, e.g. 10GiB; or none
    #[arg(long, value_name = "SIZE", value_parser = size)]
    bytes: Option<u64>,
}

fn number(text: &str) -> Result<u64, &'static str> {
    or_none(text, text.parse().ok()).ok_or("expected a whole number above 0, or `none`")
}

fn size(text: &str) -> Result<u64, &'static str> {
    let bytes = Byte::parse_str(text, true).ok().map(Byte::as_u64);
    or_none(text, bytes).ok_or("expected a size such as 512MiB or 10GiB, or `none`")
}

/// Returns the parsed value if it is above 0, or 0 for `none`.
fn or_none(text: &str, parsed: Option<u64>) -> Option<u64> {
    if text == "none" { Some(0) } else { parsed.filter(|value| *value > 0) }
}

/// Changes the quotas of a subject.
pub(super) async fn set(subject: &str, args: QuotaArgs, cx: &Context) -> CliResult<Report> {
    let (profile, client) = cx.connect_with_profile().await?;
    let registry = client.buckets(None, REQUEST_TIMEOUT).await?;
    let is_token = |name: &str| {
        registry.access().tokens().values().any(|it| it.spec.name == name && !it.is_revoked)
    };
    if is_token(subject) {
        output::warn(format!("`{subject}` names a user; for the token, write token:{subject}"));
    }
    let (values, exists) = match (subject.split_once(':'), args.weight.or(args.rate), args.bytes) {
        (Some(("bucket", name)), None, bytes) => {
            (vec![(Quota::Bytes(name.into()), bytes)], registry.resolve(name).is_ok())
        }
        (Some(("token", name)), _, None) => {
            (of_tenant(Tenant::Token(name.into()), &args), is_token(name))
        }
        (None, _, None) if subject.parse().is_ok_and(|it: Principal| !it.is_role()) => {
            (of_tenant(Tenant::User(subject.into()), &args), true)
        }
        _ => {
            return Err(CliError::refused(format!("invalid subject `{subject}` for this quota"))
                .hint("--weight and --rate apply to USER and token:NAME, --bytes to bucket:NAME"));
        }
    };
    if !exists && values.iter().any(|(_, value)| *value > Some(0)) {
        return Err(CliError::refused(format!("{subject} does not exist"))
            .hint("see `atoll bucket list` and `atoll serve token list`"));
    }
    let change =
        |(quota, value): (_, Option<_>)| Some(AccessChange::Quota(quota, NonZeroU64::new(value?)));
    let changes = values.into_iter().filter_map(change).collect();
    check_complete(&apply_changes(&client, &profile, changes, cx).await?)
}

fn of_tenant(tenant: Tenant, args: &QuotaArgs) -> Vec<(Quota, Option<u64>)> {
    vec![(Quota::Weight(tenant.clone()), args.weight), (Quota::Rate(tenant), args.rate)]
}

/// Lists the quotas.
pub async fn list(cx: &Context) -> CliResult<Report> {
    let registry = cx.connect().await?.buckets(None, REQUEST_TIMEOUT).await?;
    let quotas = registry.access().quotas().map(|(quota, value)| match quota {
        Quota::Weight(tenant) => (tenant.to_string(), "weight", value),
        Quota::Rate(tenant) => (tenant.to_string(), "rate", value),
        Quota::Bytes(bucket) => (format!("bucket:{bucket}"), "bytes", value),
    });
    let quotas = quotas.sorted();
    let document = object! {
        schema: "atoll.cluster-quotas/v1",
        quotas: quotas.clone().map(|(subject, quota, value)| object! { subject, quota, value }).collect_vec(),
    };
    let rows = quotas.map(|(subject, quota, value)| cells![subject, quota, value]);
    let footer = "\nThe list is empty for users who are not operators.";
    Ok(Report::table(&document, &["SUBJECT", "QUOTA", "VALUE"], rows, footer))
}
