//! Formats the operations on a key around a violation for a human reader.
//!
//! ```text
//!       3.104212 s  session 4  put 812 with context of 790      stored as n1:0:77, after 3.4 ms
//!       3.110007 s  fault: n2 is killed
//!   >   3.111930 s  session 9  get 815, r=2                      found 790 (n1:0:71), after 1.2 ms
//! ```
//!
//! The operations that the violation names are marked and shown with a few operations before and
//! after them. All faults in that period are included.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use itertools::Itertools;

use crate::{
    history::{
        FailureEffect, HistoryDot, HistoryEvent, Levels, Op, RegisterOperation, RegisterReply,
        kinds::{ContextRanges, CrdtAction, CrdtReply, CrdtRequest, CrdtUpdate, CrdtValue},
        strong::{StrongInvocation, StrongOperation, StrongPrecondition, StrongResult},
    },
    verdict::PropertyViolation,
};

/// The operations around a violation.
pub struct ViolationContext {
    /// A description of the violation, starting with the key.
    pub summary: String,
    /// The formatted events, in order.
    pub lines: Vec<String>,
}

/// The number of operations shown before and after each marked one.
const CONTEXT_OPERATIONS: usize = 6;

/// The number of final operations shown for a violation that names none.
const TRAILING_OPERATIONS: usize = 20;

/// An operation or a fault in the timeline.
struct TimelineEntry {
    at_us: u64,
    op: Option<Op>,
    description: String,
    /// The text after the description, with its leading spaces. Empty for a fault.
    response: String,
}

impl ViolationContext {
    /// Extracts the context of a violation from the complete history. It has no lines if the
    /// violation has no key.
    #[must_use]
    pub fn around(
        violation: &PropertyViolation,
        events: impl IntoIterator<Item = HistoryEvent>,
    ) -> ViolationContext {
        let (entries, positions, final_state) = Default::default();
        let mut collector = ContextCollector { violation, entries, positions, final_state };
        for event in events {
            collector.observe(&event);
        }
        collector.finish()
    }
}

impl fmt::Display for ViolationContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary)?;
        self.lines.iter().try_for_each(|line| write!(f, "\n  {line}"))
    }
}

/// Collects the events of the violation's key while a history is read.
struct ContextCollector<'v> {
    violation: &'v PropertyViolation,
    entries: Vec<TimelineEntry>,
    /// The index of each operation in `entries`.
    positions: BTreeMap<Op, usize>,
    final_state: Vec<String>,
}

impl ContextCollector<'_> {
    /// Matches the violation's key, which may be followed by a field path.
    fn is_about(&self, key: &str) -> bool {
        let rest = self.violation.key.as_deref().and_then(|rest| rest.strip_prefix(key));
        rest.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with(" at "))
    }

    fn observe(&mut self, event: &HistoryEvent) {
        match event {
            HistoryEvent::Begin { op, at_us, session, key, operation, context_from, levels }
                if self.is_about(key) =>
            {
                self.record_start(
                    *op,
                    *at_us,
                    format_request(*op, *session, *operation, *context_from, levels),
                );
            }
            HistoryEvent::End { op, at_us, reply } => {
                self.record_end(*op, *at_us, || format_reply(reply))
            }
            HistoryEvent::CrdtBegin(request) if self.is_about(&request.key) => {
                self.record_start(request.op, request.at_us, format_crdt_request(request));
            }
            HistoryEvent::CrdtEnd(response) => {
                self.record_end(response.op, response.at_us, || format_crdt_reply(&response.reply));
            }
            HistoryEvent::StrongBegin(invocation) if self.is_about(&invocation.key) => {
                let StrongInvocation { op, at_us, session, operation, token, .. } = invocation;
                let lock = token.map_or_default(|token| format!(" with fencing token {token}"));
                let text = format_strong_operation(*op, *operation);
                self.record_start(*op, *at_us, format!("session {session:<3} {text}{lock}"));
            }
            HistoryEvent::StrongEnd(completion) => {
                self.record_end(completion.op, completion.at_us, || {
                    format_strong_result(&completion.reply)
                });
            }
            HistoryEvent::Exempt { op, reason } if self.positions.contains_key(op) => {
                let position = self.positions[op];
                self.entries[position].description += &format!(" (exempt: {reason})");
            }
            HistoryEvent::Fault { at_us, description, .. } => {
                let description = format!("fault: {description}");
                self.entries.push(TimelineEntry {
                    at_us: *at_us,
                    op: None,
                    description,
                    response: String::new(),
                });
            }
            HistoryEvent::Replica(record) if self.is_about(&record.key) => {
                let values = record.readable.then(|| format_siblings(&record.values));
                self.final_state.push(format_holder(
                    record.node,
                    record.owner,
                    values,
                    &record.context,
                ));
            }
            HistoryEvent::CrdtReplica(replica) if self.is_about(&replica.key) => {
                let fields = replica.readable.then(|| format_fields(&replica.fields));
                self.final_state.push(format_holder(
                    replica.node,
                    replica.owner,
                    fields,
                    &replica.context,
                ));
            }
            _ => {}
        }
    }

    fn record_start(&mut self, op: Op, at_us: u64, description: String) {
        self.positions.insert(op, self.entries.len());
        let response = "  never answered".into();
        self.entries.push(TimelineEntry { at_us, op: Some(op), description, response });
    }

    fn record_end(&mut self, op: Op, at_us: u64, response: impl FnOnce() -> String) {
        if let Some(position) = self.positions.get(&op) {
            let entry = &mut self.entries[*position];
            let elapsed_us = at_us.saturating_sub(entry.at_us);
            let ms = elapsed_us / 1000;
            let us = elapsed_us % 1000 / 100;
            entry.response = format!("  {}, after {ms}.{us} ms", response());
        }
    }

    fn finish(self) -> ViolationContext {
        let PropertyViolation { property, key, operations, description } = self.violation;
        let Some(key) = key else {
            return ViolationContext {
                summary: format!("{property}: {description}"),
                lines: Vec::new(),
            };
        };
        let visible = self.visible_positions(operations);
        let mut lines = Vec::new();
        let entries = self.entries.iter().enumerate();
        for (is_visible, run) in &entries.chunk_by(|(position, _)| visible.contains(position)) {
            let run = run.map(|(_, entry)| entry);
            if is_visible {
                lines.extend(run.map(|entry| entry.line(entry.is_among(operations))));
            } else if let omitted @ 1.. = run.filter(|entry| entry.op.is_some()).count() {
                lines.push(format!("    ... {omitted} more operations of this key ..."));
            }
        }
        lines.extend(self.final_state.iter().map(|line| format!("    final state: {line}")));
        ViolationContext { summary: format!("key {key}: {property}: {description}"), lines }
    }

    /// Returns the entries to show: the operations around the marked ones, and the faults among
    /// them.
    fn visible_positions(&self, marked: &[Op]) -> BTreeSet<usize> {
        let key_positions: Vec<usize> = self.positions.values().copied().collect();
        let mut visible = BTreeSet::new();
        let marked = key_positions.iter().positions(|at| self.entries[*at].is_among(marked));
        let mut ranges =
            Vec::from_iter(marked.map(|index| {
                (index.saturating_sub(CONTEXT_OPERATIONS), index + CONTEXT_OPERATIONS)
            }));
        if ranges.is_empty() {
            ranges.push((
                key_positions.len().saturating_sub(TRAILING_OPERATIONS),
                key_positions.len(),
            ));
        }
        for (from, to) in ranges {
            let window = &key_positions[from..(to + 1).min(key_positions.len())];
            let (Some(first), Some(last)) = (window.first(), window.last()) else { continue };
            visible.extend(window);
            visible.extend((*first..*last).filter(|position| self.entries[*position].op.is_none()));
        }
        visible
    }
}

impl TimelineEntry {
    fn is_among(&self, operations: &[Op]) -> bool {
        self.op.is_some_and(|op| operations.contains(&op))
    }

    fn line(&self, is_marked: bool) -> String {
        let mark = if is_marked { '>' } else { ' ' };
        let seconds = self.at_us / 1_000_000;
        let rest = self.at_us % 1_000_000;
        format!("{mark} {seconds:>4}.{rest:06} s  {}{}", self.description, self.response)
    }
}

fn format_request(
    op: Op,
    session: u32,
    operation: RegisterOperation,
    context_from: Option<Op>,
    levels: &Levels,
) -> String {
    let context =
        context_from.map_or("without context".into(), |from| format!("with context of {from}"));
    let request = match operation {
        RegisterOperation::Put => format!("put {op} {context}"),
        RegisterOperation::Delete => format!("delete {op} {context}"),
        RegisterOperation::Get => format!("get {op}"),
    };
    let levels = format_levels(levels, operation == RegisterOperation::Get);
    format!("session {session:<3} {request}, {levels}")
}

fn format_levels(levels: &Levels, is_read: bool) -> String {
    let Levels { n, need, owners, durable, blocking, named, max_staleness_ms } = levels;
    let mut text = if is_read {
        format!("n={n} r={need} pr={owners}")
    } else {
        format!("n={n} w={need} pw={owners} dw={durable}")
    };
    text.extend(named.map(|named| format!(" owners={named:?}")));
    text.extend(max_staleness_ms.map(|bound| format!(" max-staleness={bound}ms")));
    text + if is_read && *blocking { " blocking:" } else { ":" }
}

fn format_reply(reply: &RegisterReply) -> String {
    match reply {
        RegisterReply::Stored { dot, receipt_error, .. } => {
            let problem = receipt_error.as_ref().map_or_default(|it| format!(", but {it}"));
            format!("stored as {}{problem}", format_dot(*dot))
        }
        RegisterReply::Found { values, .. } => format!("found {}", format_siblings(values)),
        RegisterReply::Failed { effect, code } => format_failure(*effect, code),
        RegisterReply::NoResponse => "no response".into(),
    }
}

fn format_crdt_request(request: &CrdtRequest) -> String {
    let CrdtRequest { op, session, updates, context, levels, .. } = request;
    if updates.is_empty() {
        return format!("session {session:<3} get {op}, {}", format_levels(levels, true));
    }
    let actions = updates.iter().map(format_update).join("; ");
    let context =
        context.as_ref().map_or_default(|it| format!(" with context {}", format_context(it)));
    format!(
        "session {session:<3} change {op}: {actions}{context}, {}",
        format_levels(levels, false)
    )
}

fn format_update(update: &CrdtUpdate) -> String {
    let action = match &update.action {
        CrdtAction::Count { by, sequence, total } => {
            format!("count to {total} (#{sequence} of {by})")
        }
        CrdtAction::Once(by) => format!("count {by:+}"),
        CrdtAction::Add(elements) => format!("add {}", elements.join(" ")),
        CrdtAction::Remove(elements) => format!("remove {}", elements.join(" ")),
        CrdtAction::Enable => "enable".into(),
        CrdtAction::Disable => "disable".into(),
        CrdtAction::Raise(number) => format!("raise to {number}"),
        CrdtAction::PutLww | CrdtAction::Put => "put".into(),
        CrdtAction::Clear => "clear".into(),
    };
    if update.path.is_empty() { action } else { format!("{} {action}", update.path) }
}

fn format_crdt_reply(reply: &CrdtReply) -> String {
    match reply {
        CrdtReply::Stored { dot } => format!("stored as {}", format_dot(*dot)),
        CrdtReply::Found { fields, context } => {
            format!("found {}, context {}", format_fields(fields), format_context(context))
        }
        CrdtReply::Failed { effect, code } => format_failure(*effect, code),
        CrdtReply::NoResponse => "no response".into(),
    }
}

fn format_strong_operation(op: Op, operation: StrongOperation) -> String {
    let only_if = match operation.precondition() {
        StrongPrecondition::Always => String::new(),
        StrongPrecondition::Revision(revision) => format!(" if at revision {revision}"),
        StrongPrecondition::Absent => " if there is no value".into(),
        StrongPrecondition::Value(value) => format!(" if it is {value}"),
    };
    match operation {
        StrongOperation::Get => format!("get {op}"),
        StrongOperation::Put(_) => format!("put {op}{only_if}"),
        StrongOperation::Delete(_) => format!("delete {op}{only_if}"),
        StrongOperation::Check(_) => format!("check {op}{only_if}"),
        StrongOperation::Add(by) => format!("count {op}: {by:+}"),
    }
}

fn format_strong_result(result: &StrongResult) -> String {
    match result {
        StrongResult::Done { revision, before, sum: None } => {
            format!("revision {revision} after {before}")
        }
        StrongResult::Done { revision, before, sum: Some(sum) } => {
            format!("{sum}, revision {revision} after {before}")
        }
        StrongResult::Met { revision } => format!("met at revision {revision}"),
        StrongResult::NotMet { revision } => format!("rejected at revision {revision}"),
        StrongResult::Outdated => "rejected: the key has seen a higher fencing token".into(),
        StrongResult::Found { revision, value } => {
            let value = value.map_or("nothing".into(), |value| value.to_string());
            format!("found {value}, revision {revision}")
        }
        StrongResult::Failed { effect, code } => format_failure(*effect, code),
        StrongResult::NoResponse => "no response".into(),
    }
}

fn format_failure(effect: FailureEffect, code: &str) -> String {
    match effect {
        FailureEffect::NotApplied => format!("failed, not applied: {code}"),
        FailureEffect::Applied(count) => format!("failed, applied on {count}: {code}"),
        FailureEffect::Unknown => format!("failed, unknown: {code}"),
    }
}

/// Formats what a node holds. `content` is `None` if its record is unreadable.
fn format_holder(
    node: u32,
    is_owner: bool,
    content: Option<String>,
    context: &ContextRanges,
) -> String {
    let label = if is_owner { format!("n{node}") } else { format!("n{node} (not an owner)") };
    match content {
        None => format!("{label} cannot read its record"),
        Some(content) => format!("{label} holds {content}, context {}", format_context(context)),
    }
}

/// Joins the formatted items, or returns "nothing" if there are none.
fn format_list<T>(items: &[T], separator: &str, format_item: impl Fn(&T) -> String) -> String {
    if items.is_empty() { "nothing".into() } else { items.iter().map(format_item).join(separator) }
}

fn format_siblings(values: &[(u64, HistoryDot)]) -> String {
    format_list(values, ", ", |(value, dot)| format!("{value} ({})", format_dot(*dot)))
}

fn format_fields(fields: &[(String, CrdtValue)]) -> String {
    format_list(fields, ", ", |(path, value)| {
        let value = match value {
            CrdtValue::Number(number) | CrdtValue::Greatest(number) => number.to_string(),
            CrdtValue::Elements(elements) => format!("{{{}}}", elements.join(" ")),
            CrdtValue::IsOn(is_on) => if *is_on { "on" } else { "off" }.to_owned(),
            CrdtValue::Latest(op) => format!("value {op}"),
            CrdtValue::Values(ops) => format!("values {ops:?}"),
        };
        if path.is_empty() { value } else { format!("{path} {value}") }
    })
}

fn format_dot((node, incarnation, counter): HistoryDot) -> String {
    format!("n{node}:{incarnation}:{counter}")
}

fn format_context(ranges: &ContextRanges) -> String {
    format_list(ranges, " ", |(node, incarnation, after, up_to)| {
        format!("n{node}:{incarnation}:{}-{up_to}", after + 1)
    })
}
