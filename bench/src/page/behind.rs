//! The chart of how many versions stale reads missed. One version suggests replication lag; many
//! suggest a partitioned replica.

use super::{
    axis::{Axis, AxisScale},
    drawing::{SvgDrawing, TextAnchor},
    figure::{ChartLayout, PageFigure},
};
use crate::{
    BenchReport, SummaryTable,
    format::{grouped, percent},
};

/// The stale reads that missed a given range of versions.
struct LagGroup {
    name: String,
    reads: u64,
}

/// Returns the chart, or `None` if no read was stale.
pub fn figure(report: &BenchReport) -> Option<PageFigure> {
    let staleness = &report.staleness;
    if staleness.stale == 0 || staleness.behind.is_empty() {
        return None;
    }
    let groups = groups(staleness.behind.iter().map(|(behind, reads)| (*behind, *reads)));
    let share = |reads: u64| percent(reads as f64 / staleness.checked.max(1) as f64);
    let row = |group: &LagGroup| [group.name.clone(), grouped(group.reads), share(group.reads)];
    let mut caption = format!(
        "Of {} checked reads, {} were stale. Fresh reads are omitted to keep the bars visible.",
        grouped(staleness.checked),
        grouped(staleness.stale)
    );
    if staleness.behind_at_least {
        caption += &format!(
            " Only {} versions per key are tracked, so the last bar means \"or more\".",
            staleness.remembered
        );
    }
    Some(PageFigure {
        title: "Versions missed by stale reads".into(),
        caption,
        series: Vec::new(),
        drawings: [ChartLayout::Half, ChartLayout::Narrow]
            .map(|layout| draw(&groups, layout, share)),
        is_half: true,
        table: SummaryTable::new(
            ["versions behind", "reads", "% of checked"],
            groups.iter().map(row).collect(),
        ),
    })
}

/// Groups stale reads by missed versions: 1 to 4 individually, then 5 to 8, 9 to 16, and so on.
fn groups(behind: impl Iterator<Item = (u32, u64)>) -> Vec<LagGroup> {
    let mut counts: Vec<(u32, u32, u64)> = Vec::new();
    for (behind, reads) in behind {
        let to = if behind <= 4 { behind } else { behind.next_power_of_two() };
        let from = if behind <= 4 { behind } else { to / 2 + 1 };
        match counts.last_mut().filter(|last| last.0 == from) {
            Some(last) => last.2 += reads,
            None => counts.push((from, to, reads)),
        }
    }
    let group = |(from, to, reads): (u32, u32, u64)| {
        let name = if from == to { from.to_string() } else { format!("{from} to {to}") };
        LagGroup { name, reads }
    };
    counts.into_iter().map(group).collect()
}

fn draw(groups: &[LagGroup], layout: ChartLayout, share: impl Fn(u64) -> String) -> SvgDrawing {
    let step = (260.0 / groups.len() as f64).min(44.0);
    let (left, right) = (84.0, layout.width() - 150.0);
    let mut drawing = SvgDrawing::new(layout.width(), step * groups.len() as f64 + 22.0);
    let max_count = groups.iter().map(|group| group.reads).max().unwrap_or(1);
    let x = Axis::new(AxisScale::Linear, (0.0, max_count.max(1) as f64), (left, right));
    for (index, group) in groups.iter().enumerate() {
        let top = 8.0 + step * index as f64;
        let middle = top + step / 2.0 + 1.0;
        let end = x.at(group.reads as f64).max(left + 1.0); // at least one pixel wide
        let text = format!("{} ({} %)", grouped(group.reads), share(group.reads));
        drawing.text("", (left - 8.0, middle), TextAnchor::End, &group.name);
        let size = (end - left, step * 0.7);
        drawing.bar("bar stale", (left, top), size, &format!("{} behind: {text}", group.name));
        drawing.text("", (end + 8.0, middle), TextAnchor::Start, &text);
    }
    drawing.line("axis", (left, 2.0), (left, step * groups.len() as f64 + 8.0));
    drawing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_versions_share_a_bar() {
        let behind = [(1, 100), (2, 10), (4, 3), (5, 1), (8, 1), (9, 1), (16, 1), (17, 1), (64, 1)];
        let actual: Vec<_> =
            groups(behind.into_iter()).into_iter().map(|group| (group.name, group.reads)).collect();
        let expected = [
            ("1", 100),
            ("2", 10),
            ("4", 3),
            ("5 to 8", 2),
            ("9 to 16", 2),
            ("17 to 32", 1),
            ("33 to 64", 1),
        ];
        assert_eq!(actual, expected.map(|(name, reads)| (name.to_owned(), reads)));
    }
}
