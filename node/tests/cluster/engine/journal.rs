//! Damage to the end of the engine's log, which is in no table.

use std::{collections::BTreeMap, ops::Range, path::PathBuf};

use crate::engine::image::{Image, Led, table};

/// A part of a frame, by name, and where it lies.
type Field = (&'static str, Range<usize>);

/// A store whose newest commits lie in the log alone, as small as its frames allow.
fn image() -> (Image, PathBuf, Vec<Vec<Field>>) {
    let image = Image::of(120, 40, 4, false);
    let mut logs = image.files("log-");
    assert_eq!(logs.len(), 1, "{logs:?}");
    let (log, _) = logs.remove(0);
    let frames = frames(&image.bytes(&log));
    assert!(frames.len() >= 120, "{} frames", frames.len());
    (image, log, frames)
}

/// The file is laid out beyond its last frame. Nothing is lost with those zeros.
fn without_zero_fill(mut bytes: Vec<u8>, frames: &[Vec<Field>]) -> Vec<u8> {
    let (_, checksum) = frames.last().and_then(|frame| frame.last()).expect("there are frames");
    assert!(bytes.split_off(checksum.end).iter().all(|byte| *byte == 0));
    bytes
}

const BEGIN: [(&str, usize); 4] =
    [("magic", 4), ("length", 4), ("number", 8), ("number of the last safe batch", 8)];
const ROW: [(&str, usize); 3] =
    [("row: tag", 1), ("row: length of the name", 2), ("row: length of the value", 4)];

/// The frames of a log, each as its fields: a header, rows, and a checksum over both.
fn frames(bytes: &[u8]) -> Vec<Vec<Field>> {
    let number = |range: Range<usize>| {
        bytes[range].iter().rev().fold(0usize, |number, byte| number << 8 | usize::from(*byte))
    };
    let (mut frames, mut at) = (Vec::new(), 0);
    while bytes.get(at..at + 4) == Some(b"ATLB") {
        let mut frame = Vec::new();
        for (name, length) in BEGIN {
            push(&mut frame, &mut at, name, length);
        }
        let end = at + number(frame[1].1.clone());
        while at < end {
            for (name, length) in ROW {
                push(&mut frame, &mut at, name, length);
            }
            let (name, value) = (number(at - 6..at - 4), number(at - 4..at));
            push(&mut frame, &mut at, "row: name", name);
            push(&mut frame, &mut at, "row: value", value);
        }
        push(&mut frame, &mut at, "checksum", 8);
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
fn a_flipped_bit_in_the_journal_is_noticed() {
    let (image, journal, frames) = image();
    let bytes = without_zero_fill(image.bytes(&journal), &frames);
    let mut led: BTreeMap<(String, Led), usize> = BTreeMap::new();
    let mut silent = Vec::new();
    for number in [frames.len() / 4, frames.len() / 2, frames.len() - 1] {
        for (name, range) in frames[number].iter().filter(|(_, range)| !range.is_empty()) {
            for at in places(range) {
                for bit in [1, 6] {
                    let mut damaged = bytes.clone();
                    damaged[at] ^= 1 << bit;
                    let came = image.with(&journal, &damaged);
                    *led.entry(((*name).to_owned(), came)).or_default() += 1;
                    if came == Led::Silent {
                        silent.push(format!(
                            "{name} of frame {number}, byte {}, bit {bit}",
                            at - range.start
                        ));
                    }
                }
            }
        }
    }
    table("one bit of the journal", &led);
    assert!(silent.is_empty(), "{silent:#?}");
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

        if cut % 8 != 0 {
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
