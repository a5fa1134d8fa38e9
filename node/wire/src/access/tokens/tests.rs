//! Tests of the rules for API tokens.

use super::*;
use crate::{AccessChange, Grant, Revocation};

fn user(name: &str) -> TokenCreator {
    TokenCreator {
        user: name.into(),
        aliases: Vec::new(),
        serials: vec![Serial(name.len() as u128), Serial(99)],
        issued_after: Vec::new(),
        is_operator: name == "boss",
    }
}

fn spec(name: &str, until_ms: Option<u64>) -> TokenSpec {
    let (name, buckets) = (name.into(), vec![BucketPattern::all()]);
    TokenSpec { name, allow: Right::Manage, buckets, until_ms, options: "".into(), is_link: false }
}

/// Returns the creation of a token whose secret and name are both `name`.
fn create(name: &str, until_ms: Option<u64>) -> TokenChange {
    TokenChange::Create(TokenHash::of(name), spec(name, until_ms))
}

fn revoke(name: &str) -> TokenChange {
    TokenChange::Revoke(TokenHash::of(name))
}

fn is_valid(access: &AccessControl, secret: &str) -> bool {
    access.tokens().get(&TokenHash::of(secret)).is_some_and(|token| access.is_token_valid(token, 1))
}

fn with_token(name: &str, creator: &str) -> AccessControl {
    let mut access = AccessControl::default();
    assert_eq!(access.apply_token_change(&create(name, None), &user(creator), 1), Ok(true));
    access
}

#[test]
fn neither_a_repeated_nor_a_concurrent_creation_undoes_a_revocation() {
    let (mut revoked, mut stale) = (with_token("a", "ann"), with_token("a", "ann"));
    assert_eq!(revoked.apply_token_change(&revoke("a"), &user("ann"), 1), Ok(true));
    assert_eq!(revoked.apply_token_change(&create("a", None), &user("ann"), 1), Ok(false));
    let namesake = TokenChange::Create(TokenHash::of("other secret"), spec("a", None));
    let refused = stale.apply_token_change(&namesake, &user("bob"), 1);
    assert_eq!(refused, Err(TokenError::NameInUse("a".into())));
    assert_eq!(revoked.apply_token_change(&namesake, &user("bob"), 1), Ok(true));

    let mut restored = stale.clone();
    restored.join(&revoked.removals());
    assert!(!is_valid(&restored, "a") && !is_valid(&restored, "other secret"));
    revoked.join(&stale);
    stale.join(&revoked);
    assert_eq!(AccessControl::decode(&stale.encode()), Ok(revoked));
    assert!(!is_valid(&stale, "a") && is_valid(&stale, "other secret"));
}

#[test]
fn only_the_creator_and_operators_see_and_revoke_a_token() {
    let mut access = with_token("a", "ann");
    access.join(&with_token("b", "boss"));
    let impostor = TokenCreator { is_operator: false, ..user("boss") };
    for (caller, name) in [(user("bob"), "a"), (impostor, "b")] {
        assert!(access.visible_to(&caller.user).tokens().is_empty());
        assert_eq!(access.apply_token_change(&revoke(name), &caller, 1), Err(TokenError::Unknown));
    }
    assert!(is_valid(&access.visible_to("ann"), "a"));
    assert_eq!(access.apply_token_change(&revoke("a"), &user("boss"), 1), Ok(true));
}

#[test]
fn gateway_learns_the_grants_and_revocations_of_the_creator_only() {
    let mut access = with_token("a", "ann");
    access.join(&with_token("b", "bob"));
    let grant = |name: &str, right| Grant {
        grantee: name.parse().unwrap(),
        privilege: Privilege::Right(right, BucketPattern::all()),
    };
    for change in [
        AccessChange::Ungrant(grant("@everybody", Right::Write)),
        AccessChange::Grant(grant("ann", Right::Read)),
        AccessChange::Grant(grant("bob", Right::Manage)),
    ] {
        access.apply_change(&change, 1, 1).unwrap();
    }
    let subset = access.for_tokens(&[TokenHash::of("a")]);
    assert_eq!(subset.rights_of(&user("ann")), [(Right::Read, BucketPattern::all())]);
    assert_eq!((subset.grantees(), subset.tokens().len()), (vec!["ann".to_owned()], 1));
    assert!(is_valid(&subset, "a"));
    // The name, the certificate and its intermediate CA.
    for subject in ["ann", "0x3", "0x63"] {
        let (certificates, id) = (subject.parse().unwrap(), RevocationId(7));
        let revocation = Revocation { certificates, id, only_if_known: false };
        let mut access = access.clone();
        access.apply_change(&AccessChange::Revoke(revocation), 1, 1).unwrap();
        assert!(!is_valid(&access.for_tokens(&[TokenHash::of("a")]), "a"), "{subject}");
    }
}

#[test]
fn link_is_exchanged_once_for_a_session_of_its_creator() {
    let mut access = with_token("plain", "ann");
    let link = TokenSpec { is_link: true, ..spec("console", Some(10)) };
    let create = TokenChange::Create(TokenHash::of("link"), link);
    access.apply_token_change(&create, &user("ann"), 1).unwrap();
    let mut redeem = |link, session, now_ms| {
        let (link, session) = (TokenHash::of(link), TokenHash::of(session));
        access.apply_token_change(&TokenChange::Redeem { link, session }, &user("boss"), now_ms)
    };
    assert_eq!(redeem("plain", "x", 1), Err(TokenError::Unknown));
    assert_eq!(redeem("link", "x", 10), Err(TokenError::Unknown));
    assert_eq!((redeem("link", "session", 1), redeem("link", "session", 1)), (Ok(true), Ok(false)));
    assert_eq!(redeem("link", "x", 1), Err(TokenError::Unknown));
    assert_eq!(access.tokens()[&TokenHash::of("session")].creator, user("ann"));
}

#[test]
fn entries_are_limited_and_expired_ones_make_room_permanently() {
    let mut access = AccessControl::default();
    let mut apply = |change, name, now_ms| access.apply_token_change(&change, &user(name), now_ms);
    for number in 0..TOKENS_PER_USER_MAX {
        assert_eq!(apply(create(&number.to_string(), Some(10)), "ann", 1), Ok(true));
    }
    let is_full = Err(TokenError::TooMany(TOKENS_PER_USER_MAX));
    assert_eq!(apply(revoke("0"), "ann", 1), Ok(true));
    assert_eq!(apply(create("more", None), "ann", 9), is_full);
    assert_eq!(apply(create("other user", None), "bob", 9), Ok(true));
    assert_eq!(apply(create("", None), "bob", 9), Err(TokenError::Name));
    let large = TokenSpec { options: "x".repeat(TOKEN_BYTES_MAX), ..spec("large", None) };
    let large = TokenChange::Create(TokenHash::of("large"), large);
    assert_eq!(apply(large, "bob", 9), Err(TokenError::TooLarge));
    assert_eq!(apply(create("more", None), "ann", 10), Ok(true));

    // A node that missed the revocation cannot bring the token back.
    let mut stale = AccessControl::default();
    stale.apply_token_change(&create("0", Some(10)), &user("ann"), 1).unwrap();
    access.join(&stale);
    assert_eq!(access.tokens().len(), 2);
}
