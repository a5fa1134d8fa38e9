//! `atoll top`, the slow-request log and the metrics of buckets.

use serde_json::Value;

use crate::testnet::{ProcessTestnet, until};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn top(testnet: &ProcessTestnet, options: &str) -> Value {
    let line = format!("top --wait -o json {options}");
    serde_json::from_str(&testnet.ok(&words(line.trim_end()))).expect("JSON")
}

/// Returns the bucket and the key of the first row of a ranking.
fn first(activity: &Value, ranking: &str) -> String {
    let row = &activity[ranking][0];
    format!("{}/{}", row["bucket"].as_str().unwrap_or("-"), row["key"].as_str().unwrap_or("-"))
}

#[test]
fn top_names_the_extreme_keys_in_the_buckets_that_the_user_may_read() {
    let testnet = ProcessTestnet::up_without_collection(3, 32_500);
    let ok = |line: &str| testnet.ok(&words(line));
    ok("bucket create jobs --kind register --sorted --timeout 10s");
    testnet.create_bucket("secrets", "strong");
    let rows = Vec::from_iter((0..40).map(|row| format!("--line=put {row} job")));
    let rows = rows.iter().map(String::as_str);
    testnet.ok(&Vec::from_iter(words("batch queue --bucket jobs -w all").into_iter().chain(rows)));
    ok("del queue --bucket jobs --from 1 -w all");
    ok(&format!("put huge {} --bucket secrets", "x".repeat(100_000)));
    for value in ["a", "b", "c"] {
        ok(&format!("put contested {value} --blind -w all"));
    }
    ok("put cold value");

    // The counts of a request expire after 15 s, which a loaded machine can need for the above.
    let mut activity = Value::Null;
    until("the hot key is reported", || {
        ok(&format!("mget cold{}", " contested".repeat(50)));
        (0..5).for_each(|_| drop(ok("get contested -o json")));
        activity = top(&testnet, "");
        first(&activity, "hot_keys") == "default/contested"
    });
    assert_eq!(first(&activity, "largest_keys"), "secrets/huge");
    assert_eq!(first(&activity, "most_siblings"), "default/contested");
    assert_eq!(first(&activity, "most_tombstones"), "jobs/queue");
    let queue = &activity["most_tombstones"][0];
    assert_eq!((&queue["rows"], &queue["tombstones"]), (&1.into(), &39.into()));
    assert_eq!(activity["most_siblings"][0]["siblings"], 3);
    assert_eq!(top(&testnet, "--bucket jobs")["buckets"][0]["tombstones"], 3 * 39);
    assert!(ok("top").contains("Keys with the most tombstones"));
    let plain = ok("top -o plain");
    let size = &activity["largest_keys"][0]["bytes"];
    assert!(plain.contains(&format!("Largest keys\tsecrets\thuge\t{size}\t")), "{plain}");

    let dir = testnet.dir().display().to_string();
    ok(&format!("cluster client-cert {dir} --name ann --out {dir}/ann"));
    ok("cluster grant ann read jobs");
    ok("top --slow-threshold 0ms");
    ok("get huge --bucket secrets");
    assert!(top(&testnet, "")["slow_requests"].to_string().contains("secrets"));
    let ann = format!("--cluster {dir}/ann/profile.toml");
    let visible = top(&testnet, &ann).to_string();
    assert!(visible.contains("queue"), "{visible}");
    for hidden in ["secrets", "huge", "contested"] {
        assert!(!visible.contains(hidden), "{hidden}: {visible}");
    }
    assert_ne!(testnet.run(&words(&format!("mget forged --bucket secrets {ann}"))).code, 0);
    assert!(!top(&testnet, "").to_string().contains("forged"));
    let other = testnet.run(&words(&format!("top --bucket secrets {ann}")));
    assert!(other.code != 0 && other.stderr.contains("secrets"), "{other:?}");
    let refused = testnet.run(&words(&format!("top --slow-threshold 1h {ann}")));
    assert!(refused.code != 0 && refused.stderr.contains("operator"), "{refused:?}");
    assert_eq!(top(&testnet, "")["nodes"][0]["slow_threshold_ms"], 0);

    // A node must refuse the buckets that a modified client requests.
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let (secrets, _) = testnet.client().await.bucket_named("secrets").await.expect("it exists");
        let profile = atoll_client::Profile::load(&testnet.dir().join("ann/profile.toml"));
        let ann = atoll_client::Client::connect(&profile.expect("a profile")).await.expect("up");
        for node in (1..=3).map(atoll_ring::NodeId) {
            let timeout = std::time::Duration::from_secs(10);
            let report =
                ann.node_activity(node, &[secrets], None, timeout).await.expect("a report");
            assert!(report.requests.is_empty() && report.slow_requests.is_empty(), "{report:?}");
            assert!(report.survey.keys.is_empty() && report.survey.buckets.is_empty());
        }
    });
}

#[test]
fn slow_disk_lossy_link_and_stopped_node_are_named() {
    let testnet = ProcessTestnet::up_with_faults(3, 32_550);
    let ok = |line: &str| testnet.ok(&words(line));
    ok("testnet fault add disk-slow n2 300ms");
    ok("put order classified -w all --via n2");
    let activity = top(&testnet, "");
    let entries = activity["slow_requests"].as_array().expect("a list");
    let write = entries.iter().find(|it| it["op"] == "write" && it["key"] == "order");
    let write = write.unwrap_or_else(|| panic!("{activity}"));
    assert!(write["node"] == "n2" && write["disk_us"].as_u64() >= Some(300_000), "{write}");
    assert_eq!(write["replicas"].as_array().map(Vec::len), Some(3));
    let log = testnet.log(2);
    assert!(log.contains("slow request") && log.contains("key=\"order\""), "{log}");
    assert!(!log.contains("classified") && !activity.to_string().contains("classified"));

    ok("testnet heal");
    ok("testnet fault add drop n1 n3 30%");
    until("n1 reports the loss", || {
        testnet.run(&words("put order value -w all --via n1"));
        top(&testnet, "")["nodes"][0]["packet_loss"]["n3"].as_f64() > Some(0.02)
    });
    assert!(ok("top").contains(" % to n3"));

    ok("testnet heal");
    ok("testnet kill n3");
    let partial = testnet.run(&words("top"));
    assert!(partial.code == 5 && partial.stdout.contains("n3 is missing"), "{partial:?}");
    until("n1 logs what it lacks", || testnet.log(1).contains("waiting for: a connection to n3"));
    assert_ne!(testnet.run(&words("get order -r all --strict --via n1")).code, 0);
    assert!(testnet.log(1).contains("failed request"), "{}", testnet.log(1));

    assert_ne!(testnet.run(&words("mget first second -r all --strict --via n2")).code, 0);
    let is_failed_batch = |line: &str| line.contains("failed request") && line.contains("batch");
    assert!(testnet.log(2).lines().any(is_failed_batch), "{}", testnet.log(2));
}
