//! Corruption of data at rest: the manifest, SSTables and the value log.

use std::collections::BTreeMap;

use crate::engine::image::{Image, OpenOutcome, print_outcomes};

/// Flips bits throughout the files of a cleanly closed store, then opens and reads it.
#[test]
#[ignore = "slow"]
fn flipped_bit_at_rest_costs_at_most_one_row() {
    const BITS_PER_FILE: usize = 30;
    let image = Image::create(600, 500, 40 << 10, true);
    let mut outcomes: BTreeMap<(String, OpenOutcome), usize> = BTreeMap::new();
    let files = image.files("store");
    for kind in ["manifest", "table-", "index-", "log-"] {
        let exists = files.iter().any(|(path, _)| path.to_string_lossy().contains(kind));
        assert!(exists, "no {kind} among {files:?}");
    }
    for (file, length) in files {
        let bytes = image.bytes(&file);
        for number in 0..BITS_PER_FILE.min(bytes.len()) {
            let mut damaged = bytes.clone();
            // Spread the positions over the file, including both ends.
            let at = number * (bytes.len() - 1) / (BITS_PER_FILE - 1).max(1);
            damaged[at] ^= 1 << (number % 8);
            let outcome = image.open_with(&file, &damaged);
            let name = file.file_name().unwrap_or_default().to_string_lossy();
            let kind = format!("{name} ({} KiB)", length / 1024);
            *outcomes.entry((kind, outcome)).or_default() += 1;
            assert!(outcome <= OpenOutcome::OneRowDamaged, "{} at {at}: {outcome}", file.display());
        }
    }
    print_outcomes("one flipped bit at rest", &outcomes);
}
