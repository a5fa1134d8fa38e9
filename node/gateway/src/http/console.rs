//! The console at `/ui/`: pages that draw what the documents of `/v1` say.
//!
//! Its files lie in `../console`, are a part of the program, and need nothing from elsewhere. Anybody may have them; whoever wants to see the
//! cluster comes in by a link that `atoll console` makes. The link is good once, and leaves a cookie that no script can read.
//!
//! [`live`] tells all viewers how the cluster is; [`cut`] cuts a node off, where the nodes allow that; [`freshness`] measures how soon a read
//! sees a write.

pub(crate) mod cut;
pub(crate) mod freshness;
pub(crate) mod live;

use std::sync::Arc;

use crate::tokens::SESSION_LASTS;
use atoll_output::{compact, object};
use atoll_ring::NodeId;
use atoll_wire::Right;
use axum::{
    Router,
    extract::{Path, RawQuery, State},
    http::{HeaderMap, HeaderValue, header},
    response::{IntoResponse as _, Redirect, Response},
    routing::{MethodRouter, delete, get, post, put},
};

use crate::http::{
    door::{Door, finished},
    guard,
    keys::document,
    problem::Problem,
    query::Query,
    resources::Needs,
};

/// A file: its name, its media type, what is in it.
type Asset = (&'static str, &'static str, &'static str);

macro_rules! assets {
    ($($kind:literal: $($name:literal)*;)*) => {
        &[$($(($name, $kind, include_str!(concat!("../../console/", $name))),)*)*]
    };
}

const FILES: &[Asset] = assets! {
    "text/html; charset=utf-8": "index.html";
    "text/css; charset=utf-8": "style.css";
    "image/svg+xml": "icon.svg";
    "text/javascript; charset=utf-8":
        "api.js" "cluster.js" "console.js" "copies.js" "dom.js" "explore.js" "film.js"
        "freshness.js" "key.js" "lanes.js" "player.js" "quorum.js" "ring.js" "scene.js"
        "shell.js" "theme.js" "words.js";
};

/// Nothing from elsewhere is loaded or run, and no other page may show this one.
const POLICY: &str =
    "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// What is below `/ui/`.
pub(crate) fn routes() -> Router<Arc<Door>> {
    let mut router = Router::new()
        .route("/", get(async || Redirect::to("/ui/")))
        .route("/ui", get(async || Redirect::to("/ui/")))
        .route("/ui/", file(&FILES[0]))
        .route("/ui/enter", get(enter))
        .route("/ui/events", get(events))
        .route("/ui/freshness", post(measure))
        .route("/ui/cut", delete(heal))
        .route("/ui/cut/{node}", put(cut_off));
    for asset in FILES {
        router = router.route(&format!("/ui/{}", asset.0), file(asset));
    }
    router
}

fn file((_, kind, text): &'static Asset) -> MethodRouter<Arc<Door>> {
    get(async || {
        let headers = [(header::CONTENT_TYPE, *kind), (header::CONTENT_SECURITY_POLICY, POLICY)];
        finished((headers, *text).into_response())
    })
}

/// Takes the link and gives the cookie for it. Whoever comes with a link that is good no more sees the page all the same: it lets him in if
/// he has a cookie, and says how to get one if not.
async fn enter(
    State(door): State<Arc<Door>>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Response {
    if let Err(problem) = door.hosts.check(&headers) {
        return finished(problem.into_response());
    }
    let mut response = Redirect::to("/ui/").into_response();
    let link = query.as_deref().and_then(|query| query.strip_prefix("link="));
    if let Some(session) = link.and_then(|link| door.tokens.enter(link)) {
        let (name, lasts) = (guard::cookie_name(&headers), SESSION_LASTS.as_secs());
        let secure = if door.https.is_some() { "; Secure" } else { "" };
        let cookie =
            format!("{name}={session}; Path=/; Max-Age={lasts}; HttpOnly; SameSite=Strict{secure}");
        let cookie = HeaderValue::from_str(&cookie).expect("letters, digits and signs");
        response.headers_mut().insert(header::SET_COOKIE, cookie);
    }
    finished(response)
}

/// Lets somebody in who has a cookie or a token, and comes from our own page.
fn admit(door: &Door, headers: &HeaderMap, needs: Needs) -> Result<(), Problem> {
    door.hosts.check(headers)?;
    guard::grant(&door.tokens, headers, needs, "").map(drop)
}

async fn events(State(door): State<Arc<Door>>, headers: HeaderMap) -> Response {
    finished(match admit(&door, &headers, Needs::Token) {
        Ok(()) => live::follow(door, headers).unwrap_or_else(|problem| problem.into_response()),
        Err(problem) => problem.into_response(),
    })
}

async fn cut_off(
    State(door): State<Arc<Door>>,
    Path(node): Path<String>,
    headers: HeaderMap,
) -> Response {
    match node.parse() {
        Ok(node) => change_cuts(&door, &headers, Some(node)).await,
        Err(_) => finished(Problem::bad_request("a node is named like n3").into_response()),
    }
}

async fn heal(State(door): State<Arc<Door>>, headers: HeaderMap) -> Response {
    change_cuts(&door, &headers, None).await
}

/// Cuts this node off and no other one.
async fn change_cuts(door: &Door, headers: &HeaderMap, node: Option<NodeId>) -> Response {
    let changed = async {
        admit(door, headers, Needs::Right(Right::Write))?;
        cut::change(&door.client, node).await?;
        Ok::<_, Problem>(document(&object! { cut: cut::now(&door.client).await }))
    };
    finished(changed.await.unwrap_or_else(|problem| problem.into_response()))
}

/// Measures how soon a read sees a write with the levels in the query.
async fn measure(
    State(door): State<Arc<Door>>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Response {
    let measured = async {
        admit(&door, &headers, Needs::Right(Right::Write))?;
        let query = Query::parse(&query.unwrap_or_default(), &["n", "r", "w", "strict"]);
        let quorum = query.map_err(Problem::bad_request)?.options.quorum;
        Ok::<_, Problem>(document(&door.freshness.measure(&door.client, quorum).await?))
    };
    finished(measured.await.unwrap_or_else(|problem| problem.into_response()))
}

/// What a viewer hears: what is known of the cluster, in one line.
async fn news(door: &Door) -> String {
    let (status, cut) = tokio::join!(door.asking.status(), cut::now(&door.client));
    compact(&object! {
        status: status.document(None),
        moves: &status.moves,
        // null: the nodes may not be broken on purpose
        cut: cut,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All of the console together; it is loaded as a whole.
    const BYTES_MAX: usize = 150 << 10;

    /// It is small, needs nothing from elsewhere, and each module that is imported is there.
    #[test]
    fn the_files_are_small_and_whole() {
        let bytes: usize = FILES.iter().map(|(_, _, text)| text.len()).sum();
        assert!(bytes < BYTES_MAX, "{bytes} bytes");
        for (name, _, text) in FILES {
            for address in text.split("http").skip(1).filter(|rest| rest.contains("://")) {
                let known = address.starts_with("://www.w3.org/2000/svg");
                assert!(
                    known || !address.starts_with("://") && !address.starts_with("s://"),
                    "{name}"
                );
            }
            for import in text.split("from \"./").skip(1) {
                let module = import.split('"').next().expect("a name");
                assert!(FILES.iter().any(|(name, ..)| *name == module), "{name}: {module}");
            }
        }
    }
}
