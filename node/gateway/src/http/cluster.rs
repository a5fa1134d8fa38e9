//! What is known of the cluster: the same documents as those of the command line.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use atoll_client::{Client, Kind};
use atoll_output::{
    buckets as documents, explain as explained, ring as rings, status::ClusterStatus,
};
use atoll_wire::Right;
use axum::response::Response;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;

use crate::http::{
    keys::document,
    problem::{Asked, Problem},
    request::Request,
};

/// How long a node may take to say how it is.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

/// How long an answer is good for others who ask the same.
const FRESH: Duration = Duration::from_secs(1);

/// Asks the nodes how they are, once for all who want to know at about the same time: however many look on, the nodes are asked
/// once a second.
pub(crate) struct Asking {
    client: Arc<Client>,
    last: Mutex<Option<(Instant, Answer)>>,
}

type Answer = Shared<BoxFuture<'static, Arc<ClusterStatus>>>;

impl Asking {
    pub(crate) fn of(client: Arc<Client>) -> Self {
        Asking { client, last: Mutex::default() }
    }

    /// How all nodes are, or were a moment ago.
    pub(crate) async fn status(&self) -> Arc<ClusterStatus> {
        self.answer().await
    }

    fn answer(&self) -> Answer {
        let mut last = self.last.lock();
        if let Some((asked, answer)) = &*last
            && asked.elapsed() < FRESH
        {
            return answer.clone();
        }
        let client = self.client.clone();
        let ask = async move { Arc::new(ClusterStatus::ask(&client, ANSWER_LIMIT).await) };
        let answer = ask.boxed().shared();
        *last = Some((Instant::now(), answer.clone()));
        answer
    }
}

/// The buckets that the token may read.
pub(crate) async fn buckets(request: &Request) -> Result<Response, Problem> {
    let registry = request.door.client.buckets(None, ANSWER_LIMIT).await;
    let registry = registry.map_err(|error| Problem::of(Asked::Read, &error))?;
    let all = documents::documents(&registry, |entry| {
        let name = entry.definition.name.as_str();
        let may_read = request.grant.as_ref().is_some_and(|grant| grant.allows(Right::Read, name));
        may_read && !entry.dropped
    });
    Ok(document(&documents::list(&all)))
}

/// What would happen to a request.
pub(crate) async fn explain(request: &Request) -> Result<Response, Problem> {
    let client = &request.door.client;
    let mut options = request.options()?;
    let is_strong = request.bucket().kind == Kind::Strong;
    if is_strong {
        explained::for_a_strong_key(&mut options).map_err(Problem::bad_request)?;
    }
    let found = client.explain(&request.named.key, &options).await;
    let found = found.map_err(|error| Problem::of(Asked::Read, &error))?;
    Ok(document(&explained::document(&request.key(), &found, is_strong)))
}

/// How the nodes are.
pub(crate) async fn status(request: &Request) -> Result<Response, Problem> {
    Ok(document(&request.door.asking.status().await.document(None)))
}

/// Who owns how much.
pub(crate) fn ring(request: &Request) -> Response {
    document(&rings::document(&request.door.client.view()))
}
