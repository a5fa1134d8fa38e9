//! Invalid files. The program must name the file and exit with 2, without panicking, reading 100 MB
//! or echoing the invalid content.

use std::{fs, path::Path};

use crate::testnet::ProcessTestnet;

/// Returns named invalid contents for a file whose valid content is `good`.
fn invalid_contents(good: &[u8]) -> Vec<(&'static str, Vec<u8>)> {
    let deep = |open: &str, close: &str| {
        format!("{}{}", open.repeat(10_000), close.repeat(10_000)).into_bytes()
    };
    let mut noise: Vec<u8> =
        (0..2000u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    noise[0] = 0xff; // never valid UTF-8
    vec![
        ("nothing", Vec::new()),
        ("a half of itself", good[..good.len() / 2].to_vec()),
        ("noise", noise),
        ("zeros", vec![0; 500]),
        ("one line without an end", vec![b'a'; 200 << 10]),
        ("lists 10,000 deep", deep("[", "]")),
        ("a setting of lists 10,000 deep", [&b"format = "[..], &deep("[", "]")].concat()),
        ("tables 10,000 deep", [&b"format = "[..], &deep("{a=", "}")].concat()),
        ("a key 10,000 deep", [&b"format"[..], &b".a".repeat(10_000), b" = 1"].concat()),
        ("maps 10,000 deep", deep("{\"epoch\":", "}")),
        (
            "other types",
            b"format = [1]\ncluster = 7\nnode = { n = 1 }\nseeds = \"here\"\n".to_vec(),
        ),
        ("another language", b"{\"format\": 1, \"node\": \"n1\"}".to_vec()),
    ]
}

#[test]
fn invalid_files_are_rejected_with_their_name() {
    let testnet = ProcessTestnet::up(1, 27_100);
    testnet.ok(&["testnet", "kill", "--all"]);
    let config = testnet.node_config(1);
    let run = ["node", "run", "--config", config.to_str().expect("the path is UTF-8")];
    let cases: &[(&str, &[&str])] = &[
        ("n1/node.toml", &run),
        ("cluster.secret", &run),
        ("n1/node.pem", &run),
        ("n1/node.key", &run),
        ("ca.pem", &run),
        ("view.json", &run),
        ("n1/data/identity", &run),
        ("profile.toml", &["get", "k"]),
        ("user.pem", &["get", "k"]),
        ("user.key", &["get", "k"]),
        ("testnet.toml", &["testnet", "start", "n1"]),
    ];
    // a corrupt identity would be repaired from its copy
    fs::remove_file(testnet.dir().join("n1/data/identity.copy")).expect("the file is accessible");
    for (file, arguments) in cases {
        let path = testnet.dir().join(file);
        let good = fs::read(&path).expect("a file of the testnet");
        for (description, invalid) in invalid_contents(&good) {
            fs::write(&path, invalid).expect("the file is accessible");
            assert_refused(&testnet, arguments, file, description);
        }
        // a sparse 100 MB file, which uses memory only if it is read
        fs::File::create(&path)
            .and_then(|file| file.set_len(100 << 20))
            .expect("the file is accessible");
        assert_refused(&testnet, arguments, file, "100 MB");
        fs::write(&path, good).expect("the file is accessible");
    }
    testnet.ok(&["testnet", "start", "n1"]);
    testnet.ok(&["put", "k", "v"]);
}

fn assert_refused(testnet: &ProcessTestnet, arguments: &[&str], file: &str, description: &str) {
    let output = testnet.run(arguments);
    let excerpt = output.stderr.chars().take(300).collect::<String>();
    assert_eq!(output.code, 2, "{file} is {description}: {excerpt}");
    // the error names the data directory rather than the file in it
    let name = Path::new(file.trim_end_matches("/identity")).file_name().expect("a name");
    let name = name.to_str().expect("the name is UTF-8");
    assert!(
        output.stderr.contains(name),
        "{file} is {description}, and the error does not name it: {excerpt}"
    );
    assert!(!output.stderr.contains("panicked"), "{file} is {description}: {excerpt}");
    assert!(
        output.stderr.len() < 3000,
        "{file} is {description}: {} bytes of error",
        output.stderr.len()
    );
}
