//! Tests that a context token is valid only for its own key and cannot be tampered with.

use atoll_antientropy::{
    Actor, COUNTER_MAX, CausalContext, ClusterSecret, ContextToken, DotEvent, INTERVALS_MAX,
    TokenError,
};
use bytes::Bytes;

const SECRET: ClusterSecret = ClusterSecret([7; 32]);
const CLUSTER: [u8; 16] = [1; 16];
const BUCKET: [u8; 16] = [2; 16];

fn context() -> CausalContext {
    let mut context = DotEvent::single(Actor::new(1, 0), 4).context();
    context.add_interval(Actor::new(2, 1), 3, 900);
    context
}

fn token() -> ContextToken {
    ContextToken::seal(&SECRET, &CLUSTER, &BUCKET, b"tea", &context())
}

fn open(bytes: impl Into<Bytes>) -> Result<CausalContext, TokenError> {
    ContextToken::from(bytes.into()).open(&SECRET, &CLUSTER, &BUCKET, b"tea")
}

/// `peek` works without the secret.
#[test]
fn a_token_opens_for_its_key() {
    assert_eq!(open(token().as_bytes().clone()), Ok(context()));
    assert_eq!(token().peek(), Ok(context()));
    let nothing = ContextToken::seal(&SECRET, &CLUSTER, &BUCKET, b"", &CausalContext::new());
    assert_eq!(nothing.open(&SECRET, &CLUSTER, &BUCKET, b""), Ok(CausalContext::new()));
}

#[test]
fn wrong_cluster_key_or_secret_returns_a_specific_error() {
    let check = |secret: &ClusterSecret, cluster, bucket, key: &[u8], expected| {
        assert_eq!(token().open(secret, &cluster, &bucket, key), Err(expected));
    };
    check(&SECRET, [9; 16], BUCKET, b"tea", TokenError::OtherCluster);
    check(&SECRET, CLUSTER, BUCKET, b"milk", TokenError::OtherKey);
    check(&SECRET, CLUSTER, BUCKET, b"te", TokenError::OtherKey);
    check(&SECRET, CLUSTER, BUCKET, b"", TokenError::OtherKey);
    check(&SECRET, CLUSTER, [9; 16], b"tea", TokenError::OtherKey);
    check(&ClusterSecret([8; 32]), CLUSTER, BUCKET, b"tea", TokenError::Forged);
}

/// The unkeyed fingerprints can be replaced, but the tag then fails to verify.
#[test]
fn a_token_with_borrowed_fingerprints_is_forged() {
    let milk = ContextToken::seal(&SECRET, &CLUSTER, &BUCKET, b"milk", &context());
    let mut moved = milk.as_bytes().to_vec();
    moved[..13].copy_from_slice(&token().as_bytes()[..13]);
    assert_eq!(open(moved), Err(TokenError::Forged));
}

#[test]
fn any_bit_flip_truncation_or_extension_is_rejected() {
    let good = token().as_bytes().to_vec();
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let expected = match bit / 8 {
            0 if bad[0] == 0 => TokenError::Malformed,
            0 => TokenError::UnknownVersion(bad[0]),
            1..5 => TokenError::OtherCluster,
            5..13 => TokenError::OtherKey,
            _ => TokenError::Forged,
        };
        assert_eq!(open(bad), Err(expected), "bit {bit}");
    }
    for len in 0..good.len() {
        let expected = if len < 13 + 16 { TokenError::Malformed } else { TokenError::Forged };
        assert_eq!(open(good[..len].to_vec()), Err(expected), "cut to {len}");
        let cut = ContextToken::from(Bytes::from(good[..len].to_vec()));
        assert_ne!(cut.peek(), Ok(context()));
    }
    let longer = [&good[..], &[0]].concat();
    assert_eq!(open(longer), Err(TokenError::Forged));
}

/// The interval limit is inclusive, and a much larger token is rejected by its length.
#[test]
fn intervals_are_bounded() {
    let check = |intervals: usize, stride: u64, expected: Result<usize, TokenError>| {
        let mut context = CausalContext::new();
        for index in 0..intervals as u64 {
            context.add(&DotEvent::single(Actor::new(u32::MAX, u32::MAX), 1 + stride * index));
        }
        assert_eq!(context.intervals(), intervals);
        let token = ContextToken::seal(&SECRET, &CLUSTER, &BUCKET, b"tea", &context);
        let intervals = |context: CausalContext| context.intervals();
        assert_eq!(token.peek().map(intervals), expected);
        assert_eq!(open(token.as_bytes().clone()).map(intervals), expected);
    };
    check(INTERVALS_MAX, 2, Ok(INTERVALS_MAX));
    check(INTERVALS_MAX + 1, 2, Err(TokenError::TooLong));
    check(100 * INTERVALS_MAX, 2, Err(TokenError::TooLong));

    // Even with the longest numbers, the byte limit allows the maximum number of intervals.
    let mut widest = CausalContext::new();
    for index in 0..INTERVALS_MAX as u32 {
        widest.add_interval(Actor::new(u32::MAX - index, u32::MAX), COUNTER_MAX / 2, COUNTER_MAX);
    }
    let token = ContextToken::seal(&SECRET, &CLUSTER, &BUCKET, b"tea", &widest);
    assert_eq!(open(token.as_bytes().clone()), Ok(widest));
}

#[test]
fn secret_is_redacted_in_debug_output() {
    assert_eq!(format!("{SECRET:?}"), "Secret(hidden)");
}
