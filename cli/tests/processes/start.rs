//! What a node refuses to start on: each with the path and the mend, and exit 2, or 10 if its disk is not to be trusted.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use crate::{
    lost::journal,
    testnet::{Testnet, edit},
};

fn refuses(testnet: &Testnet, node: u32, code: i32, words: &[&str]) {
    let config = testnet.node_config(node);
    let ran = testnet.run(&["node", "run", "--config", config.to_str().expect("plain path")]);
    assert_eq!(ran.code, code, "{ran:?}");
    for word in words {
        assert!(ran.stderr.contains(word), "{:?} does not speak of {word}", ran.stderr);
    }
}

#[test]
fn unsafe_or_wrong_settings_are_refused() {
    let testnet = Testnet::up(3, 24_000);
    // the directory is in use: this very node is running
    refuses(&testnet, 1, 2, &["another process", "n1/data"]);
    testnet.ok(&["testnet", "stop", "n1"]);

    let key = testnet.folder().join("n1/node.key");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).expect("ours");
    refuses(&testnet, 1, 2, &["node.key", "chmod 600"]);
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("ours");

    let config = testnet.node_config(1);
    edit(&config, "listen", "lisen");
    refuses(&testnet, 1, 2, &["lisen"]);
    edit(&config, "lisen", "listen");

    edit(&config, "node = \"n1\"", "node = \"n2\"");
    refuses(&testnet, 1, 2, &["not the certificate of n2"]);
    edit(&config, "node = \"n2\"", "node = \"n1\"");

    let identity = testnet.folder().join("n1/data/identity");
    let ours = fs::read_to_string(&identity).expect("ours");
    fs::remove_file(identity.with_extension("copy")).expect("ours"); // it would repair the edit
    edit(&identity, "format = ", "format = 99"); // 991, 992: of a build that is not written yet
    refuses(&testnet, 1, 2, &["data format 99"]);
    fs::write(&identity, ours).expect("ours");

    testnet.ok(&["testnet", "start", "n1"]);
}

/// Lists the name, mode, modification time and content of `path` and everything below it.
fn snapshot(path: &Path) -> Vec<(PathBuf, u32, SystemTime, Vec<u8>)> {
    let metadata = fs::metadata(path).expect("readable");
    let (mode, modified) = (metadata.permissions().mode(), metadata.modified().expect("supported"));
    let mut all = vec![(path.to_owned(), mode, modified, fs::read(path).unwrap_or_default())];
    for entry in fs::read_dir(path).into_iter().flatten() {
        all.extend(snapshot(&entry.expect("readable").path()));
    }
    all.sort();
    all
}

#[test]
fn old_data_directory_is_refused_and_left_untouched() {
    let testnet = Testnet::up_with_partitions(1, 24_010, 16);
    let folder = tempfile::tempdir().expect("a directory");
    let (backup, config) = (folder.path().join("backup"), testnet.node_config(1));
    let (backup, config) = (backup.to_str().expect("UTF-8"), config.to_str().expect("UTF-8"));
    testnet.ok(&["put", "key", "value"]);
    testnet.ok(&["cluster", "backup", backup]);
    testnet.ok(&["testnet", "stop", "n1"]);

    // Opening the directory would create the lock file and remove the permissions of others.
    let data = testnet.folder().join("n1/data");
    fs::remove_file(data.join("lock")).expect("writable");
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).expect("writable");
    let run = ["node", "run", "--config", config];
    let restore = ["cluster", "restore", backup, "--config", config, "--whole-cluster"];
    let set_aside = [&restore[..], &["--set-aside"]].concat();
    let recover = ["cluster", "recover", "--from", "n1", "--config", config, "--yes"];
    let assert_refused = |commands: &[&[&str]], found: &str| {
        let before = snapshot(&data);
        for command in commands {
            let ran = testnet.run(command);
            assert_eq!(ran.code, 2, "{ran:?}");
            for words in [found, "supports only format 6", "move the directory away"] {
                assert!(ran.stderr.contains(words), "no {words:?} in {ran:?}");
            }
            assert!(snapshot(&data) == before, "{command:?} modified the directory");
        }
    };

    let identity = data.join("identity");
    fs::remove_file(identity.with_extension("copy")).expect("writable");
    edit(&identity, "format = 6", "format = 4");
    assert_refused(&[&run, &restore, &set_aside, &recover], "data format 4");
    for format in 1..=3 {
        fs::write(&identity, format!("format = {format}")).expect("writable");
        assert_refused(&[&run], &format!("data format {format}"));
    }
    fs::remove_file(&identity).expect("writable");
    fs::create_dir(data.join("store/keyspaces")).expect("writable");
    assert_refused(&[&run, &restore, &set_aside], "a fjall store");
}

/// `up` used to issue new certificates first, and `start` gave a node without data the new format.
#[test]
fn testnet_with_an_old_data_directory_is_refused_as_a_whole() {
    let testnet = Testnet::up_with_partitions(2, 24_050, 16);
    testnet.ok(&["testnet", "stop", "--all"]);
    fs::remove_file(testnet.folder().join("n1/data/identity.copy")).expect("writable");
    edit(&testnet.folder().join("n1/data/identity"), "format = 6", "format = 4");
    fs::remove_dir_all(testnet.folder().join("n2/data")).expect("writable");
    let nodes = || ["n1", "n2"].map(|node| snapshot(&testnet.folder().join(node)));
    let before = nodes();
    for command in [&["testnet", "up"][..], &["testnet", "start", "n2"]] {
        let ran = testnet.run(command);
        assert_eq!(ran.code, 2, "{ran:?}");
        assert!(ran.stderr.contains("data format 4") && ran.stderr.contains("--remove"), "{ran:?}");
        assert!(nodes() == before, "{command:?} modified a node");
    }
}

/// A journal without its tail opens without a word; our mark outside it tells. A single node has nobody to ask what is
/// missing, and says what can be done.
#[test]
fn a_single_node_that_lost_something_does_not_serve() {
    let testnet = Testnet::up(1, 24_020);
    for number in 0..20 {
        testnet.ok(&["put", &format!("k{number}"), "v"]);
    }
    testnet.ok(&["testnet", "kill", "n1"]);
    let journal = journal(&testnet, 1);
    let bytes = fs::read(&journal).expect("ours");
    // what was written ends where only zeros follow; take away its last third
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    fs::write(&journal, &bytes[..used - used / 3]).expect("ours");
    // the engine would otherwise restore the keys from their copy
    let name = journal.file_name().expect("a file").to_string_lossy().replace("log-", "keys-");
    fs::write(journal.with_file_name(name), b"").expect("ours");
    refuses(&testnet, 1, 10, &["lost its newest commits", "--first-start"]);
    refuses(&testnet, 1, 10, &["lost its newest commits"]); // it does not forget
    fs::remove_dir_all(testnet.folder().join("n1/data")).expect("ours");
    refuses(&testnet, 1, 10, &["is empty", "--first-start"]);
}

/// The directory of a node that runs was copied, and somebody starts the copy: it cannot have the address, and says whose
/// it is and where the original lies. With another address it is told which one the others know.
#[test]
fn a_copy_of_a_running_node_is_refused() {
    let testnet = Testnet::up(3, 24_600);
    let (original, copy) = (testnet.folder().join("n1"), testnet.folder().join("copy"));
    copy_folder(&original, &copy);
    let config = copy.join("node.toml");
    let text = fs::read_to_string(&config).expect("ours");
    let inside = |folder: &Path| folder.to_str().expect("plain path").to_owned();
    fs::write(&config, text.replace(&inside(&original), &inside(&copy))).expect("ours");
    let start = |config: &Path| {
        let ran = testnet.run(&["node", "run", "--config", &inside(config)]);
        assert_eq!(ran.code, 2, "{ran:?}");
        ran.stderr
    };
    let refused = start(&config);
    for word in ["copy/data is a copy of", "n1/data", "127.0.0.1:24600"] {
        assert!(refused.contains(word), "{refused:?} does not speak of {word}");
    }
    edit(&config, "127.0.0.1:24600", "127.0.0.1:24650");
    let refused = start(&config);
    for word in ["127.0.0.1:24600", "127.0.0.1:24650", "copy"] {
        assert!(refused.contains(word), "{refused:?} does not speak of {word}");
    }
    assert!(testnet.until_ok(&["status"]).contains("n1"), "nobody was disturbed");
}

pub fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("ours");
    for entry in fs::read_dir(from).expect("ours").flatten() {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_folder(&from, &to);
        } else {
            fs::copy(&from, &to).expect("ours");
        }
    }
}
