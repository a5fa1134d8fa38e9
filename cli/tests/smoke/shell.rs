//! Commands in a user's shell: slow readers, the variables of other programs, and fresh volumes.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    os::unix::fs::symlink,
    path::Path,
};

use rustix::fs::{OFlags, fcntl_setfl};

use crate::testnet::{ProcessTestnet, until};

/// Returns a pipe that takes no more bytes, and the number that it holds.
fn full_pipe(flags: OFlags) -> (io::PipeReader, io::PipeWriter, usize) {
    let (reader, mut writer) = io::pipe().expect("a pipe");
    fcntl_setfl(&writer, OFlags::NONBLOCK).expect("a valid descriptor");
    let filled = std::iter::from_fn(|| writer.write(&[b'-'; 512]).ok()).sum();
    fcntl_setfl(&writer, flags).expect("a valid descriptor");
    (reader, writer, filled)
}

/// Regression test: a command blocked its only thread while it printed, so its connections timed
/// out. Here a watch must receive a value and run its command while the reader takes nothing.
#[test]
fn command_keeps_running_while_its_reader_takes_nothing() {
    let (testnet, dir) = (ProcessTestnet::shared(1), tempfile::tempdir().expect("a directory"));
    testnet.create_bucket("slow-reader", "strong");
    testnet.ok(&["put", "k", "awaited", "--bucket", "slow-reader"]);
    // Some parents, such as Node.js, leave their pipes non-blocking.
    for flags in [OFlags::empty(), OFlags::NONBLOCK] {
        let (mut reader, writer, filled) = full_pipe(flags);
        let marker = dir.path().join(flags.bits().to_string());
        let exec = format!("touch {}", marker.display());
        let arguments = ["watch", "k", "--bucket", "slow-reader", "--count", "1", "--exec", &exec];
        let mut watch = testnet.command(&arguments).stdout(writer).spawn().expect("it runs");
        until("the watch has run its command", || marker.exists());
        let mut output = String::new();
        reader.read_to_string(&mut output).expect("text");
        assert!(output[filled..].ends_with("awaited\n"), "{}", &output[filled..]);
        assert!(watch.wait().expect("a child").success());
    }
}

/// Regression test: the nodes inherited the variables and rejected them as unknown settings.
#[test]
fn variables_of_the_application_do_not_stop_a_testnet_or_its_restore() {
    let variables =
        [("ATOLL_URL", "http://a"), ("ATOLL_LOG_FILE", "/no/log"), ("ATOLL_REDIS", "redis://a")];
    let testnet = ProcessTestnet::up_with(1, 30_980, &variables);
    let backup = testnet.dir().join("backup").display().to_string();
    testnet.ok(&["testnet", "env"]);
    testnet.ok(&["cluster", "backup", &backup]);
    testnet.ok(&["testnet", "down"]);

    // The data directory is a link to a volume, which a restore must stay on.
    let (data, volume) = (testnet.dir().join("n1/data"), testnet.dir().join("volume"));
    fs::rename(&data, &volume).and_then(|()| symlink(&volume, &data)).expect("writable");
    make_volume(&volume);
    testnet.ok(&["cluster", "restore", &backup, "--set-aside"]);
    assert!(data.is_symlink() && volume.join("store.aside-1/identity").exists());
    assert!(volume.join("lost+found").exists());
    testnet.ok(&["testnet", "up"]);
}

fn make_volume(dir: &Path) -> String {
    fs::create_dir_all(dir.join("lost+found")).expect("writable");
    fs::create_dir(dir.join("..2026_12_29.1")).expect("writable");
    symlink("..2026_12_29.1", dir.join("..data")).expect("writable");
    dir.display().to_string()
}

#[test]
fn directory_arguments_accept_a_fresh_volume() {
    let testnet = ProcessTestnet::up_with_partitions(1, 30_990, 16);
    let root = tempfile::tempdir().expect("a directory");
    let names = ["backup", "next", "cluster", "user", "testnet", "man"];
    let [backup, next, cluster, user, net, man] =
        names.map(|it| make_volume(&root.path().join(it)));
    for line in [
        format!("cluster backup {backup} --verify"),
        format!("cluster backup {next} --incremental {backup}"),
        format!("cluster init {cluster} --node 127.0.0.1:30999 --replicas 1"),
        format!("cluster client-cert {cluster} --name ann --out {user}"),
        format!("cluster renew {cluster} --all"),
        format!("testnet up --name volume --dir {net} -n 1 --replicas 1 --base-port 30970"),
        "testnet down volume --remove".into(),
        format!("man {man}"),
    ] {
        testnet.ok(&Vec::from_iter(line.split(' ')));
    }
    assert!(names.iter().all(|name| root.path().join(name).join("lost+found").exists()));
}
