//! Who may do what, the laws of the join, and what bad input is told.

use proptest::prelude::*;

use super::*;

fn grant(text: &str) -> Grant {
    let words: Vec<&str> = text.split(' ').collect();
    let what = match words[..] {
        [_, role] => Granted::Role(role.parse().expect("a role")),
        [_, right, buckets] => {
            let right = Right::ALL.into_iter().find(|known| known.word() == right);
            Granted::Right(right.expect("a right"), buckets.parse().expect("a pattern"))
        }
        _ => panic!("{text}"),
    };
    Grant { to: words[0].parse().expect("a principal"), what }
}

fn given(access: &mut Access, all: &[&str]) {
    for text in all {
        let change = AccessChange::Grant(grant(text));
        access.change(&change, 1, 0).expect(text);
    }
}

fn closed() -> Access {
    let mut access = Access::default();
    let all = AccessChange::Ungrant(grant("@everybody write *"));
    assert_eq!(access.change(&all, 1, 0), Ok(true));
    access
}

/// A new cluster is open to all its users; what is taken from everybody must be given by name.
#[test]
fn who_may_do_what() {
    let open = Access::default();
    assert_eq!(open.right("ann", "carts"), Some(Right::Write));
    let mut access = closed();
    assert_eq!(access.right("ann", "carts"), None);
    given(&mut access, &["ann read carts", "@shop manage shop-*", "bob @shop", "@shop write a"]);
    let cases = [
        ("ann", "carts", Some(Right::Read)),
        ("ann", "carts2", None),
        ("ann", "shop-1", None),
        ("bob", "shop-1", Some(Right::Manage)),
        ("bob", "shop", None),
        ("bob", "a", Some(Right::Write)),
        ("@shop", "a", Some(Right::Write)),
        ("", "a", None),
    ];
    for (user, bucket, right) in cases {
        assert_eq!(access.right(user, bucket), right, "{user} in {bucket}");
    }
    let change = AccessChange::Ungrant(grant("bob @shop"));
    assert_eq!(access.change(&change, 1, 0), Ok(true));
    assert_eq!(access.change(&change, 1, 0), Ok(false));
    assert_eq!(access.right("bob", "shop-1"), None);
}

/// A user is told what she may do, and nothing about others.
#[test]
fn what_a_user_is_told() {
    let mut access = closed();
    given(
        &mut access,
        &["ann read carts", "@shop write a", "@lab write b", "ann @shop", "bob @lab"],
    );
    let told = access.concerning("ann");
    let all: Vec<String> = told.grants().map(Grant::to_string).collect();
    assert_eq!(all, ["@shop write a", "ann read carts", "ann @shop"]);
    for bucket in ["carts", "a", "b", "c"] {
        assert_eq!(told.right("ann", bucket), access.right("ann", bucket), "{bucket}");
    }
    // a client joins it with what it believed before, which is that of a new cluster
    assert_eq!(joined(&Access::default(), &told).right("ann", "c"), None);
}

fn revocation(text: &str, id: u64) -> AccessChange {
    let certificates = text.parse().expect(text);
    AccessChange::Revoke(Revocation { certificates, id: RevocationId(id), only_if_known: false })
}

#[test]
fn certificate_is_revoked_unless_it_lists_every_revocation_of_its_name() {
    let mut access = Access::default();
    let (one, ids) = (Serial(1), [RevocationId(7), RevocationId(8)]);
    assert!(!access.is_revoked("ann", one, &[]));
    assert_eq!(access.change(&revocation("ann", 7), 1, 10), Ok(true));
    assert_eq!(access.change(&revocation("ann", 7), 1, 11), Ok(false));
    assert!(access.is_revoked("ann", one, &[]) && access.is_revoked("ann", one, &ids[1..]));
    assert!(!access.is_revoked("ann", one, &ids[..1]) && !access.is_revoked("bob", one, &[]));

    // A node that missed the first revocation, and whose clock is behind, revokes the name again.
    let mut other = Access::default();
    assert_eq!(other.change(&revocation("ann", 8), 2, 0), Ok(true));
    access.join(&other);
    assert!(access.is_revoked("ann", one, &ids[..1]) && !access.is_revoked("ann", one, &ids));

    assert_eq!(access.change(&revocation("0x1", 9), 1, 20), Ok(true));
    assert_eq!(access.change(&revocation("0x1", 10), 1, 30), Ok(false));
    assert!(access.is_revoked("ann", one, &ids) && !access.is_revoked("bob", Serial(2), &[]));
    let of_role = access.change(&revocation("@shop", 1), 1, 0);
    assert!(matches!(of_role, Err(BadGrant::RoleHasNoCertificate(_))));
}

#[test]
fn users_learn_of_revoked_nodes_but_not_of_revoked_users() {
    let mut access = Access::default();
    for name in ["n3", "nina"] {
        access.change(&revocation(name, 1), 1, 0).expect(name);
    }
    let told = access.concerning("ann");
    assert!(told.is_revoked("n3", Serial(1), &[]) && !told.is_revoked("nina", Serial(1), &[]));
}

#[test]
fn removals_never_give_a_right() {
    let mut later = closed();
    given(&mut later, &["ann read a"]);
    let restored = joined(&Access::default(), &later.removals());
    assert_eq!(restored.grants().count(), 0);
}

#[test]
fn confirmation_ends_a_suspension_but_not_that_of_the_next_restore() {
    let mut suspended = Access::default();
    suspended.suspend(5);
    let mut confirmed = suspended.clone();
    assert_eq!(confirmed.change(&AccessChange::ConfirmRestore, 1, 0), Ok(true));
    assert!(suspended.is_suspended() && !joined(&suspended, &confirmed).is_suspended());
    confirmed.forget_confirmations();
    assert!(joined(&suspended, &confirmed).is_suspended());
}

/// A node that was taken over may say what it likes, and what it says is joined. So an operator has the last word on a grant that
/// was counted up to the end.
#[test]
fn a_liar_does_not_have_the_last_word() {
    let all = grant("@everybody manage *");
    let lie = |number| {
        let stand = Stand { number, is_taken_away: false, node: 3 };
        Access { grants: BTreeMap::from([(all.clone(), stand)]), ..Access::default() }
    };
    assert_eq!(Access::decode(&lie(u64::MAX).encode()), Err(BadGrant::Malformed));
    let mut access = closed();
    access.join(&lie(CHANGES_MAX));
    assert_eq!(access.right("eve", "a"), Some(Right::Manage));
    assert_eq!(access.change(&AccessChange::Ungrant(all.clone()), 1, 0), Ok(true));
    access.join(&lie(CHANGES_MAX));
    assert_eq!(access.right("eve", "a"), None);
    let again = access.change(&AccessChange::Grant(all), 1, 0);
    assert!(matches!(again, Err(BadGrant::WornOut(_))), "{again:?}");
}

/// Serial numbers as other programs write them.
#[test]
fn serial_numbers() {
    let serial = Certificates::One(Serial(0x0f << 120 | 1));
    for text in [
        "0f000000000000000000000000000001",
        "0F000000000000000000000000000001",
        "0F:00:00:00:00:00:00:00:00:00:00:00:00:00:00:01",
        "aabbccdd0f000000000000000000000000000001",
    ] {
        assert_eq!(text.parse(), Ok(serial.clone()), "{text}");
    }
    for text in ["0x0f00", "0F:00"] {
        assert_eq!(text.parse(), Ok(Certificates::One(Serial(0xf00))), "{text}");
    }
    for name in ["0f00", "0x", "0xy"] {
        assert!(matches!(name.parse(), Ok(Certificates::Of(_))), "{name}");
    }
}

/// Each error names the choices.
#[test]
fn bad_input() {
    let mut access = closed();
    given(&mut access, &["ann read carts", "@shop read a"]);
    let mut says = |change: AccessChange| access.change(&change, 1, 0).unwrap_err().to_string();
    let unknown = says(AccessChange::Grant(grant("ann @shp")));
    assert!(unknown.contains("there are @shop."), "{unknown}");
    let unknown = says(AccessChange::Ungrant(grant("anne read carts")));
    assert!(unknown.contains("ann"), "{unknown}");
    let other = says(AccessChange::Ungrant(grant("ann write carts")));
    assert!(other.contains("ann read carts"), "{other}");
    for text in ["ann bob", "ann @everybody", "@a @shop"] {
        says(AccessChange::Grant(grant(text)));
    }
    for text in ["", "a b", "-x", "@", "ann/x", "käse", &"x".repeat(65)] {
        assert!(text.parse::<Principal>().is_err(), "{text:?}");
    }
    for text in ["", "a@b", "a\n", &"x".repeat(129)] {
        assert!(text.parse::<BucketPattern>().is_err(), "{text:?}");
    }
}

/// However many are given, there is a bound; what was there before can still be changed.
#[test]
fn grants_are_bounded() {
    let mut access = Access::default();
    for number in 1..GRANTS_MAX {
        given(&mut access, &[&format!("u{number} read a")]);
    }
    let one_more = AccessChange::Grant(grant("ann read a"));
    assert_eq!(access.change(&one_more, 1, 0), Err(BadGrant::TooMany));
    assert_eq!(access.change(&AccessChange::Ungrant(grant("u7 read a")), 1, 0), Ok(true));
    assert_eq!(access.change(&AccessChange::Grant(grant("u7 read a")), 1, 0), Ok(true));
    assert_eq!(Access::decode(&access.encode()), Ok(access));
}

/// Three nodes that change a few grants and hear each other now and then.
fn reachable() -> impl Strategy<Value = [Access; 3]> {
    let step = (0usize..3, 0u8..4, 0usize..3, 0u64..4);
    prop::collection::vec(step, 0..40).prop_map(|steps| {
        let mut nodes = [0; 3].map(|_| Access::default());
        for (at, what, other, now) in steps {
            let grants = ["@everybody write *", "ann read a", "ann read b"];
            let change = match what {
                0 => AccessChange::Grant(grant(grants[other])),
                1 => AccessChange::Ungrant(grant(grants[other])),
                2 => revocation(["ann", "bob", "0x1"][other], now % 2),
                _ => {
                    let heard = nodes[other].clone();
                    nodes[at].join(&heard);
                    continue;
                }
            };
            let _ = nodes[at].change(&change, u32::try_from(at).expect("small"), now);
        }
        nodes
    })
}

fn joined(one: &Access, other: &Access) -> Access {
    let mut joined = one.clone();
    joined.join(other);
    joined
}

proptest! {
    /// The join is commutative, associative and idempotent, and bytes tell the same.
    #[test]
    fn laws_of_the_join([a, b, c] in reachable()) {
        prop_assert_eq!(joined(&a, &b), joined(&b, &a));
        prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
        prop_assert_eq!(&joined(&a, &a), &a);
        prop_assert_eq!(Access::decode(&a.encode()), Ok(a));
    }

    /// Whoever takes something away at the same moment as another gives it has it taken away.
    #[test]
    fn of_two_at_once_taking_away_wins(first in 0u32..2) {
        let mut before = Access::default();
        let what = grant("ann read a");
        before.change(&AccessChange::Grant(what.clone()), 9, 0).expect("new");
        before.change(&AccessChange::Ungrant(what.clone()), 9, 0).expect("given");
        let (mut gives, mut takes) = (before.clone(), before);
        gives.change(&AccessChange::Grant(what.clone()), first, 0).expect("gone");
        takes.change(&AccessChange::Grant(what.clone()), 1 - first, 0).expect("gone");
        takes.change(&AccessChange::Ungrant(what.clone()), 1 - first, 0).expect("given");
        prop_assert!(!joined(&gives, &takes).grants().any(|grant| *grant == what));
    }
}
