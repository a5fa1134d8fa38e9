//! The shared state of the HTTP gateway, and request dispatch.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use atoll_client::Client;
use atoll_transport::Https;
use axum::{
    Extension, Router,
    body::Body,
    extract::{Request as HttpRequest, State},
    http::{HeaderValue, StatusCode, header, request::Parts},
    response::{IntoResponse, Response},
    routing::{MethodFilter, MethodRouter},
};
use futures_util::FutureExt as _;
use tokio::sync::watch;

use crate::{
    http::{
        buckets,
        cluster::{self, StatusCache},
        console::{self, freshness::Freshness, history::HistoryCache, live::StatusFeed},
        discovery::{self, KnownGateways},
        events,
        guard::{self, AllowedHosts},
        health, keys, listing, locks, logs, many, metrics, openapi,
        path::PathTarget,
        prepare::{self, CounterSessionPool},
        problem::{HttpProblem, HttpResult},
        query::Query,
        request::{GatewayRequest, RequestBody, RequestUsage, drain, read_body},
        resources::{BodyKind, Endpoint, Method, RESOURCES, RequiredAccess, Resource},
        rows, token_lookup, transaction,
    },
    quota::connections::ConnectionHandle,
    tokens::TokenStore,
};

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
    pub(crate) history: HistoryCache,
    pub(crate) known_gateways: KnownGateways,
    /// The sessions for prepared increments.
    pub(crate) counter_sessions: CounterSessionPool,
    /// Set to true as soon as a shutdown is requested.
    pub(crate) is_draining: Arc<AtomicBool>,
    /// Set to true at shutdown, which ends all streams.
    pub(crate) closing: watch::Sender<bool>,
}

impl HttpGateway {
    /// Creates a gateway that serves the cluster of `client` to holders of `tokens`. `hosts` lists
    /// the host names that are accepted in addition to those in the certificate.
    pub fn new(
        client: Arc<Client>,
        tokens: TokenStore,
        hosts: Vec<String>,
        https: Option<Https>,
    ) -> Arc<Self> {
        Arc::new(HttpGateway {
            status_cache: StatusCache::default(),
            status_feed: StatusFeed::default(),
            freshness: Freshness::default(),
            history: HistoryCache::default(),
            known_gateways: KnownGateways::default(),
            counter_sessions: CounterSessionPool::default(),
            client,
            tokens,
            hosts: AllowedHosts::new(hosts, https.clone()),
            https,
            is_draining: Arc::default(),
            closing: watch::Sender::new(false),
        })
    }

    /// Makes `/readyz` fail and ends each connection after its next response, so that clients move
    /// to other gateways.
    pub(crate) fn begin_drain(&self) {
        self.is_draining.store(true, Relaxed);
    }

    /// Completes when the shutdown reaches the stage that ends all streams.
    pub(crate) async fn closed(&self) {
        let _ = self.closing.subscribe().wait_for(|is_closing| *is_closing).await;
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
            let handler = move |State(gateway): State<Arc<HttpGateway>>,
                                Extension(connection),
                                request: HttpRequest| {
                gateway.handle(resource, connection, request)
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
            HttpProblem::new(StatusCode::NOT_FOUND, "no such resource", detail)
        };
        let method_not_allowed = || async {
            let detail = "method not allowed for this resource; the `Allow` header lists the \
                          supported methods";
            HttpProblem::new(StatusCode::METHOD_NOT_ALLOWED, "no such method", detail)
        };
        router
            .merge(console::routes())
            .fallback(not_found)
            .method_not_allowed_fallback(method_not_allowed)
            .layer(axum::middleware::from_fn_with_state(
                self.tokens.clone(),
                token_lookup::with_token,
            ))
            .with_state(self)
    }

    async fn handle(
        self: Arc<Self>,
        resource: &'static Resource,
        connection: ConnectionHandle,
        request: HttpRequest,
    ) -> Response {
        let (parts, mut body) = request.into_parts();
        // a client that waits for `100 Continue` has not sent a body that needs draining
        let is_body_sent = !parts.headers.contains_key(header::EXPECT);
        let outcome = self.try_handle(resource, &connection, parts, &mut body).await;
        if outcome.is_err() && is_body_sent {
            drain(&mut body).await;
        }
        outcome.into_response()
    }

    /// Authenticates the caller, resolves the target and parses the query before it reads the body
    /// and calls the handler.
    async fn try_handle(
        self: Arc<Self>,
        resource: &'static Resource,
        connection: &ConnectionHandle,
        mut parts: Parts,
        body: &mut Body,
    ) -> HttpResult {
        if let Some(authority) = parts.uri.authority() {
            // an absolute URL takes precedence over the Host header (RFC 9112, section 3.2.2)
            let host = HeaderValue::from_str(authority.as_str())
                .map_err(|_| HttpProblem::bad_request("invalid host in the URL"))?;
            parts.headers.insert(header::HOST, host);
        }
        // Probes come by IP address. They need no token and return no data.
        if !matches!(resource.endpoint, Endpoint::Live | Endpoint::Ready) {
            self.hosts.check(&parts.headers)?;
        }
        let mut target =
            PathTarget::parse(resource.path, parts.uri.path()).map_err(HttpProblem::bad_request)?;
        let grant = match resource.access {
            RequiredAccess::Public => None,
            access => Some(guard::authorize(&self.tokens, &parts.headers, access, &target.bucket)?),
        };
        connection.identify(grant.as_ref().map(|grant| grant.name.as_str()));
        let usage = RequestUsage::new(connection.account());
        if grant.is_some() {
            usage.take_slot(0).await; // health checks must not wait; they use the cached status
        }
        let is_read = resource.method == Method::Get;
        let bucket = match target.bucket.as_str() {
            "" => None,
            _ if matches!(resource.endpoint, Endpoint::CreateBucket | Endpoint::DropBucket) => None,
            name => {
                let found = self.client.bucket_named(name).await;
                let problem =
                    if is_read { HttpProblem::from_read } else { HttpProblem::before_write };
                Some(found.map_err(problem)?.1)
            }
        };
        super::conditions::check_supported(resource, &parts.headers)?;
        let query = parts.uri.query().unwrap_or_default();
        let mut query = Query::default().with(query, &resource.parameters()).map_err(
            match resource.endpoint {
                Endpoint::Keys
                | Endpoint::Find
                | Endpoint::RangeRead
                | Endpoint::RangeDelete
                | Endpoint::Changes => rows::query_problem,
                _ => HttpProblem::from,
            },
        )?;
        if let Some(node) = query.options.via.filter(|it| self.client.view().member(*it).is_none())
        {
            let detail = format!("`via`: {node} is not a cluster member; see /v1/ring");
            return Err(HttpProblem::new(StatusCode::BAD_REQUEST, "no such node", detail));
        }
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
        query.options.api_token = grant.as_ref().map(|grant| grant.hash);
        let headers = parts.headers;
        // W3C Trace Context requires that an invalid header is ignored.
        query.options.traceparent =
            headers.get("traceparent").and_then(|value| value.to_str().ok()?.parse().ok());
        let body = match resource.body {
            Some(kind) => {
                usage.release_slot();
                let body = read_body(&usage.account, kind, &headers, body).await?;
                if kind != BodyKind::Value {
                    // the response may quote the document, and cannot be refused afterwards
                    usage.reserve_response(body.bytes.len())?;
                }
                usage.take_slot(body.bytes.len()).await;
                body
            }
            None => RequestBody::default(),
        };
        let mut request = GatewayRequest {
            gateway: self,
            target,
            bucket,
            query,
            headers,
            grant,
            body,
            usage,
            is_call: false,
        };
        run(resource, &mut request).await
    }
}

/// Handles a parsed request under the current definition of its bucket.
pub(crate) async fn run(resource: &Resource, request: &mut GatewayRequest) -> HttpResult {
    // The token may be revoked while the body arrives or while the cluster handles the request.
    request.check_access(resource.access, &request.target.bucket)?;
    let response = loop {
        let response = dispatch(resource.endpoint, request).await;
        if !request.follow_revision(response.as_ref().err()).await {
            break response;
        }
    };
    request.usage.release_slot();
    request.check_access(resource.access, &request.target.bucket).map_err(|denied| {
        if resource.method == Method::Get { denied } else { denied.with_unknown_effect() }
    })?;
    response
}

/// Calls the handler of an endpoint. A handler whose response may outlive the request gets a copy.
async fn dispatch(endpoint: Endpoint, request: &GatewayRequest) -> HttpResult {
    // The boxes keep the future of a plain read or put small, which is moved several times.
    let handler = match endpoint {
        Endpoint::Read => return keys::read(request).await,
        Endpoint::Put => return keys::put(request).await,
        Endpoint::Change => keys::change(request).boxed(),
        Endpoint::Delete => keys::delete(request).boxed(),
        Endpoint::Keys => listing::keys(request.clone()).boxed(),
        Endpoint::Find => rows::find(request).boxed(),
        Endpoint::RangeRead => rows::read(request).boxed(),
        Endpoint::RangeDelete => rows::delete(request).boxed(),
        Endpoint::RowBatch => rows::batch(request).boxed(),
        Endpoint::Many => many::handle(request.clone()),
        Endpoint::Watch => events::watch(request.clone()).boxed(),
        Endpoint::Changes => super::feed::changes(request.clone()).boxed(),
        Endpoint::LockAcquire => locks::acquire(request.clone()).boxed(),
        Endpoint::LockRenew => locks::renew(request).boxed(),
        Endpoint::LockRelease => locks::release(request).boxed(),
        Endpoint::LockShow => locks::show(request).boxed(),
        Endpoint::LogAppend => logs::append(request).boxed(),
        Endpoint::LogRead => logs::read(request.clone()).boxed(),
        Endpoint::LogTrim => logs::trim(request).boxed(),
        Endpoint::Transact => transaction::commit(request).boxed(),
        Endpoint::Snapshot => transaction::snapshot(request).boxed(),
        Endpoint::Prepare => prepare::handle(request).boxed(),
        Endpoint::ShowBucket => buckets::show(request).boxed(),
        Endpoint::CreateBucket => buckets::create(request).boxed(),
        Endpoint::AlterBucket => buckets::alter(request).boxed(),
        Endpoint::DropBucket => buckets::remove(request).boxed(),
        Endpoint::Buckets => cluster::buckets(request).boxed(),
        Endpoint::Explain => cluster::explain(request).boxed(),
        Endpoint::Status => cluster::status(request).boxed(),
        Endpoint::Ready => health::ready(request).boxed(),
        Endpoint::Ring => return Ok(cluster::ring(request)),
        Endpoint::Gateways => discovery::list(request).map(Ok).boxed(),
        Endpoint::Metrics => metrics::scrape(request).map(Ok).boxed(),
        Endpoint::Live => return Ok("ok\n".into_response()),
        Endpoint::OpenApi => return Ok(openapi::handle()),
    };
    handler.await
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
