//! Corruption of the part of the WAL that has not been flushed to SSTables.

use std::{collections::BTreeMap, ops::Range, path::PathBuf};

use crate::engine::image::{Image, OpenOutcome, print_outcomes};

/// The name and byte range of a field in a frame.
type FrameField = (&'static str, Range<usize>);

/// Creates a store whose newest commits are only in the WAL, each with a short and a long value.
fn image() -> (Image, PathBuf, Vec<Vec<FrameField>>) {
    let image = Image::create(120, 40, 220, false);
    let mut logs = image.files("log-");
    assert_eq!(logs.len(), 1, "{logs:?}");
    let (log, _) = logs.remove(0);
    let frames = frames(&image.bytes(&log));
    assert!(frames.len() >= 120, "{} frames", frames.len());
    (image, log, frames)
}

/// Removes the preallocated zeros after the last frame, which hold no data.
fn without_zero_fill(mut bytes: Vec<u8>, frames: &[Vec<FrameField>]) -> Vec<u8> {
    let (_, values) = frames.last().and_then(|frame| frame.last()).expect("there are frames");
    assert!(bytes.split_off(values.end).iter().all(|byte| *byte == 0));
    bytes
}

const HEADER: [(&str, usize); 8] = [
    ("magic", 4),
    ("offset", 4),
    ("length of the directory", 4),
    ("length of the values", 4),
    ("number", 8),
    ("number of the last synced batch", 8),
    ("checksum of the directory", 8),
    ("checksum of the header", 8),
];

/// Splits a WAL into frames and their fields: a header, a directory of rows, and the long values.
fn frames(bytes: &[u8]) -> Vec<Vec<FrameField>> {
    let number = |range: Range<usize>| {
        bytes[range].iter().rev().fold(0usize, |number, byte| number << 8 | usize::from(*byte))
    };
    let (mut frames, mut at) = (Vec::new(), 0);
    while bytes.get(at..at + 4) == Some(b"ATLB") {
        let mut frame = Vec::new();
        for (name, length) in HEADER {
            push(&mut frame, &mut at, name, length);
        }
        let (directory, values) = (number(frame[2].1.clone()), number(frame[3].1.clone()));
        push(&mut frame, &mut at, "directory", directory);
        push(&mut frame, &mut at, "values", values);
        at = at.next_multiple_of(8);
        frames.push(frame);
    }
    frames
}

fn push(frame: &mut Vec<FrameField>, at: &mut usize, name: &'static str, length: usize) {
    frame.push((name, *at..*at + length));
    *at += length;
}

/// Flips one bit in each field of an early frame, a middle frame and the last frame.
#[test]
fn flipped_bit_in_the_wal_costs_at_most_one_row() {
    let (image, wal_path, frames) = image();
    let bytes = without_zero_fill(image.bytes(&wal_path), &frames);
    let mut outcomes: BTreeMap<(String, OpenOutcome), usize> = BTreeMap::new();
    let mut violations = Vec::new();
    for number in [frames.len() / 4, frames.len() / 2, frames.len() - 1] {
        for (name, range) in frames[number].iter().filter(|(_, range)| !range.is_empty()) {
            for at in edge_offsets(range) {
                for bit in [1, 6] {
                    let mut damaged = bytes.clone();
                    damaged[at] ^= 1 << bit;
                    let outcome = image.open_with(&wal_path, &damaged);
                    *outcomes.entry(((*name).to_owned(), outcome)).or_default() += 1;
                    if outcome > OpenOutcome::OneRowDamaged {
                        violations.push(format!(
                            "{name} of frame {number}, byte {}, bit {bit}",
                            at - range.start
                        ));
                    }
                }
            }
        }
    }
    print_outcomes("one flipped bit in the WAL", &outcomes);
    assert!(violations.is_empty(), "{violations:#?}");
}

/// Returns the offsets of the first and last byte of a field.
fn edge_offsets(range: &Range<usize>) -> Vec<usize> {
    let last = range.end - 1;
    if last == range.start { vec![last] } else { vec![range.start, last] }
}

/// Truncates the WAL at every byte of its last two commits, and at frame boundaries before them.
#[test]
fn truncated_wal_is_detected() {
    let (image, wal_path, frames) = image();
    let bytes = without_zero_fill(image.bytes(&wal_path), &frames);
    let frame_start = |frame: usize| frames[frame][0].1.start;
    let cuts = (0..frames.len())
        .step_by(10)
        .map(frame_start)
        .chain(frame_start(frames.len() - 2)..bytes.len());
    let mut outcomes: BTreeMap<(String, OpenOutcome), usize> = BTreeMap::new();
    for cut in cuts {
        let outcome = image.open_with(&wal_path, &bytes[..cut]);
        *outcomes.entry(("truncated".to_owned(), outcome)).or_default() += 1;
        assert!(
            matches!(outcome, OpenOutcome::LossDetected | OpenOutcome::EngineRefuses),
            "cut at {cut}: {outcome}"
        );

        // Zeros that change at most one bit lose nothing.
        if cut % 8 != 0 || bytes[cut..].iter().map(|byte| byte.count_ones()).sum::<u32>() < 2 {
            continue;
        }
        let mut zeroed = bytes.clone();
        zeroed[cut..].fill(0);
        let outcome = image.open_with(&wal_path, &zeroed);
        *outcomes.entry(("tail zeroed".to_owned(), outcome)).or_default() += 1;
        assert!(
            matches!(outcome, OpenOutcome::LossDetected | OpenOutcome::EngineRefuses),
            "zeros from {cut}: {outcome}"
        );
    }
    assert_eq!(image.open_with(&wal_path, &bytes), OpenOutcome::Intact, "undamaged");
    print_outcomes("truncated WAL", &outcomes);
}
