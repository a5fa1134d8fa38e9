//! The shared state of the HTTP gateway, and request dispatch.

use std::sync::Arc;

use crate::tokens::{TokenFile, TokenStore, TokensError};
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
    cluster::{self, StatusCache},
    console::{self, freshness::Freshness, live::StatusFeed},
    events,
    guard::{self, AllowedHosts},
    health, keys, listing, many, metrics, openapi,
    path::PathTarget,
    problem::{HttpProblem, RequestKind},
    query::Query,
    request::{BODIES_BYTES_MAX, GatewayRequest, RequestBody, drain, read_body},
    resources::{Endpoint, Method, RESOURCES, Resource},
    transaction,
};

/// The maximum number of concurrent event streams. Each holds a long poll open at a node. A node
/// handles 1024 concurrent requests per client, and some must remain for other requests.
pub(crate) const STREAMS_MAX: usize = 1000;

/// The HTTP gateway: the state shared by all requests.
pub struct HttpGateway {
    pub(crate) client: Arc<Client>,
    pub(crate) tokens: TokenStore,
    pub(crate) hosts: AllowedHosts,
    /// The TLS certificate, or `None` for plain HTTP.
    pub(crate) https: Option<Https>,
    /// The cached cluster status.
    pub(crate) status_cache: StatusCache,
    /// The status events for console viewers.
    pub(crate) status_feed: StatusFeed,
    pub(crate) freshness: Freshness,
    /// The memory budget for request bodies, in bytes.
    body_budget: Arc<Semaphore>,
    /// Permits for event streams.
    pub(crate) streams: Arc<Semaphore>,
    /// Set to true at shutdown, which ends all streams.
    pub(crate) closing: watch::Sender<bool>,
}

impl HttpGateway {
    /// Creates a gateway that serves the cluster of `client` to holders of `tokens`. `hosts` lists
    /// the host names that are accepted in addition to those in the certificate.
    ///
    /// # Errors
    /// Fails if the token file cannot be loaded.
    pub fn new(
        client: Arc<Client>,
        tokens: TokenFile,
        hosts: Vec<String>,
        https: Option<Https>,
    ) -> Result<Arc<Self>, TokensError> {
        Ok(Arc::new(HttpGateway {
            status_cache: StatusCache::new(client.clone()),
            status_feed: StatusFeed::new(),
            freshness: Freshness::default(),
            client,
            tokens: TokenStore::open(tokens)?,
            hosts: AllowedHosts::new(hosts, https.clone()),
            https,
            body_budget: Arc::new(Semaphore::new(BODIES_BYTES_MAX)),
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            closing: watch::Sender::new(false),
        }))
    }

    /// Builds the router, which passes every resource to [`HttpGateway::handle`].
    pub(crate) fn router(self: Arc<Self>) -> Router {
        let mut router = Router::new();
        for resource in RESOURCES {
            let method = match resource.method {
                Method::Get => MethodFilter::GET, // and HEAD
                Method::Put => MethodFilter::PUT,
                Method::Post => MethodFilter::POST,
                Method::Delete => MethodFilter::DELETE,
            };
            let handler = move |State(gateway): State<Arc<HttpGateway>>, request: HttpRequest| {
                gateway.handle(resource, request)
            };
            let handler = MethodRouter::new().on(method, handler);
            if let Some(before) = resource.path.strip_suffix("{key}") {
                // a key that cannot appear in the path is passed in the query
                router = router.route(before, handler.clone());
            }
            router = router.route(&resource.path.replace("{key}", "{*key}"), handler);
        }
        let not_found = || async {
            let detail = "no such resource; see /openapi.json for the available endpoints";
            with_standard_headers(
                HttpProblem::new(StatusCode::NOT_FOUND, "no such resource", detail).into_response(),
            )
        };
        let method_not_allowed = || async {
            let detail = "method not allowed for this resource; the `Allow` header lists the \
                          supported methods";
            let status = StatusCode::METHOD_NOT_ALLOWED;
            with_standard_headers(
                HttpProblem::new(status, "no such method", detail).into_response(),
            )
        };
        router
            .merge(console::routes())
            .fallback(not_found)
            .method_not_allowed_fallback(method_not_allowed)
            .with_state(self)
    }

    async fn handle(
        self: Arc<Self>,
        resource: &'static Resource,
        request: HttpRequest,
    ) -> Response {
        let (parts, mut body) = request.into_parts();
        // a client that waits for `100 Continue` has not sent a body that needs draining
        let is_body_sent = !parts.headers.contains_key(header::EXPECT);
        with_standard_headers(match self.try_handle(resource, parts, &mut body).await {
            Ok(response) => response,
            Err(problem) => {
                if is_body_sent {
                    drain(&mut body).await;
                }
                problem.into_response()
            }
        })
    }

    /// Authenticates the caller, resolves the target and parses the query before it reads the body
    /// and calls the handler.
    async fn try_handle(
        self: Arc<Self>,
        resource: &'static Resource,
        mut parts: Parts,
        body: &mut Body,
    ) -> Result<Response, HttpProblem> {
        if let Some(authority) = parts.uri.authority() {
            // an absolute URL takes precedence over the Host header (RFC 9112, section 3.2.2)
            let host = HeaderValue::from_str(authority.as_str());
            parts.headers.insert(header::HOST, host.expect("a URL authority is ASCII"));
        }
        self.hosts.check(&parts.headers)?;
        let mut target =
            PathTarget::parse(resource.path, parts.uri.path()).map_err(HttpProblem::bad_request)?;
        let grant =
            guard::authorize(&self.tokens, &parts.headers, resource.access, &target.bucket)?;
        let bucket = match target.bucket.as_str() {
            "" => None,
            name => {
                let found = self.client.bucket_named(name).await;
                let request_kind = match resource.method {
                    Method::Get => RequestKind::Read,
                    Method::Put | Method::Post | Method::Delete => RequestKind::BeforeWrite,
                };
                Some(found.map_err(|error| HttpProblem::from_error(request_kind, &error))?.1)
            }
        };
        let query = parts.uri.query().unwrap_or_default();
        let mut query =
            Query::parse(query, &resource.parameters()).map_err(HttpProblem::bad_request)?;
        if let Some(key) = query.key.take() {
            if !target.key.is_empty() {
                return Err(HttpProblem::bad_request(
                    "specify the key either in the path or in `key64`, not both",
                ));
            }
            target.key = key;
        }
        if !target.bucket.is_empty() {
            query.options.bucket = Some(target.bucket.clone());
        }
        let headers = parts.headers;
        let body = match resource.body {
            Some(kind) => read_body(&self.body_budget, kind, &headers, body).await?,
            None => RequestBody::default(),
        };
        // The token may be revoked while the body arrives or while the cluster handles the request.
        let (gateway, token, name) = (self.clone(), grant.clone(), target.bucket.clone());
        let check =
            || guard::check_again(&gateway.tokens, token.as_deref(), resource.access, &name);
        check()?;
        let request = GatewayRequest { gateway: self, target, bucket, query, headers, grant, body };
        let response = match resource.endpoint {
            Endpoint::Read => keys::read(&request).await,
            Endpoint::Put => keys::put(&request).await,
            Endpoint::Change => keys::change(&request).await,
            Endpoint::Delete => keys::delete(&request).await,
            Endpoint::Keys => listing::keys(request).await,
            Endpoint::Many => many::handle(request).await,
            Endpoint::Watch => events::watch(request).await,
            Endpoint::Transact => transaction::commit(&request).await,
            Endpoint::Buckets => cluster::buckets(&request).await,
            Endpoint::Explain => cluster::explain(&request).await,
            Endpoint::Status => cluster::status(&request).await,
            Endpoint::Ring => Ok(cluster::ring(&request)),
            Endpoint::Metrics => metrics::scrape(&request).await,
            Endpoint::Targets => Ok(metrics::targets(&request)),
            Endpoint::Live => Ok("ok\n".into_response()),
            Endpoint::Ready => health::ready(&request).await,
            Endpoint::OpenApi => Ok(openapi::handle()),
        };
        match resource.method {
            Method::Get => check()?,
            Method::Put | Method::Post | Method::Delete => {
                check().map_err(HttpProblem::with_unknown_effect)?
            }
        }
        response
    }
}

/// Adds the headers of every response: no MIME sniffing, and no caching without revalidation.
pub(crate) fn with_standard_headers(mut response: Response<Body>) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // without an ETag a cache cannot revalidate its copy
    let cache_control = if headers.contains_key(header::ETAG) { "no-cache" } else { "no-store" };
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(cache_control));
    response
}
