//! Tests of `node/transport/src/small_file.rs`.

use std::{io, path::Path};

use atoll_transport::small_file::{SETTINGS_BYTES_MAX, in_short, read, read_text};

#[test]
fn a_reason_is_cut_between_letters() {
    assert_eq!(in_short("short"), "short");
    let long = in_short("ä".repeat(5000));
    assert!(long.starts_with("ää") && long.ends_with("… and so on") && long.len() < 2000);
}

/// The limit is exact, and a file without an end is a file that is too long.
#[test]
fn a_file_is_read_up_to_its_limit() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("file");
    for (length, fits) in [(0, true), (10, true), (11, false), (5000, false)] {
        std::fs::write(&path, vec![b'x'; length]).unwrap();
        match read_text(&path, 10) {
            Ok(text) => assert!(fits && text.len() == length),
            Err(error) => assert!(!fits && error.kind() == io::ErrorKind::FileTooLarge),
        }
    }
    let endless = read(Path::new("/dev/zero"), SETTINGS_BYTES_MAX).unwrap_err();
    assert_eq!(endless.kind(), io::ErrorKind::FileTooLarge);
    std::fs::write(&path, [0xff, 0xfe]).unwrap();
    assert_eq!(read_text(&path, 10).unwrap_err().kind(), io::ErrorKind::InvalidData);
    assert!(read(folder.path(), 10).is_err() && read(&folder.path().join("none"), 10).is_err());
}
