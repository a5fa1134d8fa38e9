//! Damage to the end of the engine's log, which is in no table.

use std::{collections::BTreeMap, ops::Range, path::PathBuf};

use crate::engine::image::{Image, Led, table};

/// A part of a frame, by name, and where it lies.
type Field = (&'static str, Range<usize>);

/// A store whose newest commits lie in the log alone, each with a short and a long value.
fn image() -> (Image, PathBuf, Vec<Vec<Field>>) {
    let image = Image::of(120, 40, 60, false);
    let mut logs = image.files("log-");
    assert_eq!(logs.len(), 1, "{logs:?}");
    let (log, _) = logs.remove(0);
    let frames = frames(&image.bytes(&log));
    assert!(frames.len() >= 120, "{} frames", frames.len());
    (image, log, frames)
}

/// The file is laid out beyond its last frame. Nothing is lost with those zeros.
fn without_zero_fill(mut bytes: Vec<u8>, frames: &[Vec<Field>]) -> Vec<u8> {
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

/// The frames of a log, each as its fields: a header, a directory of rows, and the long values.
fn frames(bytes: &[u8]) -> Vec<Vec<Field>> {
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

fn push(frame: &mut Vec<Field>, at: &mut usize, name: &'static str, length: usize) {
    frame.push((name, *at..*at + length));
    *at += length;
}

/// One bit turned over in each field of an early frame, one in the middle and the last one.
#[test]
fn flipped_bit_in_the_journal_costs_at_most_one_row() {
    let (image, journal, frames) = image();
    let bytes = without_zero_fill(image.bytes(&journal), &frames);
    let mut led: BTreeMap<(String, Led), usize> = BTreeMap::new();
    let mut worse = Vec::new();
    for number in [frames.len() / 4, frames.len() / 2, frames.len() - 1] {
        for (name, range) in frames[number].iter().filter(|(_, range)| !range.is_empty()) {
            for at in places(range) {
                for bit in [1, 6] {
                    let mut damaged = bytes.clone();
                    damaged[at] ^= 1 << bit;
                    let came = image.with(&journal, &damaged);
                    *led.entry(((*name).to_owned(), came)).or_default() += 1;
                    if came > Led::OneRowDamaged {
                        worse.push(format!(
                            "{name} of frame {number}, byte {}, bit {bit}",
                            at - range.start
                        ));
                    }
                }
            }
        }
    }
    table("one bit of the journal", &led);
    assert!(worse.is_empty(), "{worse:#?}");
}

/// Of a field the first and the last byte.
fn places(range: &Range<usize>) -> Vec<usize> {
    let last = range.end - 1;
    if last == range.start { vec![last] } else { vec![range.start, last] }
}

/// The journal ends at any byte of its last two commits, and at any frame before them.
#[test]
fn a_journal_that_is_cut_is_noticed() {
    let (image, journal, frames) = image();
    let bytes = without_zero_fill(image.bytes(&journal), &frames);
    let begin = |frame: usize| frames[frame][0].1.start;
    let cuts = (0..frames.len()).step_by(10).map(begin).chain(begin(frames.len() - 2)..bytes.len());
    let mut led: BTreeMap<(String, Led), usize> = BTreeMap::new();
    for cut in cuts {
        let came = image.with(&journal, &bytes[..cut]);
        *led.entry(("cut short".to_owned(), came)).or_default() += 1;
        assert!(matches!(came, Led::LossNoticed | Led::EngineRefuses), "cut at {cut}: {came}");

        // Zeros that change at most one bit lose nothing.
        if cut % 8 != 0 || bytes[cut..].iter().map(|byte| byte.count_ones()).sum::<u32>() < 2 {
            continue;
        }
        let mut zeroed = bytes.clone();
        zeroed[cut..].fill(0);
        let came = image.with(&journal, &zeroed);
        *led.entry(("zeros from there".to_owned(), came)).or_default() += 1;
        assert!(matches!(came, Led::LossNoticed | Led::EngineRefuses), "zeros from {cut}: {came}");
    }
    assert_eq!(image.with(&journal, &bytes), Led::Whole, "undamaged");
    table("a journal cut short", &led);
}
