//! Tests of permissions, the join laws and error messages.

use proptest::prelude::*;

use super::*;

fn grant(text: &str) -> Grant {
    let tokens: Vec<&str> = text.split(' ').collect();
    let privilege = match tokens[..] {
        [_, role] => Privilege::Role(role.parse().expect("a role")),
        [_, right, buckets] => {
            let right = Right::ALL.into_iter().find(|candidate| candidate.as_str() == right);
            Privilege::Right(right.expect("a right"), buckets.parse().expect("a pattern"))
        }
        _ => panic!("{text}"),
    };
    Grant { grantee: tokens[0].parse().expect("a principal"), privilege }
}

fn grant_all(access: &mut AccessControl, grants: &[&str]) {
    for text in grants {
        let change = AccessChange::Grant(grant(text));
        access.apply_change(&change, 1, 0).expect(text);
    }
}

fn without_default_grant() -> AccessControl {
    let mut access = AccessControl::default();
    let all = AccessChange::Ungrant(grant("@everybody write *"));
    assert_eq!(access.apply_change(&all, 1, 0), Ok(true));
    access
}

/// A new cluster allows all users. Once the default grant is removed, access needs explicit grants.
#[test]
fn rights_follow_user_and_role_grants() {
    let open = AccessControl::default();
    assert_eq!(open.right("ann", "carts"), Some(Right::Write));
    let mut access = without_default_grant();
    assert_eq!(access.right("ann", "carts"), None);
    grant_all(
        &mut access,
        &["ann read carts", "@shop manage shop-*", "bob @shop", "@shop write a"],
    );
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
    assert_eq!(access.apply_change(&change, 1, 0), Ok(true));
    assert_eq!(access.apply_change(&change, 1, 0), Ok(false));
    assert_eq!(access.right("bob", "shop-1"), None);
}

/// A user sees their own grants and nothing about other users.
#[test]
fn user_sees_only_own_grants() {
    let mut access = without_default_grant();
    grant_all(
        &mut access,
        &["ann read carts", "@shop write a", "@lab write b", "ann @shop", "bob @lab"],
    );
    let visible = access.visible_to("ann");
    let all: Vec<String> = visible.grants().map(Grant::to_string).collect();
    assert_eq!(all, ["@shop write a", "ann read carts", "ann @shop"]);
    for bucket in ["carts", "a", "b", "c"] {
        assert_eq!(visible.right("ann", bucket), access.right("ann", bucket), "{bucket}");
    }
    // A client merges this into its initial state, which is that of a new cluster.
    assert_eq!(joined(&AccessControl::default(), &visible).right("ann", "c"), None);
}

fn revocation(text: &str, id: u64) -> AccessChange {
    let certificates = text.parse().expect(text);
    AccessChange::Revoke(Revocation { certificates, id: RevocationId(id), only_if_known: false })
}

#[test]
fn certificate_is_revoked_unless_it_lists_every_revocation_of_its_name() {
    let mut access = AccessControl::default();
    let (serial, ids) = (Serial(1), [RevocationId(7), RevocationId(8)]);
    assert!(!access.is_revoked("ann", serial, &[]));
    assert_eq!(access.apply_change(&revocation("ann", 7), 1, 10), Ok(true));
    assert_eq!(access.apply_change(&revocation("ann", 7), 1, 11), Ok(false));
    assert!(access.is_revoked("ann", serial, &[]) && access.is_revoked("ann", serial, &ids[1..]));
    assert!(!access.is_revoked("ann", serial, &ids[..1]) && !access.is_revoked("bob", serial, &[]));

    // A node that missed the first revocation, and whose clock is behind, revokes the name again.
    let mut other = AccessControl::default();
    assert_eq!(other.apply_change(&revocation("ann", 8), 2, 0), Ok(true));
    access.join(&other);
    assert!(access.is_revoked("ann", serial, &ids[..1]) && !access.is_revoked("ann", serial, &ids));

    assert_eq!(access.apply_change(&revocation("0x1", 9), 1, 20), Ok(true));
    assert_eq!(access.apply_change(&revocation("0x1", 10), 1, 30), Ok(false));
    assert!(access.is_revoked("ann", serial, &ids) && !access.is_revoked("bob", Serial(2), &[]));
    let of_role = access.apply_change(&revocation("@shop", 1), 1, 0);
    assert!(matches!(of_role, Err(GrantError::RoleHasNoCertificate(_))));
}

#[test]
fn users_learn_of_revoked_nodes_but_not_of_revoked_users() {
    let mut access = AccessControl::default();
    for name in ["n3", "nina"] {
        access.apply_change(&revocation(name, 1), 1, 0).expect(name);
    }
    let visible = access.visible_to("ann");
    assert!(
        visible.is_revoked("n3", Serial(1), &[]) && !visible.is_revoked("nina", Serial(1), &[])
    );
}

#[test]
fn removals_never_give_a_right() {
    let mut later = without_default_grant();
    grant_all(&mut later, &["ann read a"]);
    let restored = joined(&AccessControl::default(), &later.removals());
    assert_eq!(restored.grants().count(), 0);
}

#[test]
fn confirmation_ends_a_suspension_but_not_that_of_the_next_restore() {
    let mut suspended = AccessControl::default();
    suspended.suspend(5);
    let mut confirmed = suspended.clone();
    assert_eq!(confirmed.apply_change(&AccessChange::ConfirmRestore, 1, 0), Ok(true));
    assert!(suspended.is_suspended() && !joined(&suspended, &confirmed).is_suspended());
    confirmed.forget_confirmations();
    assert!(joined(&suspended, &confirmed).is_suspended());
}

/// A compromised node can gossip any state, and that state is merged. An operator must still be
/// able to remove a grant whose change counter was set to the maximum.
#[test]
fn only_the_operator_of_the_unconfirmed_restore_is_admitted() {
    let [ann, bob] = [1, 2].map(|serial| [CertificateSelector::BySerial(Serial(serial))]);
    let mut access = AccessControl::default();
    access.suspend(5);
    assert!(access.is_restoring_operator(&bob), "the restore of an earlier release");
    access.set_restoring_operator(5, &ann[0]);
    assert!(access.is_restoring_operator(&ann) && !access.is_restoring_operator(&bob));
    access.apply_change(&AccessChange::ConfirmRestore, 1, 0).unwrap();
    assert!(!access.is_suspended());
    access.suspend(6);
    access.set_restoring_operator(6, &bob[0]);
    assert!(access.is_restoring_operator(&bob) && !access.is_restoring_operator(&ann));
}

#[test]
fn new_cluster_grants_only_its_writers_and_yields_to_later_changes() {
    let founded = AccessControl::for_new_cluster(["client".parse().unwrap()]);
    let mut access = joined(&AccessControl::default(), &founded);
    assert_eq!(access.right("ann", "carts"), None);
    assert_eq!(access.right("client", "carts"), Some(Right::Write));
    assert_eq!(access.open_grant(), None);
    assert_eq!(access.removals(), AccessControl::default().removals());
    access.apply_change(&AccessChange::Ungrant(grant("client write *")), 1, 0).unwrap();
    grant_all(&mut access, &["@everybody write *"]);
    assert_eq!(joined(&access, &founded), access);
    assert_eq!(access.open_grant(), Some(&grant("@everybody write *")));
}

#[test]
fn forged_grant_with_maximum_counter_can_be_removed() {
    let all = grant("@everybody manage *");
    let forged = |number| {
        let state = GrantState { number, is_removed: false, node: 3 };
        AccessControl { grants: BTreeMap::from([(all.clone(), state)]), ..AccessControl::default() }
    };
    assert_eq!(AccessControl::decode(&forged(u64::MAX).encode()), Err(GrantError::Malformed));
    let mut access = without_default_grant();
    access.join(&forged(CHANGES_MAX));
    assert_eq!(access.right("eve", "a"), Some(Right::Manage));
    assert_eq!(access.apply_change(&AccessChange::Ungrant(all.clone()), 1, 0), Ok(true));
    access.join(&forged(CHANGES_MAX));
    assert_eq!(access.right("eve", "a"), None);
    let again = access.apply_change(&AccessChange::Grant(all), 1, 0);
    assert!(matches!(again, Err(GrantError::ChangeLimitReached(_))), "{again:?}");
}

/// Serial numbers are accepted in the formats that other tools print.
#[test]
fn serial_numbers_parse_in_common_formats() {
    let serial = CertificateSelector::BySerial(Serial(0x0f << 120 | 1));
    for text in [
        "0f000000000000000000000000000001",
        "0F000000000000000000000000000001",
        "0F:00:00:00:00:00:00:00:00:00:00:00:00:00:00:01",
        "aabbccdd0f000000000000000000000000000001",
    ] {
        assert_eq!(text.parse(), Ok(serial.clone()), "{text}");
    }
    for text in ["0x0f00", "0F:00"] {
        assert_eq!(text.parse(), Ok(CertificateSelector::BySerial(Serial(0xf00))), "{text}");
    }
    for name in ["0f00", "0x", "0xy"] {
        assert!(matches!(name.parse(), Ok(CertificateSelector::ByName(_))), "{name}");
    }
}

/// Each error lists the valid alternatives.
#[test]
fn invalid_changes_and_names_are_rejected() {
    let mut access = without_default_grant();
    grant_all(&mut access, &["ann read carts", "@shop read a"]);
    let mut error_message =
        |change: AccessChange| access.apply_change(&change, 1, 0).unwrap_err().to_string();
    let unknown = error_message(AccessChange::Grant(grant("ann @shp")));
    assert!(unknown.contains("existing roles: @shop."), "{unknown}");
    let unknown = error_message(AccessChange::Ungrant(grant("anne read carts")));
    assert!(unknown.contains("ann"), "{unknown}");
    let other = error_message(AccessChange::Ungrant(grant("ann write carts")));
    assert!(other.contains("ann read carts"), "{other}");
    for text in ["ann bob", "ann @everybody", "@a @shop"] {
        error_message(AccessChange::Grant(grant(text)));
    }
    for text in ["", "a b", "-x", "@", "ann/x", "käse", &"x".repeat(65)] {
        assert!(text.parse::<Principal>().is_err(), "{text:?}");
    }
    for text in ["", "a@b", "a\n", &"x".repeat(129)] {
        assert!(text.parse::<BucketPattern>().is_err(), "{text:?}");
    }
}

/// The number of grants is limited, but existing grants can still be changed at the limit.
#[test]
fn grants_are_bounded() {
    let mut access = AccessControl::default();
    for number in 1..GRANTS_MAX {
        grant_all(&mut access, &[&format!("u{number} read a")]);
    }
    let one_more = AccessChange::Grant(grant("ann read a"));
    assert_eq!(access.apply_change(&one_more, 1, 0), Err(GrantError::TooMany));
    assert_eq!(access.apply_change(&AccessChange::Ungrant(grant("u7 read a")), 1, 0), Ok(true));
    assert_eq!(access.apply_change(&AccessChange::Grant(grant("u7 read a")), 1, 0), Ok(true));
    assert_eq!(AccessControl::decode(&access.encode()), Ok(access));
}

/// Generates the states of three nodes that change grants and occasionally merge.
fn reachable() -> impl Strategy<Value = [AccessControl; 3]> {
    let step = (0usize..3, 0u8..4, 0usize..3, 0u64..4);
    prop::collection::vec(step, 0..40).prop_map(|steps| {
        let mut nodes = [0; 3].map(|_| AccessControl::default());
        for (index, action, other, now) in steps {
            let grants = ["@everybody write *", "ann read a", "ann read b"];
            let change = match action {
                0 => AccessChange::Grant(grant(grants[other])),
                1 => AccessChange::Ungrant(grant(grants[other])),
                2 => revocation(["ann", "bob", "0x1"][other], now % 2),
                _ => {
                    let received = nodes[other].clone();
                    nodes[index].join(&received);
                    continue;
                }
            };
            let _ = nodes[index].apply_change(&change, u32::try_from(index).expect("small"), now);
        }
        nodes
    })
}

fn joined(left: &AccessControl, right: &AccessControl) -> AccessControl {
    let mut joined = left.clone();
    joined.join(right);
    joined
}

proptest! {
    /// The join is commutative, associative and idempotent, and the encoding round-trips.
    #[test]
    fn join_is_commutative_associative_and_idempotent([a, b, c] in reachable()) {
        prop_assert_eq!(joined(&a, &b), joined(&b, &a));
        prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
        prop_assert_eq!(&joined(&a, &a), &a);
        prop_assert_eq!(AccessControl::decode(&a.encode()), Ok(a));
    }

    /// If a grant is added and removed concurrently, the removal wins.
    #[test]
    fn removal_wins_over_concurrent_grant(first in 0u32..2) {
        let mut before = AccessControl::default();
        let target = grant("ann read a");
        before.apply_change(&AccessChange::Grant(target.clone()), 9, 0).expect("new");
        before.apply_change(&AccessChange::Ungrant(target.clone()), 9, 0).expect("the grant exists");
        let (mut granting, mut removing) = (before.clone(), before);
        granting.apply_change(&AccessChange::Grant(target.clone()), first, 0).expect("the grant was removed");
        removing.apply_change(&AccessChange::Grant(target.clone()), 1 - first, 0).expect("the grant was removed");
        removing.apply_change(&AccessChange::Ungrant(target.clone()), 1 - first, 0).expect("the grant exists");
        prop_assert!(!joined(&granting, &removing).grants().any(|grant| *grant == target));
    }
}
