//! How far behind stale reads were. One version late is a delay; many are a replica that was cut off.

use super::{
    axis::{Axis, Scale},
    drawing::{Anchor, Drawing},
    figure::{Figure, Room},
};
use crate::{
    Report, Table,
    format::{grouped, percent},
};

/// Stale reads that missed from so many to so many versions.
struct Group {
    name: String,
    reads: u64,
}

/// The figure; `None` if no read was stale: that needs no picture.
pub fn figure(report: &Report) -> Option<Figure> {
    let found = &report.staleness;
    if found.stale == 0 || found.behind.is_empty() {
        return None;
    }
    let groups = groups(found.behind.iter().map(|(behind, reads)| (*behind, *reads)));
    let share = |reads: u64| percent(reads as f64 / found.judged.max(1) as f64);
    let row = |group: &Group| [group.name.clone(), grouped(group.reads), share(group.reads)];
    let mut caption = format!(
        "Of {} judged reads, {} were stale. The others are left out, or nothing else could be seen.",
        grouped(found.judged),
        grouped(found.stale)
    );
    if found.behind_at_least {
        caption += &format!(
            " Per key {} versions are remembered: the last bar means \"or more\".",
            found.remembered
        );
    }
    Some(Figure {
        title: "How many versions stale reads were behind".into(),
        caption,
        series: Vec::new(),
        drawings: [Room::Half, Room::Narrow].map(|room| draw(&groups, room, share)),
        is_half: true,
        table: Table::new(
            ["versions behind", "reads", "% of judged"],
            groups.iter().map(row).collect(),
        ),
    })
}

/// 1, 2, 3 and 4 stand alone; beyond, each group is twice as wide as the one before: 5 to 8, 9 to 16, ...
fn groups(behind: impl Iterator<Item = (u32, u64)>) -> Vec<Group> {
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
        Group { name, reads }
    };
    counts.into_iter().map(group).collect()
}

fn draw(groups: &[Group], room: Room, share: impl Fn(u64) -> String) -> Drawing {
    let step = (260.0 / groups.len() as f64).min(44.0);
    let (left, right) = (84.0, room.width() - 150.0);
    let mut drawing = Drawing::new(room.width(), step * groups.len() as f64 + 22.0);
    let most = groups.iter().map(|group| group.reads).max().unwrap_or(1);
    let x = Axis::new(Scale::Linear, (0.0, most.max(1) as f64), (left, right));
    for (index, group) in groups.iter().enumerate() {
        let top = 8.0 + step * index as f64;
        let middle = top + step / 2.0 + 1.0;
        let end = x.at(group.reads as f64).max(left + 1.0); // a single read is to be seen
        let said = format!("{} ({} %)", grouped(group.reads), share(group.reads));
        drawing.text("", (left - 8.0, middle), Anchor::End, &group.name);
        let size = (end - left, step * 0.7);
        drawing.bar("bar stale", (left, top), size, &format!("{} behind: {said}", group.name));
        drawing.text("", (end + 8.0, middle), Anchor::Start, &said);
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
        let found: Vec<_> =
            groups(behind.into_iter()).into_iter().map(|it| (it.name, it.reads)).collect();
        let expected = [
            ("1", 100),
            ("2", 10),
            ("4", 3),
            ("5 to 8", 2),
            ("9 to 16", 2),
            ("17 to 32", 1),
            ("33 to 64", 1),
        ];
        assert_eq!(found, expected.map(|(name, reads)| (name.to_owned(), reads)));
    }
}
