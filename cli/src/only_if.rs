//! Conditions on a change: what must be so of a strong key for it to be made.

use atoll_client::{Condition, Options};
use atoll_output::choices::parse_token;
use clap::Args;

/// Under which lock something is done.
#[derive(Args, Clone, Copy, Debug, Default)]
#[command(next_help_heading = "Conditions, for strong buckets")]
pub struct UnderLock {
    /// The token of the lock under which this is done: a key that has seen a greater one refuses it
    #[arg(long, value_name = "TOKEN", value_parser = parse_token)]
    pub token: Option<u64>,
}

/// What must be so. At most one of them.
#[derive(Args, Clone, Debug, Default)]
#[group(multiple = false)]
#[command(next_help_heading = "Conditions, for strong buckets")]
pub struct OnlyIf {
    /// Only if the value is of this revision; 0: if there never was one
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,

    /// Only if there is no value
    #[arg(long)]
    if_absent: bool,

    /// Only if this is the value
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    if_value: Option<String>,

    /// Only if the value is a number and not below this one; no value is 0
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    if_at_least: Option<i64>,
}

impl OnlyIf {
    /// Puts them among the choices for a request.
    pub fn choose(&self, under: UnderLock, options: &mut Options) {
        (options.only_if, options.token) = (self.condition(), under.token.unwrap_or(0));
    }

    /// As it travels.
    pub fn condition(&self) -> Condition {
        match self {
            OnlyIf { if_revision: Some(revision), .. } => Condition::Revision(*revision),
            OnlyIf { if_absent: true, .. } => Condition::Absent,
            OnlyIf { if_value: Some(value), .. } => Condition::value(value.as_bytes()),
            OnlyIf { if_at_least: Some(least), .. } => Condition::AtLeast(*least),
            _ => Condition::None,
        }
    }
}
