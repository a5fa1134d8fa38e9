//! The door: what it holds, and the way of a request through it.

use std::sync::Arc;

use crate::tokens::{TokenFile, Tokens, TokensError};
use atoll_client::Client;
use atoll_transport::Https;
use axum::{
    Router,
    body::Body,
    extract::{Request as HttpRequest, State},
    http::{HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::{MethodFilter, MethodRouter},
};
use tokio::sync::{Semaphore, watch};

use crate::http::{
    cluster::{self, Asking},
    console::{self, freshness::Freshness, live::Live},
    events,
    guard::{self, Hosts},
    health, keys, listing, many, metrics, openapi,
    path::Named,
    problem::{Asked, Problem},
    query::Query,
    request::{BODIES_BYTES_MAX, Brought, Request, drain, read_body},
    resources::{Deed, Method, RESOURCES, Resource},
    transaction,
};

/// Most streams of events at a moment. Each has a question of its own at a node, which answers when there is something new; a node
/// works on 1024 questions of one client at a time, and the others must get through.
pub(crate) const STREAMS_MAX: usize = 1000;

/// Everything that requests share.
pub struct Door {
    pub(crate) client: Arc<Client>,
    pub(crate) tokens: Tokens,
    pub(crate) hosts: Hosts,
    /// The certificate that it shows; without one it speaks no TLS.
    pub(crate) https: Option<Https>,
    /// How the nodes are, for all who want to know.
    pub(crate) asking: Asking,
    /// The same for viewers of the console.
    pub(crate) live: Live,
    pub(crate) freshness: Freshness,
    /// Room for what requests bring.
    bodies: Arc<Semaphore>,
    /// Room for streams of events.
    pub(crate) streams: Arc<Semaphore>,
    /// True when the door closes: then streams end.
    pub(crate) closing: watch::Sender<bool>,
}

impl Door {
    /// A door to the cluster of this client, for whoever has one of these tokens. `hosts` are further names under which it may be asked,
    /// besides those of the certificate.
    ///
    /// # Errors
    /// The file of the tokens cannot be used.
    pub fn new(
        client: Arc<Client>,
        tokens: TokenFile,
        hosts: Vec<String>,
        https: Option<Https>,
    ) -> Result<Arc<Self>, TokensError> {
        Ok(Arc::new(Door {
            asking: Asking::of(client.clone()),
            live: Live::new(),
            freshness: Freshness::default(),
            client,
            tokens: Tokens::of(tokens)?,
            hosts: Hosts::new(hosts, https.clone()),
            https,
            bodies: Arc::new(Semaphore::new(BODIES_BYTES_MAX)),
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            closing: watch::Sender::new(false),
        }))
    }

    /// All resources, each leading to [`Door::answer`].
    pub(crate) fn router(self: Arc<Self>) -> Router {
        let mut router = Router::new();
        for resource in RESOURCES {
            let method = match resource.method {
                Method::Get => MethodFilter::GET, // and HEAD
                Method::Put => MethodFilter::PUT,
                Method::Post => MethodFilter::POST,
                Method::Delete => MethodFilter::DELETE,
            };
            let answer = move |State(door): State<Arc<Door>>, request: HttpRequest| {
                door.answer(resource, request)
            };
            let answer = MethodRouter::new().on(method, answer);
            if let Some(before) = resource.path.strip_suffix("{key}") {
                // a key that cannot stand in the path is in the query
                router = router.route(before, answer.clone());
            }
            router = router.route(&resource.path.replace("{key}", "{*key}"), answer);
        }
        let nothing = || async {
            let detail = "there is no such resource; /openapi.json lists all";
            finished(
                Problem::new(StatusCode::NOT_FOUND, "no such resource", detail).into_response(),
            )
        };
        let not_so = || async {
            let detail =
                "the resource is there, and has no such method; `Allow` lists those it has";
            let status = StatusCode::METHOD_NOT_ALLOWED;
            finished(Problem::new(status, "no such method", detail).into_response())
        };
        router
            .merge(console::routes())
            .fallback(nothing)
            .method_not_allowed_fallback(not_so)
            .with_state(self)
    }

    async fn answer(
        self: Arc<Self>,
        resource: &'static Resource,
        request: HttpRequest,
    ) -> Response {
        let (parts, mut body) = request.into_parts();
        // who waits for our word before he sends need not send at all
        let is_sent = !parts.headers.contains_key(header::EXPECT);
        finished(match self.try_answer(resource, parts, &mut body).await {
            Ok(response) => response,
            Err(problem) => {
                if is_sent {
                    drain(&mut body).await;
                }
                problem.into_response()
            }
        })
    }

    /// The way of a request: who asks, about what, with which choices; only then what it brings is read.
    async fn try_answer(
        self: Arc<Self>,
        resource: &'static Resource,
        mut parts: Parts,
        body: &mut Body,
    ) -> Result<Response, Problem> {
        if let Some(authority) = parts.uri.authority() {
            // a whole URL speaks louder than the header (RFC 9112, section 3.2.2)
            let host = HeaderValue::from_str(authority.as_str());
            parts.headers.insert(header::HOST, host.expect("a URL has plain letters only"));
        }
        self.hosts.check(&parts.headers)?;
        let mut named = Named::of(resource.path, parts.uri.path()).map_err(Problem::bad_request)?;
        let grant = guard::grant(&self.tokens, &parts.headers, resource.needs, &named.bucket)?;
        let bucket = match named.bucket.as_str() {
            "" => None,
            name => {
                let found = self.client.bucket_named(name).await;
                let asked = match resource.method {
                    Method::Get => Asked::Read,
                    Method::Put | Method::Post | Method::Delete => Asked::BeforeWrite,
                };
                Some(found.map_err(|error| Problem::of(asked, &error))?.1)
            }
        };
        let query = parts.uri.query().unwrap_or_default();
        let mut query = Query::parse(query, &resource.choices()).map_err(Problem::bad_request)?;
        if let Some(key) = query.key.take() {
            if !named.key.is_empty() {
                return Err(Problem::bad_request(
                    "the key is in the path, or in `key64`: not in both",
                ));
            }
            named.key = key;
        }
        if !named.bucket.is_empty() {
            query.options.bucket = Some(named.bucket.clone());
        }
        let headers = parts.headers;
        let body = match resource.body {
            Some(kind) => read_body(&self.bodies, kind, &headers, body).await?,
            None => Brought::default(),
        };
        // The token may be revoked while the body arrives, or while the cluster answers.
        let (door, token, name) = (self.clone(), grant.clone(), named.bucket.clone());
        let check = || guard::check_again(&door.tokens, token.as_deref(), resource.needs, &name);
        check()?;
        let request = Request { door: self, named, bucket, query, headers, grant, body };
        let response = match resource.deed {
            Deed::Read => keys::read(&request).await,
            Deed::Put => keys::put(&request).await,
            Deed::Change => keys::change(&request).await,
            Deed::Delete => keys::delete(&request).await,
            Deed::Keys => listing::keys(request).await,
            Deed::Many => many::answer(request).await,
            Deed::Watch => events::watch(request).await,
            Deed::Transact => transaction::commit(&request).await,
            Deed::Buckets => cluster::buckets(&request).await,
            Deed::Explain => cluster::explain(&request).await,
            Deed::Status => cluster::status(&request).await,
            Deed::Ring => Ok(cluster::ring(&request)),
            Deed::Metrics => metrics::scrape(&request).await,
            Deed::Targets => Ok(metrics::targets(&request)),
            Deed::Live => Ok("the door runs\n".into_response()),
            Deed::Ready => health::ready(&request).await,
            Deed::OpenApi => Ok(openapi::answer()),
        };
        match resource.method {
            Method::Get => check()?,
            Method::Put | Method::Post | Method::Delete => check().map_err(Problem::uncertain)?,
        }
        response
    }
}

/// What all answers have: nothing is shown as something else than it is, and nothing is kept without asking again.
pub(crate) fn finished(mut response: Response<Body>) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // without a tag a cache cannot ask whether its copy is still good
    let keep = if headers.contains_key(header::ETAG) { "no-cache" } else { "no-store" };
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(keep));
    response
}
