//! Conditions and fencing tokens for requests to strong keys.

use atoll_client::{ChangeCondition, Options};
use atoll_output::options::parse_fencing_token;
use clap::Args;

/// The fencing token option.
#[derive(Args, Clone, Copy)]
#[command(next_help_heading = "Conditions (strong buckets only)")]
pub struct FencingFlags {
    /// Fencing token of the lock that guards this request; rejected if the key has seen a greater
    /// one
    #[arg(long, value_name = "TOKEN", value_parser = parse_fencing_token, hide_short_help = true)]
    pub fencing_token: Option<u64>,
}

/// The condition options, of which at most one may be given.
#[derive(Args)]
#[group(multiple = false)]
#[command(next_help_heading = "Conditions (strong buckets only)")]
pub struct ConditionFlags {
    /// Require this revision; 0 means that the key was never written or was garbage-collected
    #[arg(long, value_name = "REVISION")]
    if_revision: Option<u64>,

    /// Require that the key has no value
    #[arg(long)]
    if_absent: bool,

    /// Require this value
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    if_value: Option<String>,

    /// Require a numeric value of at least NUMBER; a missing value counts as 0
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true, hide_short_help = true)]
    if_at_least: Option<i64>,
}

impl ConditionFlags {
    /// Sets the condition and the fencing token in `options`.
    pub fn apply(&self, fencing: FencingFlags, options: &mut Options) {
        options.only_if = self.condition();
        options.token = fencing.fencing_token.unwrap_or(0);
    }

    /// Returns the condition to send with the request.
    pub fn condition(&self) -> ChangeCondition {
        match self {
            ConditionFlags { if_revision: Some(revision), .. } => {
                ChangeCondition::Revision(*revision)
            }
            ConditionFlags { if_absent: true, .. } => ChangeCondition::Absent,
            ConditionFlags { if_value: Some(value), .. } => {
                ChangeCondition::value(value.as_bytes())
            }
            ConditionFlags { if_at_least: Some(min), .. } => ChangeCondition::AtLeast(*min),
            _ => ChangeCondition::None,
        }
    }
}
