//! Tests of quorum validation and its error messages.

use atoll_ring::{ConsistencyLevel, Quorum, QuorumError, QuorumRequest};

/// Parses a request such as `"n=3 r=quorum w=all dw=0"`.
fn request(text: &str) -> QuorumRequest {
    let mut request = QuorumRequest::default();
    for option in text.split_whitespace() {
        let (name, value) = option.split_once('=').unwrap();
        let level = || Some(value.parse::<ConsistencyLevel>().unwrap());
        match name {
            "n" => request.n = Some(value.parse().unwrap()),
            "r" => request.r = level(),
            "w" => request.w = level(),
            "pr" => request.pr = level(),
            "pw" => request.pw = level(),
            "dw" => request.dw = level(),
            "sloppy" => request.sloppy = Some(value.parse().unwrap()),
            _ => panic!("{name}"),
        }
    }
    request
}

#[test]
fn defaults_and_named_levels_resolve_from_n() {
    let check = |bucket_n: u8, text: &str, expected: [u8; 4]| {
        let quorum = Quorum::new(&request(text), bucket_n).unwrap();
        assert_eq!(
            [quorum.n(), quorum.r(), quorum.w(), quorum.dw()],
            expected,
            "N={bucket_n} {text}"
        );
        assert_eq!(Quorum::check(&request(text)), Ok(()));
    };
    check(1, "", [1, 1, 1, 1]);
    check(2, "", [2, 2, 2, 2]);
    check(3, "", [3, 2, 2, 2]);
    check(4, "", [4, 3, 3, 3]);
    check(5, "", [5, 3, 3, 3]);
    check(16, "", [16, 9, 9, 9]);
    // A smaller n has a smaller majority.
    check(5, "n=2", [2, 2, 2, 2]);
    check(5, "n=3", [3, 2, 2, 2]);
    check(3, "r=one w=all", [3, 1, 3, 3]);
    check(3, "r=two w=three", [3, 2, 3, 3]);
    check(3, "r=quorum w=quorum dw=quorum", [3, 2, 2, 2]);
    // Fewer fsynced acks, down to none.
    check(3, "w=3 dw=1", [3, 2, 3, 1]);
    check(3, "w=all dw=quorum", [3, 2, 3, 2]);
    check(3, "dw=0", [3, 2, 2, 0]);
    check(3, "w=1", [3, 2, 1, 1]);
}

/// pr and pw default to 0. A strict quorum overrides them with r and w.
#[test]
fn strict_quorum_requires_all_responses_from_owners() {
    let check = |text: &str, sloppy: bool, pr: u8, pw: u8| {
        let quorum = Quorum::new(&request(text), 3).unwrap();
        assert_eq!((quorum.sloppy(), quorum.pr(), quorum.pw()), (sloppy, pr, pw), "{text}");
    };
    check("", true, 0, 0);
    check("pr=quorum pw=1", true, 2, 1);
    check("r=all pr=all", true, 3, 0);
    check("sloppy=false", false, 2, 2);
    check("sloppy=false r=1 w=3", false, 1, 3);
    check("sloppy=false r=3 pr=1 pw=0", false, 3, 2);
}

/// Checks each error, its message, and whether a client can detect it without knowing the bucket.
#[test]
fn unsatisfiable_settings_are_rejected() {
    let check = |bucket_n: u8,
                 text: &str,
                 is_bucket_independent: bool,
                 error: QuorumError,
                 message: &str| {
        assert_eq!(
            Quorum::new(&request(text), bucket_n),
            Err(error.clone()),
            "N={bucket_n} {text}"
        );
        let expected = if is_bucket_independent { Err(error.clone()) } else { Ok(()) };
        assert_eq!(Quorum::check(&request(text)), expected, "{text}");
        assert_eq!(error.to_string(), message);
    };
    use QuorumError::{
        DwAboveW, NAboveBucket, PrAboveR, PwAboveW, RAboveN, WAboveN, ZeroN, ZeroR, ZeroW,
    };
    check(3, "n=0", true, ZeroN, "n=0: at least one owner must participate");
    check(3, "r=0", true, ZeroR, "r=0: a read needs at least one response");
    let zero_w = "w=0: a write needs at least one ack (use dw=0 to avoid waiting for fsync)";
    check(3, "w=0", true, ZeroW, zero_w);
    check(3, "w=0 dw=0", true, ZeroW, zero_w);
    let above = "n=4 is more than the bucket's N=3: only N owners store its keys";
    check(3, "n=4", false, NAboveBucket { n: 4, bucket_n: 3 }, above);
    let r_above = "r=4 is more than n=3: a read cannot require more responses than there are \
                   participating owners";
    check(3, "r=4", false, RAboveN { r: 4, n: 3 }, r_above);
    check(5, "n=3 r=4", true, RAboveN { r: 4, n: 3 }, r_above);
    let w_above = "w=4 is more than n=3: a write cannot require more acks than there are \
                   participating owners";
    check(3, "w=4", false, WAboveN { w: 4, n: 3 }, w_above);
    check(5, "n=3 w=4", true, WAboveN { w: 4, n: 3 }, w_above);
    let pr_above =
        "pr=2 is more than r=1: pr counts the owners among the r responses; lower pr or raise r";
    check(3, "r=1 pr=2", true, PrAboveR { pr: 2, r: 1 }, pr_above);
    check(3, "r=1 pr=quorum", false, PrAboveR { pr: 2, r: 1 }, pr_above);
    check(5, "n=3 r=1 pr=quorum", true, PrAboveR { pr: 2, r: 1 }, pr_above);
    // This also applies to strict quorums, which otherwise ignore pr.
    check(3, "r=1 pr=2 sloppy=false", true, PrAboveR { pr: 2, r: 1 }, pr_above);
    let pw_above =
        "pw=3 is more than w=2: pw counts the owners among the w acks; lower pw or raise w";
    check(3, "w=2 pw=3", true, PwAboveW { pw: 3, w: 2 }, pw_above);
    check(3, "pw=all", false, PwAboveW { pw: 3, w: 2 }, pw_above);
    let dw_above =
        "dw=3 is more than w=2: dw counts the fsynced acks among the w acks; lower dw or raise w";
    check(3, "w=2 dw=3", true, DwAboveW { dw: 3, w: 2 }, dw_above);
    check(3, "dw=3", false, DwAboveW { dw: 3, w: 2 }, dw_above);
    check(5, "n=3 dw=all", true, DwAboveW { dw: 3, w: 2 }, dw_above);
    check(3, "dw=all", false, DwAboveW { dw: 3, w: 2 }, dw_above);
}

/// For all small requests, `new` rejects whatever `check` rejects, and every accepted quorum
/// satisfies the invariants.
#[test]
fn check_and_new_agree() {
    let levels = || {
        let counts = (0..=4).map(|count| Some(ConsistencyLevel::Count(count)));
        counts.chain([None, Some(ConsistencyLevel::Quorum), Some(ConsistencyLevel::All)])
    };
    for n in (0..=4).map(Some).chain([None]) {
        for r in levels() {
            for w in levels() {
                // pr, pw and dw follow the same rules, so varying one at a time is sufficient.
                for (part, sloppy) in parts(levels) {
                    let request = QuorumRequest { n, r, w, sloppy, ..part };
                    let mut accepted = false;
                    for bucket_n in 1..=5 {
                        if let Ok(quorum) = Quorum::new(&request, bucket_n) {
                            accepted = true;
                            let (n, r, w) = (quorum.n(), quorum.r(), quorum.w());
                            assert!(1 <= r && r <= n && 1 <= w && w <= n && n <= bucket_n);
                            assert!(quorum.pr() <= r && quorum.pw() <= w && quorum.dw() <= w);
                            let counted = (quorum.pr(), quorum.pw());
                            assert!(quorum.sloppy() || counted == (r, w));
                            let json = serde_json::to_string(&quorum).unwrap();
                            assert_eq!(serde_json::from_str::<Quorum>(&json).unwrap(), quorum);
                        }
                    }
                    if Quorum::check(&request).is_err() {
                        assert!(!accepted, "{request:?}");
                    }
                }
            }
        }
    }
}

/// Returns each level as pr, pw and dw, both sloppy and strict.
fn parts<I: Iterator<Item = Option<ConsistencyLevel>>>(
    levels: impl Fn() -> I,
) -> Vec<(QuorumRequest, Option<bool>)> {
    let none = QuorumRequest::default();
    levels()
        .flat_map(|level| {
            [
                QuorumRequest { pr: level, ..none },
                QuorumRequest { pw: level, ..none },
                QuorumRequest { dw: level, ..none },
            ]
        })
        .flat_map(|part| [None, Some(true), Some(false)].map(|sloppy| (part, sloppy)))
        .collect()
}

#[test]
fn consistency_level_parses_names_and_numbers() {
    let check = |text: &str, level: ConsistencyLevel, displayed: &str| {
        assert_eq!(text.parse(), Ok(level));
        assert_eq!(level.to_string(), displayed);
        assert_eq!(displayed.parse(), Ok(level));
    };
    check("one", ConsistencyLevel::Count(1), "1");
    check("two", ConsistencyLevel::Count(2), "2");
    check("three", ConsistencyLevel::Count(3), "3");
    check("quorum", ConsistencyLevel::Quorum, "quorum");
    check("QUORUM", ConsistencyLevel::Quorum, "quorum");
    check("all", ConsistencyLevel::All, "all");
    check("0", ConsistencyLevel::Count(0), "0");
    check("7", ConsistencyLevel::Count(7), "7");
    for text in ["", "many", "-1", "+1", "1.5", "256", " 1", "four"] {
        let error = text.parse::<ConsistencyLevel>().unwrap_err().to_string();
        assert!(
            error.contains(
                "or one, two, three, quorum, all, local-one, local-quorum or each-quorum"
            ),
            "{error}"
        );
    }
}

/// A deserialized quorum is validated, and all fields of a request are optional.
#[test]
fn json_quorum_is_validated_and_request_fields_are_optional() {
    let json = r#"{"n":3,"replicas":3,"r":2,"w":4,"pr":0,"pw":0,"dw":2,"sloppy":true}"#;
    let error = serde_json::from_str::<Quorum>(json).unwrap_err().to_string();
    assert!(error.contains("w=4 is more than n=3"), "{error}");
    assert_eq!(serde_json::from_str::<QuorumRequest>("{}").unwrap(), QuorumRequest::default());
    let json = r#"{"r":"quorum","w":{"count":1}}"#;
    assert_eq!(serde_json::from_str::<QuorumRequest>(json).unwrap(), request("r=quorum w=1"));
}
