//! The bytes of the messages. Those of the first four requests and their responses are the ones
//! that Atoll 0.2.0 sends.

use serde::de::DeserializeOwned;

use super::*;
use crate::{
    LogPayload,
    encoding::{Configuration, EntryContent, Leader},
};

const LEADER: Leader = Leader { term: 3, member: RaftMember(2) };
const VOTE: Vote = Vote { leader: LEADER, is_committed: true };
const CANDIDATE: Vote =
    Vote { leader: Leader { term: 4, member: RaftMember(1) }, is_committed: false };

fn id(index: u64) -> Option<LogId> {
    Some(LogId { leader: LEADER, index })
}

fn configuration() -> Configuration {
    Configuration { voters: vec![[1, 2].into(), [2].into()], members: [1, 2, 5].into() }
}

fn vote_request() -> VoteRequest {
    VoteRequest { vote: CANDIDATE, last_log_id: id(9) }
}

#[track_caller]
fn check<T: Serialize + DeserializeOwned + std::fmt::Debug>(value: T, parts: &[&[u8]]) {
    let bytes = parts.concat();
    assert_eq!(postcard::to_vec(&value).unwrap(), bytes);
    let decoded: T = postcard::from_bytes_exact(&bytes).unwrap();
    assert_eq!(format!("{decoded:?}"), format!("{value:?}"));
}

#[test]
fn requests_keep_their_encoding() {
    let entry = |index, content| Entry { id: LogId { leader: LEADER, index }, content };
    let entries = vec![
        entry(7, EntryContent::Blank),
        entry(8, EntryContent::Payload(LogPayload::InitialView(vec![42]))),
        entry(9, EntryContent::Configuration(configuration())),
    ];
    let members: &[u8] = &[2, 2, 1, 2, 1, 2, 3, 1, 2, 5];
    check(
        Request::Append(AppendRequest { vote: VOTE, previous: id(6), entries, committed: None }),
        &[
            &[0, 3, 2, 1],
            &[1, 3, 2, 6],
            &[3],
            &[3, 2, 7, 0],
            &[3, 2, 8, 1, 0, 1, 42],
            &[3, 2, 9, 2],
            members,
            &[0],
        ],
    );
    check(Request::Vote(vote_request()), &[&[1, 4, 1, 0], &[1, 3, 2, 9]]);
    let snapshot = SnapshotRequest {
        vote: VOTE,
        last_log_id: id(9),
        configuration: AppliedConfiguration { entry: id(8), configuration: configuration() },
        reserved: "id".into(),
        view: vec![42],
    };
    check(
        Request::Snapshot(snapshot),
        &[&[2, 3, 2, 1], &[1, 3, 2, 9], &[1, 3, 2, 8], members, b"\x02id", &[1, 42]],
    );
    check(Request::TimeoutNow(VOTE), &[&[3, 3, 2, 1]]);
    check(Request::PreVote(vote_request()), &[&[4, 4, 1, 0], &[1, 3, 2, 9]]);
    let transfer = TransferRequest { vote: VOTE, successor: RaftMember(1), last_log_id: id(9) };
    check(Request::Transfer(transfer), &[&[5, 3, 2, 1], &[1], &[1, 3, 2, 9]]);
    check(
        Request::SuccessorVote { request: vote_request(), leader: VOTE },
        &[&[6, 4, 1, 0], &[1, 3, 2, 9], &[3, 2, 1]],
    );
}

#[test]
fn responses_keep_their_encoding() {
    check(AppendResponse::Accepted, &[&[0]]);
    check(AppendResponse::AcceptedUpTo(id(7)), &[&[1], &[1, 3, 2, 7]]);
    check(AppendResponse::Conflict, &[&[2]]);
    check(AppendResponse::HigherVote(CANDIDATE), &[&[3], &[4, 1, 0]]);
    let response = VoteResponse { vote: CANDIDATE, is_granted: true, last_log_id: None };
    check(response, &[&[4, 1, 0], &[1], &[0]]);
}

#[test]
fn message_starts_with_its_version_and_recipient() {
    let to = RaftMember::new(NodeId(7), 1);
    let bytes = Message { to, request: Request::TimeoutNow(VOTE) }.encode();
    assert_eq!(bytes[..], [1, 0, 0, 0, 1, 0, 0, 0, 7, 3, 3, 2, 1]);
    assert_eq!(Message::decode(&bytes).unwrap().to, to);
    for length in 0..bytes.len() {
        Message::decode(&bytes[..length]).unwrap_err();
    }
}

#[test]
fn election_request_for_another_node_or_an_impossible_position_is_rejected() {
    let requests = |vote, last_log_id| {
        let request = || VoteRequest { vote, last_log_id };
        [
            Request::Vote(request()),
            Request::PreVote(request()),
            Request::SuccessorVote { request: request(), leader: VOTE },
            Request::Transfer(TransferRequest { vote, successor: RaftMember(3), last_log_id }),
        ]
    };
    for request in requests(CANDIDATE, id(9)) {
        request.check(NodeId(1), 3).unwrap();
        request.check(NodeId(2), 3).unwrap_err();
    }
    let last_term = Vote { leader: Leader { term: u64::MAX, ..CANDIDATE.leader }, ..CANDIDATE };
    for request in requests(last_term, id(9)).into_iter().chain(requests(CANDIDATE, id(u64::MAX))) {
        request.check(NodeId(1), 3).unwrap_err();
    }
}
