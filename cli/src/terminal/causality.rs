//! Formats the versions of a key and its vector clock, for `get -v` and `siblings`.

use atoll_client::{NodeId, ReadReply, ReadValue, Sibling};
use atoll_output::vector_clock::{self, ClockEntry};
use itertools::Itertools;

/// Returns the values of a read that have a version of their own, in the order in which they are
/// numbered. Other kinds merge concurrent updates into one value.
pub fn versions(read_value: &ReadValue) -> &[Sibling] {
    match read_value {
        ReadValue::Register(siblings) => siblings,
        ReadValue::Lww(value) => value.as_slice(),
        _ => &[],
    }
}

/// Lists the siblings that are concurrent with sibling `number` of `count`, e.g. `1-2, 4`. These
/// are all the others, because a write removes every version that it has observed.
pub fn concurrent_with(number: usize, count: usize) -> String {
    let ranges = [[1, number - 1], [number + 1, count]]
        .map(|range| range.map(|end| end as u64))
        .into_iter()
        .filter(|[first, last]| first <= last)
        .collect_vec();
    if ranges.is_empty() { "-".into() } else { format_ranges(&ranges) }
}

/// Returns the vector clock of a read with one line per node, or no lines if it has none.
pub fn clock_lines(read: &ReadReply) -> Vec<String> {
    format_clock(&vector_clock::for_read(read), versions(&read.value))
}

fn format_clock(clock: &[ClockEntry], versions: &[Sibling]) -> Vec<String> {
    let row = |ClockEntry { actor, ranges }: &ClockEntry| {
        let node = match actor.incarnation {
            0 => NodeId(actor.node).to_string(),
            incarnation => format!("{} (incarnation {incarnation})", NodeId(actor.node)),
        };
        let numbered = (1..).zip(versions).filter(|(_, version)| version.dot.actor == *actor);
        let numbers = numbered.map(|(number, _)| number).collect_vec();
        let note = match (versions.len(), numbers.len()) {
            (_, 0) => String::new(),
            (1, _) => "wrote the current value".into(),
            (_, 1) => format!("wrote sibling {}", numbers[0]),
            _ => format!("wrote siblings {}", format_ranges(&to_ranges(&numbers))),
        };
        [node, format_ranges(ranges), note]
    };
    let rows = clock.iter().map(row).collect_vec();
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let node_width = width(0);
    let ranges_width = width(1);
    let lines = rows.iter().map(|[node, ranges, note]| {
        format!("  {node:node_width$}  {ranges:ranges_width$}  {note}").trim_end().to_owned()
    });
    let heading = (!rows.is_empty()).then(|| {
        "vector clock (sequence numbers of the writes seen, per node; not timestamps):".into()
    });
    heading.into_iter().chain(lines).collect()
}

/// Groups ascending numbers into ranges of consecutive ones.
fn to_ranges(numbers: &[u64]) -> Vec<[u64; 2]> {
    let runs = numbers.chunk_by(|previous, next| previous + 1 == *next);
    runs.map(|run| [run[0], run[run.len() - 1]]).collect()
}

fn format_ranges(ranges: &[[u64; 2]]) -> String {
    let format = |[first, last]: &[u64; 2]| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    ranges.iter().map(format).join(", ")
}

#[cfg(test)]
mod tests {
    use atoll_client::{Actor, Dot};

    use super::*;

    #[test]
    fn each_sibling_is_concurrent_with_all_others() {
        assert_eq!(concurrent_with(1, 1), "-");
        assert_eq!(concurrent_with(1, 2), "2");
        assert_eq!(concurrent_with(3, 4), "1-2, 4");
        assert_eq!(concurrent_with(100, 100), "1-99");
    }

    #[test]
    fn consecutive_numbers_form_ranges() {
        assert_eq!(to_ranges(&[1, 2, 3, 5, 7, 8]), [[1, 3], [5, 5], [7, 8]]);
    }

    #[test]
    fn clock_shows_gaps_incarnations_and_the_writer_of_each_sibling() {
        let (n1, n2, n3) = (Actor::new(1, 0), Actor::new(2, 1), Actor::new(3, 0));
        let clock = [(n1, vec![[3, 5], [9, 9]]), (n2, vec![[1, 1]]), (n3, vec![[1, 2]])]
            .map(|(actor, ranges)| ClockEntry { actor, ranges });
        let siblings = [(n1, 5), (n1, 9), (n2, 1)].map(|(actor, counter)| Sibling {
            dot: Dot { actor, counter },
            value: "x".into(),
            written_ms: 0,
            expires_ms: None,
        });
        let expected = [
            "  n1                  3-5, 9  wrote siblings 1-2",
            "  n2 (incarnation 1)  1       wrote sibling 3",
            "  n3                  1-2",
        ];
        assert_eq!(format_clock(&clock, &siblings)[1..], expected);
        assert!(format_clock(&[], &[]).is_empty());
    }
}
