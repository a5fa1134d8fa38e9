//! Damage to what lies at rest: the manifest, tables, and values that lie apart from them.

use std::collections::BTreeMap;

use crate::engine::image::{Image, Led, table};

/// Bits turned over all over the tables and the values of a store that was closed in order, and then opened and read.
#[test]
fn flipped_bit_at_rest_costs_at_most_one_row() {
    const BITS_PER_FILE: usize = 30;
    let image = Image::of(600, 500, 40 << 10, true);
    let mut led: BTreeMap<(String, Led), usize> = BTreeMap::new();
    let files = image.files("store");
    for kind in ["manifest", "table-", "index-", "log-"] {
        let is_there = files.iter().any(|(path, _)| path.to_string_lossy().contains(kind));
        assert!(is_there, "no {kind} among {files:?}");
    }
    for (file, length) in files {
        let bytes = image.bytes(&file);
        for number in 0..BITS_PER_FILE.min(bytes.len()) {
            let mut damaged = bytes.clone();
            // spread over the file, the two ends included
            let at = number * (bytes.len() - 1) / (BITS_PER_FILE - 1).max(1);
            damaged[at] ^= 1 << (number % 8);
            let came = image.with(&file, &damaged);
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let kind = format!("{name} ({} KiB)", length / 1024);
            *led.entry((kind, came)).or_default() += 1;
            assert!(came <= Led::OneRowDamaged, "{} at {at}: {came}", file.display());
        }
    }
    table("one bit at rest", &led);
}
