//! Error messages for failed requests: the cause, the replica responses, the effect and the next
//! step.
//!
//! The message comes from the node that rejected the request. `advice` adds a hint unless the
//! message already contains one.

use atoll_client::{
    ErrorCode, Failure, NodeId, Receipt, ReplicaOutcome, RequestError, WriteEffect,
};
use atoll_wire::FailureReason;
use itertools::Itertools;

use crate::{
    CliError, CliResult, Exit,
    terminal::{
        output,
        receipt::{
            RequestClass::{
                self, Idempotent, IdempotentIncrement, Increment, Read, StrongRead, StrongWrite,
                Transact, Write,
            },
            line, names,
        },
        steps,
    },
};

/// Converts a failed request into a user-facing error.
pub fn failure(request_class: RequestClass, error: &RequestError) -> CliError {
    let mut lines = vec![error.to_string()];
    if let RequestError::Failed(failure) = error {
        lines.extend(failure.receipt.as_deref().map(line));
        if request_class.writes() {
            lines.push(describe_effect(failure));
        }
        let trace = failure.receipt.as_ref().and_then(|receipt| receipt.trace.as_deref());
        lines.extend(trace.map_or_default(steps::lines));
    } else if request_class.writes() {
        lines.push(match error.effect() {
            WriteEffect::NotApplied => "the write was not applied".into(),
            WriteEffect::Applied(_) | WriteEffect::Unknown => {
                "the outcome is unknown: the write may have been applied, or may still be applied \
                 and become visible"
                    .into()
            }
        });
    }
    let (exit, hint) = advice(request_class, error);
    CliError { exit, message: lines.join("\n  "), hint }
}

/// Converts a failed read-only request into a user-facing error.
pub fn read_error(error: RequestError) -> CliError {
    failure(Read, &error)
}

/// Converts the error of a read in a strong bucket.
pub fn strong_read_error(error: RequestError) -> CliError {
    failure(StrongRead, &error)
}

/// Reports the request as a read. A write to a key must call [`failure`] with its class, so that
/// the message states whether the write was applied.
impl From<RequestError> for CliError {
    fn from(error: RequestError) -> CliError {
        read_error(error)
    }
}

/// Decides whether a command that follows a key, a log or a feed may try again after a failed
/// request. If so, and if `warning` is given, prints that with the cause.
///
/// # Errors
/// Returns `failed` if another attempt cannot succeed.
pub fn check_retry(error: &RequestError, failed: CliError, warning: Option<&str>) -> CliResult {
    if matches!(failed.exit, Exit::Refused | Exit::PositionLost | Exit::PositionTrimmed)
        || error.is_access_denied()
    {
        return Err(failed);
    }
    if let Some(warning) = warning {
        output::warn(format!("{warning}: {}", failed.message));
    }
    Ok(())
}

/// Returns the error for a user who lacks the operator role.
pub fn operator_required(message: impl ToString) -> CliError {
    CliError::refused(message).hint("atoll cluster client-cert DIR --name NAME --role operator")
}

/// Converts a failed request for operators. `subject` names it if the user is not one.
pub fn operator_error(subject: &str, error: &RequestError) -> CliError {
    match error.code() {
        Some(ErrorCode::NotPermitted) => {
            operator_required(format!("{subject} requires an operator certificate"))
        }
        _ => failure(Read, error),
    }
}

/// Describes the effect of a failed write.
fn describe_effect(failure: &Failure) -> String {
    let receipt = failure.receipt.as_deref();
    let fsynced = replicas_with_outcome(receipt, ReplicaOutcome::Durable);
    let written = replicas_with_outcome(receipt, ReplicaOutcome::Written);
    let mut state = match failure.effect {
        WriteEffect::NotApplied => return "the write was not applied".into(),
        WriteEffect::Applied(_) => {
            let place = if fsynced.is_empty() { fsynced } else { format!(" on {fsynced}") };
            format!(
                "the write WAS fsynced{place} and is not rolled back: it may become visible and \
                 will be replicated"
            )
        }
        WriteEffect::Unknown => "the outcome is unknown: the write may become visible".to_owned(),
    };
    if !written.is_empty() {
        state += &format!("; written but not confirmed as fsynced: {written}");
    }
    let hinted = receipt.map_or_default(|receipt| receipt.hinted.as_slice());
    if !hinted.is_empty() {
        state += &format!("; hinted handoff will deliver it to {}", names(hinted));
    }
    state
}

/// Lists the replicas with the given outcome, e.g. `n2, n4 (fallback for n3)`.
fn replicas_with_outcome(receipt: Option<&Receipt>, outcome: ReplicaOutcome) -> String {
    let replicas = receipt.into_iter().flat_map(|receipt| &receipt.replicas);
    let matching = replicas.filter(|replica| replica.outcome == outcome);
    let names = matching.map(|replica| match replica.fallback_for {
        Some(owner) if owner != replica.node => {
            format!("{} (fallback for {})", NodeId(replica.node), NodeId(owner))
        }
        _ => NodeId(replica.node).to_string(),
    });
    output::list(names)
}

/// Lists the replicas that did not count toward the quorum, e.g. `n1 cannot reach n2; n3 did not
/// respond`. A replica that the coordinator considers down may be running behind a failed link.
fn describe_failed_replicas(failure: &Failure) -> String {
    let Some(receipt) = failure.receipt.as_deref() else { return String::new() };
    let down = receipt
        .replicas
        .iter()
        .filter(|replica| replica.outcome == ReplicaOutcome::Down)
        .map(|replica| replica.node)
        .collect_vec();
    let unreachable = (!down.is_empty())
        .then(|| format!("{} cannot reach {}", NodeId(receipt.coordinator), names(&down)));
    let others = receipt.replicas.iter().filter_map(|replica| {
        let state = match replica.outcome {
            ReplicaOutcome::Silent => "did not respond",
            ReplicaOutcome::Corrupt => "has a corrupt record",
            ReplicaOutcome::Unverified => "is recovering",
            ReplicaOutcome::HintsFull => "has reached its hint limit",
            ReplicaOutcome::Refused => "rejected the request",
            ReplicaOutcome::Down
            | ReplicaOutcome::Durable
            | ReplicaOutcome::Written
            | ReplicaOutcome::Current
            | ReplicaOutcome::Behind
            | ReplicaOutcome::NotContacted
            | ReplicaOutcome::Pending
            | ReplicaOutcome::NoData => return None,
        };
        Some(format!("{} {state}", NodeId(replica.node)))
    });
    unreachable.into_iter().chain(others).join("; ")
}

/// Returns the options that avoid a failed blocking read repair. It needs max(r, n - r + 1)
/// replicas, which is lowest if r is a majority, so lowering r can make it worse.
fn blocking_repair_advice(failure: &Failure) -> String {
    let receipt = failure.receipt.as_ref().filter(|receipt| receipt.datacenters.is_none());
    let majority = receipt.map(|receipt| receipt.n / 2 + 1);
    match majority.filter(|majority| failure.received >= *majority) {
        Some(majority) => format!("use -r {majority}, or omit --repair blocking"),
        None => "omit --repair blocking".into(),
    }
}

/// Returns the exit code, and a hint unless the error message already contains one.
fn advice(request_class: RequestClass, error: &RequestError) -> (Exit, Option<String>) {
    let (exit, hint) = match error {
        RequestError::Throttled => (Exit::Other, RETRY_SHORTLY.into()),
        // A node that does not respond may be down, or busy accepting many connections.
        RequestError::Unreachable { tried } => {
            let hint = match tried.as_slice() {
                [(node, _)] => format!(
                    "run `atoll status` to see whether {node} is up; if it is, it may be busy, so \
                     retry; otherwise, omit any --via"
                ),
                _ => {
                    "run `atoll status` to see whether the nodes are up; if they are, they may be \
                      busy, so retry"
                        .into()
                }
            };
            (Exit::CannotConnect, hint)
        }
        RequestError::TimedOut { .. } => {
            (Exit::Timeout, "increase --timeout; `atoll status` shows which nodes are slow".into())
        }
        RequestError::Lost { .. } => {
            (Exit::Other, "run `atoll status` to check whether the node is back".into())
        }
        RequestError::InvalidReply { .. } => (Exit::Other, CHECK_VERSIONS.into()),
        RequestError::SnapshotConflict => (
            Exit::Other,
            "raise --timeout, read fewer keys at once, or retry when there are fewer writes".into(),
        ),
        RequestError::OtherKind(_) => {
            (Exit::Refused, "use `atoll get KEY`, which reads any kind".into())
        }
        RequestError::Failed(failure) => {
            (failure.code.exit(), hint_for_failure(failure, request_class))
        }
        RequestError::Quorum(_)
        | RequestError::Limit(_)
        | RequestError::Session(_)
        | RequestError::Bucket(_)
        | RequestError::NoSuchNode { .. } => (Exit::Refused, String::new()),
    };
    let may_be_applied = request_class.writes() && error.effect() != WriteEffect::NotApplied;
    // `Refused` promises that nothing was changed, which is false if an earlier step succeeded.
    let exit = if may_be_applied && exit == Exit::Refused { Exit::Other } else { exit };
    let retry = if may_be_applied { retry_advice(request_class) } else { "" };
    let hint = [&hint, retry].into_iter().filter(|part| !part.is_empty()).join("; ");
    (exit, (!hint.is_empty()).then_some(hint))
}

/// Explains whether a request with an unknown outcome can be retried.
fn retry_advice(request_class: RequestClass) -> &'static str {
    match request_class {
        Read | StrongRead => "it is safe to retry",
        Write => {
            "retrying with the same --context is safe: if both attempts are applied, they appear \
             as siblings"
        }
        Increment => {
            "do not retry: the increment could be counted twice. Use --operation HEX to make \
             increments safe to retry"
        }
        IdempotentIncrement => {
            "retrying with the same --operation is safe: the increment is counted once"
        }
        Idempotent => "retrying is safe: the operation is idempotent",
        Transact => {
            "read one of the transaction's keys to determine the outcome; a transaction sent with \
             --operation HEX is safe to retry with the same ID"
        }
        StrongWrite => {
            "read the key to determine the outcome; a write sent with --operation HEX is safe to \
             retry with the same ID"
        }
    }
}

const RETRY_SHORTLY: &str = "retry shortly; if the error persists, run `atoll status`";

const CHECK_VERSIONS: &str = "check that the client (`atoll --version`) and the nodes (`atoll \
                              status`) run the same version";

/// Returns the hint for a failure that a node has reported, or an empty string if it needs none.
fn hint_for_failure(failure: &Failure, request_class: RequestClass) -> String {
    use ErrorCode as E;
    let check_owners = match describe_failed_replicas(failure) {
        missing if missing.is_empty() => "run `atoll status` to see which nodes are down".into(),
        missing => format!("{missing}; see `atoll status`"),
    };
    let datacenters = failure.receipt.as_ref().and_then(|receipt| receipt.datacenters.as_ref());
    // A local level helps only if the bucket has owners in several datacenters.
    let is_global = datacenters.is_some_and(|quorum| {
        let datacenter = |owner: &u32| quorum.nodes.of(*owner).map(|group| group.id);
        !quorum.level().level.is_local() && !quorum.owners.iter().map(datacenter).all_equal()
    });
    let change_quorum = match request_class.writes() {
        true if is_global => "wait only for your own datacenter with -w local-quorum".into(),
        true => "lower the write quorum with -w".into(),
        false if failure.reason == FailureReason::BlockingRepair => blocking_repair_advice(failure),
        false if is_global => "read only in your own datacenter with -r local-quorum".into(),
        false => "lower the read quorum with -r".into(),
    };
    let (check_or_change, raise_timeout) = match request_class {
        StrongWrite | Transact | StrongRead => {
            (check_owners.clone(), format!("increase --timeout; {check_owners}"))
        }
        _ => (
            format!("{check_owners}, or {change_quorum}"),
            format!("increase --timeout, or {change_quorum}; {check_owners}"),
        ),
    };
    let more_hints = format!("{check_owners}, or raise hint_bytes_per_owner_max");
    let retry_later = match failure.retry_after_ms {
        0 => RETRY_SHORTLY.into(),
        ms => format!("retry after {ms} ms; if the error persists, run `atoll status`"),
    };
    let hint = match failure.code {
        _ if failure.reason == FailureReason::NamesRemedy => "",
        E::TransactionAborted => "retry, possibly with a longer --timeout",
        E::ContextMalformed => "copy the complete context from `atoll get KEY -o json`",
        E::ContextOtherKey => "use the context that `atoll get KEY -o json` returns for this key",
        E::ContextOtherCluster => {
            "use a context from `atoll get KEY -o json` in this cluster, and check --cluster"
        }
        E::WrongKind if request_class.writes() => {
            "use the command for this kind (`atoll put`, `counter`, `set`, `flag`, `max` or \
             `map`), or select another bucket with --bucket"
        }
        E::WrongKind => {
            "use `atoll get KEY`, which reads any kind, or select another bucket with --bucket; \
             `atoll bucket list` shows their kinds"
        }
        E::BadRange => "see `atoll range --help`",
        E::FaultsNotAllowed => "start the node with --allow-faults",
        E::TooManySiblings => {
            "put without --blind to replace all siblings, or run `atoll siblings KEY --keep N`"
        }
        E::BucketExists => "choose another name; `atoll bucket list` shows the names in use",
        E::BucketDropped => "run `atoll bucket list` to see the existing buckets",
        E::TooManyBuckets => {
            "share a bucket by using key prefixes (dropped buckets count toward the limit)"
        }
        // the quorum of the read before a write is derived from -w, and lowering -w would raise it
        E::ReadQuorumNotMet if request_class.writes() => &check_owners,
        E::WriteQuorumNotMet | E::ReadQuorumNotMet | E::NoOwnerReachable | E::Isolated => {
            &check_or_change
        }
        E::RingFrozen => "start or reconnect the Raft voters listed by `atoll status`",
        E::DeadlinePassed => &raise_timeout,
        E::NotPermitted => {
            "pass --cluster FILE with a profile that has this role; create one with `atoll cluster \
             client-cert`"
        }
        E::Malformed => CHECK_VERSIONS,
        E::OtherCluster => "check --cluster; `atoll testnet status --all` lists the local testnets",
        E::Removed => "use another node; `atoll status` lists the members",
        E::Overloaded | E::RateLimited => &retry_later,
        E::StaleView => "retry; `atoll ring moves` shows the topology change in progress",
        E::StaleDefinition => RETRY_SHORTLY,
        E::HintsFull => &more_hints,
        E::Starting => "use another node, or wait until `atoll status` shows that it has started",
        E::Corrupt => {
            "`atoll status` shows whether data is lost, and `atoll repair status` the repair progress"
        }
        E::ReadOnly => "free disk space on the nodes that `atoll status` lists as read-only",
        E::Stopping | E::Draining => "retry through another node; see `atoll status`",
        E::ClockSkew => {
            "use another node with --via; `atoll status` shows the links and the clock offsets"
        }
        E::Internal => "report this as a bug, including this message and the node's log",
        _ => "", // The message includes the next step, or none is needed.
    };
    hint.to_owned()
}

#[cfg(test)]
mod tests {
    use atoll_client::ReplicaReport;
    use atoll_ring::Epoch;

    use super::*;

    fn refused(code: ErrorCode) -> Failure {
        Failure::refused(code, "detail from the node")
    }

    /// Scripts rely on the exit codes. A code has no hint only if its message includes the next
    /// step.
    #[test]
    fn error_codes_keep_their_exit_codes_and_hints() {
        use ErrorCode as E;
        let (with_hint, no_hint) = (true, false);
        let expected = [
            (E::BadQuorum, 2, no_hint),
            (E::KeyLength, 2, no_hint),
            (E::ValueTooLarge, 2, no_hint),
            (E::ContextMalformed, 2, with_hint),
            (E::ContextOtherKey, 2, with_hint),
            (E::ContextOtherCluster, 2, with_hint),
            (E::UnknownBucket, 2, no_hint),
            (E::NotPermitted, 1, with_hint),
            (E::Malformed, 1, with_hint),
            (E::OtherCluster, 1, with_hint),
            (E::TooManySiblings, 8, with_hint),
            (E::RingRejected, 2, no_hint),
            (E::Removed, 1, with_hint),
            (E::WrongKind, 2, with_hint),
            (E::BadOperation, 2, no_hint),
            (E::TooManyElements, 8, no_hint),
            (E::TooManySessions, 8, no_hint),
            (E::CounterOverflow, 8, no_hint),
            (E::CounterSessionEnded, 2, no_hint),
            (E::NothingToDelete, 3, no_hint),
            (E::BadPage, 2, no_hint),
            (E::FaultsNotAllowed, 2, with_hint),
            (E::BadFaults, 2, no_hint),
            (E::BadGrant, 2, no_hint),
            (E::BadBucket, 2, no_hint),
            (E::BucketExists, 8, with_hint),
            (E::BucketDropped, 8, with_hint),
            (E::TooManyBuckets, 8, with_hint),
            (E::ConditionNotMet, 8, no_hint),
            (E::TokenTooOld, 8, no_hint),
            (E::TransactionAborted, 8, with_hint),
            (E::NotANumber, 8, no_hint),
            (E::OperationIdReused, 2, no_hint),
            (E::PositionLost, 15, no_hint),
            (E::PositionTrimmed, 16, no_hint),
            (E::BadDatacenter, 2, no_hint),
            (E::BadStaleness, 2, no_hint),
            (E::BadRange, 2, with_hint),
            (E::UnknownIndex, 2, no_hint),
            (E::UpgradeRequired, 2, no_hint),
            (E::WriteQuorumNotMet, 6, with_hint),
            (E::ReadQuorumNotMet, 6, with_hint),
            (E::NoOwnerReachable, 6, with_hint),
            (E::DeadlinePassed, 7, with_hint),
            (E::Overloaded, 1, with_hint),
            (E::StaleView, 1, with_hint),
            (E::HintsFull, 1, with_hint),
            (E::Starting, 1, with_hint),
            (E::RingFrozen, 6, with_hint),
            (E::SessionNotSatisfied, 6, no_hint),
            (E::OutcomeForgotten, 1, no_hint),
            (E::StalenessBoundNotMet, 6, no_hint),
            (E::IndexBuilding, 6, no_hint),
            (E::StaleDefinition, 1, with_hint),
            (E::ChangeIncomplete, 5, no_hint),
            (E::BucketsFrozen, 6, no_hint),
            (E::Corrupt, 1, with_hint),
            (E::ReadOnly, 1, with_hint),
            (E::Stopping, 1, with_hint),
            (E::ClockSkew, 1, with_hint),
            (E::Draining, 1, with_hint),
            (E::Isolated, 6, with_hint),
            (E::Internal, 1, with_hint),
        ];
        for (code, exit, hint) in expected {
            for request_class in [
                RequestClass::Read,
                RequestClass::StrongRead,
                RequestClass::Write,
                RequestClass::Increment,
                RequestClass::IdempotentIncrement,
                RequestClass::Idempotent,
            ] {
                let failed = failure(request_class, &RequestError::Failed(Box::new(refused(code))));
                assert_eq!(failed.exit as u8, exit, "{code:?}");
                assert_eq!(failed.hint.is_some(), hint, "{code:?} {request_class:?}");
                assert!(failed.message.contains("detail from the node"), "{}", failed.message);
                let reports_not_applied = failed.message.contains("the write was not applied");
                assert_eq!(reports_not_applied, request_class.writes(), "{}", failed.message);
                let hint = failed.hint.unwrap_or_default();
                assert!(!hint.ends_with('.') && !hint.contains("  "), "{hint:?}");
            }
        }
    }

    fn partial_write(effect: WriteEffect) -> RequestError {
        let replica_report = |node, fallback_for, outcome| ReplicaReport {
            node,
            fallback_for,
            outcome,
            micros: 900,
        };
        let receipt = Receipt {
            downgraded: false,
            epoch: Epoch(1),
            coordinator: 1,
            n: 3,
            needed: 3,
            owners_needed: 0,
            durable_needed: 3,
            replicas: vec![
                replica_report(1, None, ReplicaOutcome::Durable),
                replica_report(2, None, ReplicaOutcome::Down),
                replica_report(3, None, ReplicaOutcome::Silent),
                replica_report(4, Some(2), ReplicaOutcome::Durable),
            ],
            hinted: vec![2],
            unhinted: vec![],
            repaired: vec![],
            trace: None,
            consensus: None,
            staleness: None,
            datacenters: None,
        };
        let code = ErrorCode::WriteQuorumNotMet;
        let receipt = Some(Box::new(receipt));
        RequestError::Failed(Box::new(Failure { effect, receipt, ..refused(code) }))
    }

    #[test]
    fn quorum_error_reports_replicas_effect_and_retry_advice() {
        let assert_mentions = |request_class, effect, parts: &[&str]| {
            let failed = failure(request_class, &partial_write(effect));
            let all = format!("{} try {}", failed.message, failed.hint.unwrap_or_default());
            parts.iter().for_each(|part| assert!(all.contains(part), "no `{part}` in: {all}"));
        };
        let expected = [
            "n1 coordinated: n1 durable 0.9 ms, n2 down, n3 no response, n4 for n2 durable 0.9 ms",
            "the write WAS fsynced on n1, n4 (fallback for n2) and is not rolled back: it may \
             become visible",
            "hinted handoff will deliver it to n2",
            "n1 cannot reach n2; n3 did not respond; see `atoll status`",
            "lower the write quorum with -w",
        ];
        assert_mentions(RequestClass::Write, WriteEffect::Applied(2), &expected);
        assert_mentions(
            RequestClass::Write,
            WriteEffect::Applied(2),
            &["retrying with the same --context is safe"],
        );
        assert_mentions(RequestClass::Increment, WriteEffect::Applied(2), &["do not retry"]);
        assert_mentions(
            RequestClass::IdempotentIncrement,
            WriteEffect::Applied(2),
            &["with the same --operation is safe"],
        );
        assert_mentions(
            RequestClass::Idempotent,
            WriteEffect::Unknown,
            &["retrying is safe", "is unknown: the write may become visible"],
        );
        let failed = failure(RequestClass::Read, &partial_write(WriteEffect::NotApplied));
        assert!(!failed.message.contains("applied"), "{}", failed.message);
        assert!(failed.hint.is_some_and(|hint| hint.contains("lower the read quorum with -r")));
        let failed = failure(RequestClass::StrongRead, &partial_write(WriteEffect::NotApplied));
        assert!(
            failed.hint.is_some_and(|hint| !hint.contains("-r")),
            "strong reads always need a majority"
        );
    }

    #[test]
    fn failed_blocking_read_repair_never_suggests_a_lower_quorum() {
        let hint = |received| {
            let RequestError::Failed(mut failed) = partial_write(WriteEffect::NotApplied) else {
                unreachable!("the cluster reported the failure")
            };
            failed.code = ErrorCode::ReadQuorumNotMet;
            failed.reason = FailureReason::BlockingRepair;
            failed.received = received;
            failure(RequestClass::Read, &RequestError::Failed(failed)).hint.unwrap_or_default()
        };
        assert!(hint(2).ends_with("`, or use -r 2, or omit --repair blocking"), "{}", hint(2));
        assert!(hint(1).ends_with("`, or omit --repair blocking"), "{}", hint(1));
    }

    #[test]
    fn hint_depends_on_the_reason_and_not_on_the_text() {
        let hint = |failed: Failure| failure(RequestClass::Read, &failed.into()).hint;
        for code in [ErrorCode::WrongKind, ErrorCode::NotPermitted] {
            assert_eq!(hint(Failure::refused_with_remedy(code, "any text")), None);
            assert!(hint(Failure::refused(code, "the key `atoll cluster` is wrong")).is_some());
        }
    }

    #[test]
    fn wrong_kind_suggests_get_only_for_reads() {
        let error = RequestError::Failed(Box::new(refused(ErrorCode::WrongKind)));
        let hint = |request_class| failure(request_class, &error).hint.unwrap_or_default();
        assert!(hint(RequestClass::Read).contains("atoll get"));
        assert!(!hint(RequestClass::Write).contains("atoll get"));
    }

    #[test]
    fn timeout_has_unknown_outcome_for_writes_but_not_for_reads() {
        let timed_out = RequestError::TimedOut { node: "n1".into(), ms: 1000 };
        let failed = failure(RequestClass::Increment, &timed_out);
        assert_eq!(failed.exit, Exit::Timeout);
        assert!(failed.message.contains("is unknown"), "{}", failed.message);
        assert!(failed.hint.is_some_and(|hint| hint.contains("do not retry")));
        let failed = failure(RequestClass::Read, &timed_out);
        assert!(!failed.message.contains("unknown"), "{}", failed.message);
        assert!(failed.hint.is_some_and(|hint| hint.contains("--timeout")));
        let unreachable =
            RequestError::Unreachable { tried: vec![("n1".into(), "refused".into())] };
        assert!(
            failure(RequestClass::Write, &unreachable)
                .message
                .contains("the write was not applied")
        );
        let hint = failure(RequestClass::Write, &unreachable).hint.unwrap_or_default();
        assert!(hint.contains("whether n1 is up; if it is, it may be busy"), "{hint}");
        let throttled = failure(RequestClass::Increment, &RequestError::Throttled);
        assert!(throttled.message.contains("the write was not applied"), "{}", throttled.message);
        assert!(throttled.hint.is_some_and(|hint| hint.contains("retry shortly")));
    }
}
