//! What would happen to a request: `atoll.explain/v1`.

use atoll_client::{
    Expected, Explained, Explanation, Health, Level, Loss, Measured, NodeId, Options, QuorumRequest,
};
use serde::Serialize;

use crate::{name::Name, object};

/// The document.
pub fn document(key: &Name, explanation: &Explanation, is_strong: bool) -> impl Serialize {
    let known = &explanation.known;
    let (quorum, tolerance) = (&known.quorum, known.tolerance());
    let [consistency, why] = consistency(known, is_strong);
    let time = |p50_micros, p99_micros, samples: u32| {
        object! {
            p50_ms: ms(p50_micros),
            p99_ms: ms(p99_micros),
            samples,
        }
    };
    // null: not measured yet
    let measured = |it: Measured| time(it.p50_micros, it.p99_micros, it.samples);
    let expected = |it: Expected| time(it.p50_micros, it.p99_micros, it.samples);
    let replicas = known.places.iter().map(|replica| {
        object! {
            node: NodeId(replica.node).to_string(),
            zone: &replica.zone,
            role: role(known, replica.node),
            state: replica.health.word(),
            ?reason: match &replica.health {
                Health::Down(why) => Some(why),
                Health::Up | Health::Unknown | Health::Silent | Health::InDoubt => None,
            },
            ?ping_ms: (replica.round_trip_micros > 0).then(|| ms(replica.round_trip_micros)),
            fetch: replica.fetch.map(measured),
            written: replica.written.map(measured),
            fsynced: replica.durable.map(measured),
        }
    });
    let said = sentences(known, is_strong).into_iter();
    let said = said.map(|[what, says]| object! { what: what, says: says });
    object! {
        schema: "atoll.explain/v1",
        key,
        node: NodeId(known.node).to_string(),
        epoch: explanation.epoch.0,
        token: format!("{:016x}", known.token),
        partition: known.partition,
        changed_in: known.changed_in,
        settings: object! {
            n: quorum.n(),
            r: quorum.r(),
            w: quorum.w(),
            pr: quorum.pr(),
            pw: quorum.pw(),
            dw: quorum.dw(),
            sloppy: quorum.sloppy(),
        },
        consistency: consistency,
        why: why,
        // null: it cannot be met even now
        may_fail: object! {
            read: tolerance.read,
            write: tolerance.write,
            without_loss: tolerance.loss.running,
            without_loss_and_power: tolerance.loss.without_power,
        },
        expected: object! {
            read: known.expected_read().map(expected),
            write: known.expected_write().map(expected),
        },
        replicas: replicas.collect::<Vec<_>>(),
        // what follows from all that, for people: the words may change
        sentences: said.collect::<Vec<_>>(),
        took_ms: explanation.took.as_secs_f64() * 1000.0,
    }
}

/// What a read sees, in a word, and why.
pub fn consistency(known: &Explained, is_strong: bool) -> [String; 2] {
    if is_strong {
        let why = "a majority of the owners agrees on each change, and a majority answers each read: as if there were one copy";
        return ["linearizable".into(), why.into()];
    }
    let consistency = known.consistency();
    [consistency.word().into(), consistency.to_string()]
}

/// What follows from the facts, each with its name.
pub fn sentences(known: &Explained, is_strong: bool) -> Vec<[String; 2]> {
    let (quorum, tolerance) = (&known.quorum, known.tolerance());
    let mode = match quorum.sloppy() {
        true => format!("sloppy, pr {}, pw {}", quorum.pr(), quorum.pw()),
        false => "strict, owners only".into(),
    };
    let settings = format!(
        "n {} of {}, r {}, w {}, dw {}, {mode}",
        quorum.n(),
        known.bucket_n,
        quorum.r(),
        quorum.w(),
        quorum.dw()
    );
    let moving = known.joining.as_ref().map(|_| {
        "the partition is moving: each quorum is needed among its old owners and among its new ones"
    });
    let reads = match (tolerance.read, quorum.sloppy()) {
        (Some(count), false) => format!("{} may fail", any(count)),
        (Some(count), true) => {
            format!("{} may fail; more, for keys of which fallbacks hold hints", any(count))
        }
        (None, false) => "too few owners are there now".into(),
        (None, true) => {
            "too few owners are there now; answered only for keys of which fallbacks hold hints"
                .into()
        }
    };
    let writes = match tolerance.write {
        Some(count) => format!("{} may fail", any(count)),
        None => "too few nodes are there now".into(),
    };
    let time = |expected: Option<Expected>, needed: u8| match expected {
        Some(Expected { p50_micros, p99_micros, samples }) => format!(
            "{:.1} ms, 1 of 100 takes {:.1} ms (as {} sees it, {samples} answers)",
            ms(p50_micros),
            ms(p99_micros),
            NodeId(known.node)
        ),
        None => format!(
            "not measured yet: {} needed, and {} has had answers of fewer that are up",
            if needed == 1 { "an owner is".into() } else { format!("{needed} owners are") },
            NodeId(known.node)
        ),
    };
    let settings = match is_strong {
        true => format!("strong, {} of {} owners", quorum.w(), known.bucket_n),
        false => settings,
    };
    let mut all = vec![["settings".into(), settings]];
    all.extend(moving.map(|says| ["moving".into(), says.into()]));
    all.extend([
        consistency(known, is_strong),
        ["reads".into(), reads],
        ["writes".into(), writes],
        ["kept".into(), kept(tolerance.loss)],
        ["a read takes".into(), time(known.expected_read(), quorum.r())],
        ["a write takes".into(), time(known.expected_write(), quorum.w())],
    ]);
    all
}

/// What an acknowledged write survives.
fn kept(loss: Loss) -> String {
    let lost = |count| match count {
        0 => "no node".to_owned(),
        1 => "any 1 node".to_owned(),
        count => format!("any {count} nodes"),
    };
    let running = lost(loss.running);
    if (loss.running, loss.without_power) == (0, Some(0)) {
        return "an acknowledged write may be on one disk only: if that is lost, so is the write; a power failure does no harm"
            .into();
    }
    match loss.without_power {
        Some(same) if same == loss.running => format!(
            "{running} may be lost for good, disk and all, without the loss of an acknowledged write, even if all others lose power"
        ),
        Some(fewer) => format!(
            "{running} may be lost for good, disk and all, without the loss of an acknowledged write; {} if all others lose power",
            lost(fewer)
        ),
        None => format!(
            "{running} may be lost for good while the others run; a power failure everywhere loses what was just acknowledged (dw 0)"
        ),
    }
}

fn any(count: u8) -> String {
    match count {
        0 => "no further node".into(),
        1 => "any 1 node".into(),
        count => format!("any {count} nodes"),
    }
}

/// What a node is for the key: `owner 2`, `owner 3, leaves`, `joins as owner 3`, `fallback 1`.
pub fn role(known: &Explained, node: u32) -> String {
    let at = |nodes: &[u32]| nodes.iter().position(|other| *other == node).map(|index| index + 1);
    let joins = known.joining.as_deref().map(at);
    match (at(&known.owners), joins, at(&known.fallbacks)) {
        (Some(number), Some(None), _) => format!("owner {number}, leaves"),
        (Some(number), _, _) => format!("owner {number}"),
        (None, Some(Some(number)), _) => format!("joins as owner {number}"),
        (None, _, Some(number)) => format!("fallback {number}"),
        (None, _, None) => "none".into(),
    }
}

/// Milliseconds.
pub fn ms(micros: u32) -> f64 {
    f64::from(micros) / 1000.0
}

/// Chooses what a strong bucket has: there a majority of the owners answers each request.
///
/// # Errors
/// Something else was chosen.
pub fn for_a_strong_key(options: &mut Options) -> Result<(), &'static str> {
    if options.quorum != QuorumRequest::default() {
        return Err("the bucket is strong: there are no levels to choose");
    }
    let majority = Some(Level::Quorum);
    options.quorum =
        QuorumRequest { r: majority, w: majority, sloppy: Some(false), ..QuorumRequest::default() };
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_client::Replica;
    use atoll_ring::Quorum;

    use super::*;

    fn known(settings: &QuorumRequest, joining: Option<Vec<u32>>) -> Explained {
        let place = |node| Replica {
            node,
            zone: "z".into(),
            health: if node == 3 { Health::Down("killed".into()) } else { Health::Up },
            round_trip_micros: 300,
            fetch: (node < 3).then_some(Measured { p50_micros: 400, p99_micros: 1600, samples: 9 }),
            written: None,
            durable: None,
        };
        Explained {
            node: 1,
            token: 1,
            partition: 2,
            changed_in: 3,
            quorum: Quorum::new(settings, 3).expect("a quorum"),
            bucket_n: 3,
            owners: vec![1, 2, 3],
            joining,
            fallbacks: vec![5],
            places: [1, 2, 3, 4, 5].map(place).to_vec(),
        }
    }

    fn says(known: &Explained) -> Vec<(String, String)> {
        sentences(known, false).into_iter().map(|[what, says]| (what, says)).collect()
    }

    /// Each sentence with a node down and the defaults: sloppy, so eventual, and the reads may miss one node less.
    #[test]
    fn sentences_of_the_defaults() {
        let said = says(&known(&QuorumRequest::default(), None));
        let said: Vec<(&str, &str)> =
            said.iter().map(|(what, says)| (what.as_str(), says.as_str())).collect();
        assert_eq!(said[0], ("settings", "n 3 of 3, r 2, w 2, dw 2, sloppy, pr 0, pw 0"));
        assert!(said[1].0 == "eventual" && said[1].1.contains("--strict"));
        let reads = "no further node may fail; more, for keys of which fallbacks hold hints";
        assert_eq!(said[2], ("reads", reads));
        assert_eq!(said[3], ("writes", "any 1 node may fail"));
        assert!(said[4].1.starts_with("any 1 node may be lost for good"));
        assert_eq!(
            said[5],
            ("a read takes", "0.4 ms, 1 of 100 takes 1.6 ms (as n1 sees it, 18 answers)")
        );
        assert!(said[6].1.starts_with("not measured yet"));
    }

    /// While a partition moves that is said first, and each node's part in it.
    #[test]
    fn sentences_of_a_move() {
        let strict = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
        let known = known(&strict, Some(vec![1, 2, 4]));
        let said = says(&known);
        assert_eq!(said[1].0, "moving");
        assert_eq!(said[2].0, "strict");
        let roles: Vec<String> = [1, 2, 3, 4, 5].map(|node| role(&known, node)).to_vec();
        assert_eq!(
            roles,
            ["owner 1", "owner 2", "owner 3, leaves", "joins as owner 3", "fallback 1"]
        );
    }
}
