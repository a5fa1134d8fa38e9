//! Reports inaccurate receipts. The recorder validates each receipt, and this check only collects
//! its findings.

use crate::{
    history::RegisterReply,
    history_index::HistoryIndex,
    verdict::{Findings, Property},
};

pub(crate) fn check(history: &HistoryIndex, findings: &mut Findings) {
    for entry in &history.entries {
        findings.step();
        if let RegisterReply::Stored { receipt_error: Some(problem), .. } = &entry.reply {
            let description = || format!("its receipt is inaccurate: {problem}");
            findings.add(
                Property::ReceiptsAccurate,
                history.key_of(entry),
                &[entry.op],
                description,
            );
        }
    }
}
