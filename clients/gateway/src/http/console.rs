//! The web console at `/ui/`, which visualizes the `/v1` documents.
//!
//! Its static files in `../console` are embedded in the binary, have no external dependencies and
//! are served without authentication. Access to cluster data requires a single-use login link from
//! `atoll console`, which [`session`] exchanges for an `HttpOnly` cookie.
//!
//! [`live`] streams the cluster status to all viewers, and [`history`] provides the charts and
//! events. [`cut`] isolates a node or a datacenter if fault injection is enabled. [`freshness`]
//! measures how soon a read sees a write.

mod cut;
pub(crate) mod freshness;
pub(crate) mod history;
pub(crate) mod live;
mod session;

use std::sync::Arc;

use atoll_output::{
    compact, object,
    top::{CellStyle, ClusterActivity},
};
use atoll_wire::Right;
use axum::{
    Extension, Router,
    extract::{Path, RawQuery, State},
    http::{HeaderMap, header},
    response::Redirect,
    routing::{MethodRouter, delete, get, put},
};

use crate::{
    http::{
        gateway::HttpGateway,
        guard,
        keys::document,
        problem::{HttpProblem, HttpResult},
        query::Query,
        request::RequestUsage,
        resources::RequiredAccess,
    },
    quota::connections::ConnectionHandle,
    tokens::TokenGrant,
};

/// A static file: name, media type and content.
type Asset = (&'static str, &'static str, &'static str);

macro_rules! assets {
    ($($kind:literal: $($name:literal)*;)*) => {
        &[$($(($name, $kind, include_str!(concat!("../../console/", $name))),)*)*]
    };
}

const FILES: &[Asset] = assets! {
    "text/html; charset=utf-8": "index.html";
    "text/css; charset=utf-8": "cluster.css" "explore.css" "key.css" "style.css";
    "image/svg+xml": "icon.svg";
    "text/javascript; charset=utf-8":
        "animation.js" "api.js" "bytes.js" "changes.js" "chart.js" "cluster.js" "commands.js"
        "conditions.js" "console.js" "datacenters.js" "dom.js" "editors.js" "explore.js" "format.js"
        "freshness.js"
        "history.js" "index-query.js" "key.js" "key-list.js" "links.js" "narration.js"
        "node-buttons.js" "paged-list.js" "player.js" "quorum.js" "receipt.js" "record.js"
        "record-view.js" "replicas.js" "ring.js" "ring-state.js" "rows-view.js" "session.js"
        "stale-read-demo.js" "status-feed.js" "storage.js" "theme.js" "timeline.js" "top.js"
        "values.js" "vector-clock.js";
};

/// Forbids loading external resources and embedding the console in other pages.
const CONTENT_SECURITY_POLICY: &str =
    "default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// Returns the routes below `/ui/`.
pub(crate) fn routes() -> Router<Arc<HttpGateway>> {
    let mut router = Router::new()
        .route("/", get(async || Redirect::to("/ui/")))
        .route("/ui", get(async || Redirect::to("/ui/")))
        .route("/ui/", file(&FILES[0]))
        .route("/ui/enter", get(session::log_in))
        .route("/ui/session", get(session::show).delete(session::log_out))
        .route("/ui/events", get(events))
        .route("/ui/history/{seconds}/{scope}", get(charts))
        .route("/ui/access/{bucket}", get(access))
        .route("/ui/freshness", get(traffic).post(measure))
        .route("/ui/top", get(top))
        .route("/ui/cut", delete(set_isolated))
        .route("/ui/cut/{name}", put(set_isolated));
    for asset in FILES {
        router = router.route(&format!("/ui/{}", asset.0), file(asset));
    }
    router
}

fn file((_, kind, text): &'static Asset) -> MethodRouter<Arc<HttpGateway>> {
    get(async || {
        let headers = [
            (header::CONTENT_TYPE, *kind),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        ];
        (headers, *text)
    })
}

/// Checks the host and origin of the request, and its session cookie or token.
fn authorize(
    gateway: &HttpGateway,
    headers: &HeaderMap,
    access: RequiredAccess,
) -> HttpResult<Arc<TokenGrant>> {
    gateway.hosts.check(headers)?;
    guard::authorize(&gateway.tokens, headers, access, "")
}

/// Checks the caller's token, and charges the connection to its user.
fn identify(
    gateway: &HttpGateway,
    headers: &HeaderMap,
    connection: &ConnectionHandle,
) -> HttpResult<Arc<TokenGrant>> {
    let grant = authorize(gateway, headers, RequiredAccess::Token)?;
    connection.identify(Some(&grant.name));
    Ok(grant)
}

async fn events(
    State(gateway): State<Arc<HttpGateway>>,
    Extension(connection): Extension<ConnectionHandle>,
    headers: HeaderMap,
) -> HttpResult {
    identify(&gateway, &headers, &connection)?;
    let permit = RequestUsage::new(connection.account()).begin_stream()?;
    Ok(live::follow(gateway, headers, permit))
}

/// Returns the events and the charts of the last `seconds`. The scope `nodes` adds a chart for each
/// node to that of the `cluster`.
async fn charts(
    State(gateway): State<Arc<HttpGateway>>,
    Extension(connection): Extension<ConnectionHandle>,
    Path((seconds, scope)): Path<(String, String)>,
    headers: HeaderMap,
) -> HttpResult {
    let grant = identify(&gateway, &headers, &connection)?;
    let (Ok(seconds), "cluster" | "nodes") = (seconds.parse(), scope.as_str()) else {
        return Err(HttpProblem::bad_request("expected e.g. /ui/history/900/cluster"));
    };
    let _slot = connection.account().acquire_request().await;
    let charts = gateway.history.document(&gateway.client, seconds, scope == "nodes", |bucket| {
        grant.allows(Right::Read, bucket)
    });
    Ok(document(&charts.await?))
}

/// Reports whether the caller may write to a bucket, and the time. The console computes the
/// remaining time to live of a key from it, because the browser's clock may be wrong.
async fn access(
    State(gateway): State<Arc<HttpGateway>>,
    Path(bucket): Path<String>,
    headers: HeaderMap,
) -> HttpResult {
    let grant = authorize(&gateway, &headers, RequiredAccess::Token)?;
    let write = grant.allows(Right::Write, &bucket);
    Ok(document(&object! { write, now_ms: gateway.client.time().now_ms() }))
}

/// Ends the console's earlier isolation, and isolates the node or datacenter `name` if given.
async fn set_isolated(
    State(gateway): State<Arc<HttpGateway>>,
    name: Option<Path<String>>,
    headers: HeaderMap,
) -> HttpResult {
    let grant = authorize(&gateway, &headers, RequiredAccess::Right(Right::Write))?;
    guard::check_operator(&grant)?;
    cut::set_isolated(&gateway.client, name.as_deref().map(String::as_str)).await?;
    Ok(document(&cut::isolated(&gateway.client).await))
}

/// Returns the staleness that the nodes have measured for the real traffic of each bucket.
async fn traffic(State(gateway): State<Arc<HttpGateway>>, headers: HeaderMap) -> HttpResult {
    let grant = authorize(&gateway, &headers, RequiredAccess::Token)?;
    let may_read = |bucket: &str| grant.allows(Right::Read, bucket);
    Ok(document(&freshness::traffic(&gateway.client, may_read).await?))
}

/// Returns the tables of `atoll top` for the buckets that the caller may read.
async fn top(
    State(gateway): State<Arc<HttpGateway>>,
    Extension(connection): Extension<ConnectionHandle>,
    headers: HeaderMap,
) -> HttpResult {
    let grant = identify(&gateway, &headers, &connection)?;
    let _slot = connection.account().acquire_request().await;
    let may_read = |bucket: &str| grant.allows(Right::Read, bucket);
    let activity = ClusterActivity::fetch(&gateway.client, may_read, None)
        .await
        .map_err(HttpProblem::from_read)?;
    let tables = activity.tables(&CellStyle::READABLE_WITH_KEYS);
    Ok(document(&object! { summary: activity.summary(), tables }))
}

/// Measures how soon a read sees a write with the levels in the query.
async fn measure(
    State(gateway): State<Arc<HttpGateway>>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> HttpResult {
    authorize(&gateway, &headers, RequiredAccess::Right(Right::Write))?;
    let accepted = ["n", "r", "w", "strict", "datacenter", "max-staleness"];
    let options = Query::default().with(&query.unwrap_or_default(), &accepted)?.options;
    Ok(document(&gateway.freshness.measure(&gateway.client, options).await?))
}

/// Builds the single-line status event that is sent to viewers.
async fn status_event(gateway: &HttpGateway) -> String {
    let (status, cut) = tokio::join!(gateway.cluster_status(None), cut::isolated(&gateway.client));
    compact(&object! {
        // all viewers share the event, so it names no bucket
        status: status.document(None, &|_| false),
        moves: &status.moves,
        datacenter: gateway.client.datacenter(),
        ..cut,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size limit of all console files together, which the browser loads at once.
    const TOTAL_BYTES_MAX: usize = 230 << 10;

    #[test]
    fn assets_are_small_and_self_contained() {
        let bytes: usize = FILES.iter().map(|(_, _, text)| text.len()).sum();
        assert!(bytes < TOTAL_BYTES_MAX, "{bytes} bytes");
        for (name, _, text) in FILES {
            for address in text.split("http").skip(1).filter(|rest| rest.contains("://")) {
                let is_svg_namespace = address.starts_with("://www.w3.org/2000/svg");
                assert!(
                    is_svg_namespace || !address.starts_with("://") && !address.starts_with("s://"),
                    "{name}"
                );
            }
            for import in text.split("from \"./").skip(1) {
                let module = import.split('"').next().expect("module name");
                assert!(FILES.iter().any(|(name, ..)| *name == module), "{name}: {module}");
            }
        }
    }
}
