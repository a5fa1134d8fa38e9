//! Verifies at the system call level that writes are fsynced before they are acknowledged.
//!
//! A preloaded library, compiled by the test, makes `fdatasync` and `fsync` fail once a trigger
//! file exists. A node that acknowledged without syncing would not notice. The node must instead
//! reject the write and stop.

use std::process::Command;

use crate::testnet::{ProcessTestnet, until};

const SHIM: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <unistd.h>
static int failing(void) {
    const char *file = getenv("SHIM_SYNC_FAILS_IF");
    return file && access(file, F_OK) == 0;
}
int fdatasync(int fd) {
    if (failing()) { errno = EIO; return -1; }
    return ((int (*)(int))dlsym(RTLD_NEXT, "fdatasync"))(fd);
}
int fsync(int fd) {
    if (failing()) { errno = EIO; return -1; }
    return ((int (*)(int))dlsym(RTLD_NEXT, "fsync"))(fd);
}
"#;

/// Acknowledged writes survive a power failure of all nodes.
///
/// Removing the sync before the acknowledgement, anywhere between the store and the system call,
/// makes this fail.
#[test]
#[cfg(target_os = "linux")]
fn write_is_not_acknowledged_if_fsync_fails() {
    let dir = tempfile::tempdir().expect("a directory");
    let (source, library, trigger) =
        (dir.path().join("shim.c"), dir.path().join("shim.so"), dir.path().join("fail"));
    std::fs::write(&source, SHIM).expect("writable");
    let compiled = Command::new("cc")
        .args(["-std=c23", "-shared", "-fPIC", "-O1", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .status()
        .expect("a C compiler");
    assert!(compiled.success());

    let text = |path: &std::path::Path| path.to_str().expect("the path is UTF-8").to_owned();
    let testnet = ProcessTestnet::up_with(
        1,
        23_200,
        &[("LD_PRELOAD", &text(&library)), ("SHIM_SYNC_FAILS_IF", &text(&trigger))],
    );
    testnet.ok(&["put", "before", "kept"]);
    std::fs::write(&trigger, "").expect("writable");
    let refused = testnet.run(&["put", "after", "lost"]);
    assert_ne!(refused.code, 0, "acknowledged without a sync: {refused:?}");

    std::fs::remove_file(&trigger).expect("the file exists");
    until("the node stops and logs the cause", || testnet.log(1).contains("storage failed"));
    let stopped = testnet.run(&["testnet", "status"]);
    assert_eq!(stopped.code, 5, "the node must have stopped: {stopped:?}");
    testnet.ok(&["testnet", "start", "n1"]);
    assert!(testnet.ok(&["get", "before"]).contains("kept"));
}
