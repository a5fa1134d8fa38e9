//! Which stores are compared with each other.

use std::collections::BTreeMap;

use atoll_bench::generator::micros;
use atoll_peers::{
    Promise,
    config::Config,
    load::Results,
    report::{Ratio, Report},
};

/// A mode is said in words, and two modes are alike only if every number is that bears on the work.
#[test]
fn like_is_compared_with_like() {
    let promise = |[copies, acked_by, fsynced_by, read_from]: [u32; 4]| Promise {
        version: copies.to_string(), // versions and remarks do not matter
        copies,
        acked_by,
        fsynced_by,
        read_from,
        beside: None,
    };
    let atoll = promise([3, 2, 2, 2]);
    for (other, words, puts, gets) in [
        ([3, 2, 2, 2], "2 of 3, fsynced", 0, 0),
        ([3, 2, 1, 1], "2 of 3, fsynced on 1", 1, 1),
        ([3, 2, 0, 2], "2 of 3, in memory", 1, 0),
        ([1, 1, 1, 1], "1 of 1, fsynced", 3, 2),
    ] {
        let other = promise(other);
        assert_eq!(other.to_string(), words);
        assert_eq!(other.differences(&atoll, true, false).len(), puts, "puts, {words}");
        assert_eq!(other.differences(&atoll, false, true).len(), gets, "gets, {words}");
    }
    let told = promise([3, 2, 1, 2]).differences(&atoll, true, true);
    assert_eq!(told, ["1 have fsynced it, not 2"]);
}

/// A store's name, kind, number of acknowledging and of fsyncing copies, and rate in each round.
type Row = (&'static str, &'static str, u32, u32, [f64; 3]);

fn ratios(rows: &[Row]) -> Vec<Option<Ratio>> {
    let mut text = "[work]\nreads = 0\n".to_owned();
    let mut results = Vec::new();
    for &(name, kind, acked_by, fsynced_by, rates) in rows {
        let address = match kind {
            "etcd" => "endpoints = []",
            "redis" => "address = 'a:1'",
            _ => "",
        };
        text += &format!("[[peer]]\nname = '{name}'\nkind = '{kind}'\n{address}\n");
        let version = String::new();
        let promise =
            Promise { version, copies: 3, acked_by, fsynced_by, read_from: 2, beside: None };
        results.push((
            promise,
            Results {
                ops_per_s: rates.into(),
                generator_cores: vec![None; 3],
                puts: micros(),
                gets: micros(),
                missing: 0,
                errors: BTreeMap::new(),
            },
        ));
    }
    let report = Report::new(&Config::parse(&text).unwrap(), results);
    report.peers.into_iter().map(|peer| peer.ratio).collect()
}

#[test]
fn baseline_is_the_first_atoll_with_the_same_guarantees() {
    let rows = [
        ("strong", "atoll", 2, 2, [100.0, 200.0, 50.0]),
        ("etcd", "etcd", 2, 2, [50.0, 150.0, 50.0]),
        ("weak", "atoll", 2, 1, [200.0, 200.0, 200.0]),
        ("redis", "redis", 2, 1, [400.0, 300.0, 200.0]),
        ("redis alone", "redis", 1, 1, [500.0, 400.0, 500.0]),
    ];
    let found = ratios(&rows);
    for (peer, to, median, range) in [
        (0, "strong", 1.0, (1.0, 1.0)),
        (1, "strong", 0.75, (0.5, 1.0)),
        (2, "weak", 1.0, (1.0, 1.0)),
        (3, "weak", 1.5, (1.0, 2.0)),
    ] {
        assert_eq!(found[peer], Some(Ratio { to: to.into(), median, range, unlike: vec![] }));
    }
    let marked = found[4].as_ref().unwrap();
    assert_eq!((marked.to.as_str(), marked.median), ("strong", 5.0));
    assert_eq!(marked.unlike.len(), 2, "{:?}", marked.unlike);
    assert_eq!(ratios(&rows[3..]), [None, None], "no peer is an Atoll cluster");
}
