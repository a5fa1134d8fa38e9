//! Tests the choice of baseline for each store.

use std::collections::BTreeMap;

use atoll_bench::generator::micros;
use atoll_peers::{
    StoreGuarantee,
    config::Config,
    load::Results,
    report::{PeersReport, Ratio},
};

/// Two guarantees are comparable only if all numbers that affect the workload are equal.
#[test]
fn guarantees_are_formatted_and_compared_per_operation_type() {
    let guarantee = |[copies, acked_by, fsynced_by, read_from]: [u32; 4]| StoreGuarantee {
        version: copies.to_string(), // versions and remarks do not matter
        copies,
        acked_by,
        fsynced_by,
        read_from,
        note: None,
    };
    let atoll = guarantee([3, 2, 2, 2]);
    for (other, text, puts, gets) in [
        ([3, 2, 2, 2], "2 of 3, fsynced", 0, 0),
        ([3, 2, 1, 1], "2 of 3, fsynced on 1", 1, 1),
        ([3, 2, 0, 2], "2 of 3, in memory", 1, 0),
        ([1, 1, 1, 1], "1 of 1, fsynced", 3, 2),
    ] {
        let other = guarantee(other);
        assert_eq!(other.to_string(), text);
        assert_eq!(other.differences(&atoll, true, false).len(), puts, "puts, {text}");
        assert_eq!(other.differences(&atoll, false, true).len(), gets, "gets, {text}");
    }
    let differences = guarantee([3, 2, 1, 2]).differences(&atoll, true, true);
    assert_eq!(differences, ["1 fsync a put, not 2"]);
}

/// A store's name, kind, number of acknowledging and of fsyncing copies, and rate in each round.
type PeerCase = (&'static str, &'static str, u32, u32, [f64; 3]);

fn ratios(rows: &[PeerCase]) -> Vec<Option<Ratio>> {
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
        let guarantee =
            StoreGuarantee { version, copies: 3, acked_by, fsynced_by, read_from: 2, note: None };
        results.push((
            guarantee,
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
    let report = PeersReport::new(&Config::parse(&text).unwrap(), results);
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
        assert_eq!(found[peer], Some(Ratio { to: to.into(), median, range, differences: vec![] }));
    }
    let marked = found[4].as_ref().unwrap();
    assert_eq!((marked.to.as_str(), marked.median), ("strong", 5.0));
    assert_eq!(marked.differences.len(), 2, "{:?}", marked.differences);
    assert_eq!(ratios(&rows[3..]), [None, None], "no peer is an Atoll cluster");
}
