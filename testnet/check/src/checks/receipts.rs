//! Reports inaccurate receipts. The recorder validates the receipt of each write, and this check
//! collects its findings. The age in the receipt of a read must not exceed the read's bound.

use crate::{
    history::RegisterReply,
    history_index::HistoryIndex,
    verdict::{CheckResult, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut CheckResult) {
    for entry in &history.entries {
        findings.step();
        if let (Some(bound_ms), Some(age_us)) = (entry.levels.max_staleness_ms, entry.proven_age_us)
            && age_us > u64::from(bound_ms) * 1000
        {
            findings.add(
                Property::BoundedStaleness,
                history.key_of(entry),
                &[entry.op],
                format_args!(
                    "its receipt states an age of {age_us} µs, above the bound of {bound_ms} ms"
                ),
            );
        }
        if let RegisterReply::Stored { receipt_error: Some(problem), .. } = &entry.reply {
            let description = format_args!("its receipt is inaccurate: {problem}");
            findings.add(
                Property::ReceiptsAccurate,
                history.key_of(entry),
                &[entry.op],
                description,
            );
        }
    }
}
