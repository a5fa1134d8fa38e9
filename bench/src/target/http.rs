//! The driver for Atoll's HTTP gateway. Each request in flight has its own connection.

use std::{cell::RefCell, env, fs, rc::Rc};

use async_trait::async_trait;
use atoll_client::{Kind, Options, QuorumRequest, RequestError, Ttl, bucket::DEFAULT_BUCKET};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request, StatusCode, header::AUTHORIZATION};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use rustls::crypto::CryptoProvider;
use serde_json::{Value, json};

use super::{
    Call, Command, Connecting, Driver, KeyRemoval, StoreDescription, Target, TargetError,
    native::MAP_FIELD, store_error,
};
use crate::{BenchError, RunSettings, load::bucket::temporary_name};

struct Gateway {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    /// The URL without a slash at its end.
    url: String,
    authorization: String,
    /// The levels of the run, as URL parameters.
    levels: String,
    /// The temporary buckets, as `NAME@ID`.
    buckets: RefCell<Vec<String>>,
}

pub(super) fn connect<'a>(target: &'a mut Target, run: &'a RunSettings) -> Connecting<'a> {
    Box::pin(async move {
        let provider = CryptoProvider::get_default().ok_or("TLS is not set up")?.clone();
        let tls = match target.url.scheme() {
            "https" => HttpsConnectorBuilder::new().with_provider_and_native_roots(provider)?,
            _ => HttpsConnectorBuilder::new().with_tls_config(
                rustls::ClientConfig::builder_with_provider(provider)
                    .with_safe_default_protocol_versions()?
                    .with_root_certificates(rustls::RootCertStore::empty())
                    .with_no_client_auth(),
            ),
        };
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.enforce_http(false);
        let connector = tls.https_or_http().enable_http1().wrap_connector(tcp);
        let gateway = Gateway {
            client: Client::builder(TokioExecutor::new()).build(connector),
            url: format!(
                "{}{}",
                target.url.origin().ascii_serialization(),
                target.url.path().trim_end_matches('/')
            ),
            authorization: format!("Bearer {}", token().ok_or("ATOLL_TOKEN is not set")?.trim()),
            levels: levels(&run.quorum, true),
            buckets: RefCell::default(),
        };
        gateway.document(Method::GET, "", Bytes::new()).await?;
        Ok(Rc::new(gateway) as _)
    })
}

/// Returns the token that the client libraries would use.
fn token() -> Option<String> {
    env::var("ATOLL_TOKEN").ok().or_else(|| {
        let settings = fs::read_to_string(env::var_os("ATOLL_CURL")?).ok()?;
        Some(settings.split_once("Bearer ")?.1.split('"').next()?.to_owned())
    })
}

impl Gateway {
    /// Sends a request to a path below `/v1/buckets`. Returns `None` for a key without a value.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Option<Bytes>, RequestError> {
        let exchange = async {
            let request = Request::builder()
                .method(method)
                .uri(format!("{}/v1/buckets{path}", self.url))
                .header(AUTHORIZATION, &self.authorization)
                .body(Full::new(body))?;
            let (head, body) = self.client.request(request).await?.into_parts();
            let body = body.collect().await?.to_bytes();
            match head.status {
                StatusCode::NOT_FOUND if head.headers.contains_key("atoll-guarantee") => Ok(None),
                status if status.is_success() || status == StatusCode::MULTIPLE_CHOICES => {
                    Ok(Some(body))
                }
                status => {
                    let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
                    Err(format!("{status}: {}", problem["detail"].as_str().unwrap_or("-")).into())
                }
            }
        };
        exchange.await.map_err(|error: TargetError| store_error(&self.url, &*error))
    }

    async fn document(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<Value, RequestError> {
        let body = self.request(method, path, body).await?.unwrap_or_default();
        serde_json::from_slice(&body).map_err(|error| store_error(&self.url, &error))
    }
}

#[async_trait(?Send)]
impl Driver for Gateway {
    async fn send(&self, call: Call<'_>, command: Command) -> Result<Option<Bytes>, RequestError> {
        let Call { key, sort, kind, options, .. } = call;
        let row = || format!("keys/{key}?{}", sort.map_or_default(|it| format!("sort={it}&")));
        let post = |path, body: Value| (Method::POST, path, Bytes::from(body.to_string()));
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let is_batch = matches!(command, Command::GetMany(_));
        let (method, path, body) = match command {
            Command::Get => (Method::GET, row(), Bytes::new()),
            Command::Put(value) => match kind {
                Kind::Map => {
                    let field = json!({"field": MAP_FIELD, "kind": "lww", "put": text(&value)});
                    post(row(), json!({"update": [field]}))
                }
                Kind::Flag => post(row(), json!({"enable": true})),
                Kind::Max => post(row(), json!({"raise": rand::random::<u32>()})),
                _ => (Method::PUT, row(), value),
            },
            Command::Increment => post(row(), json!({"increment": 1})),
            Command::Add(elements) => post(row(), json!({"add": elements})),
            Command::GetMany(keys) => post("many?".into(), json!({"get": keys})),
            Command::Range(limit) => {
                let from = sort.unwrap_or_default();
                (
                    Method::GET,
                    format!("rows/{key}?compact&from={from}&limit={limit}&"),
                    Bytes::new(),
                )
            }
            Command::Find { index, value, limit } => {
                (Method::GET, format!("indexes/{index}?eq={value}&limit={limit}&"), Bytes::new())
            }
            Command::Transact(keys, value) => {
                let changes = keys.iter().map(|key| json!({"key": key, "put": text(&value)}));
                post("tx?".into(), json!({"changes": Vec::from_iter(changes)}))
            }
            Command::Delete if sort.is_some() => {
                (Method::DELETE, format!("rows/{key}?all&"), Bytes::new())
            }
            Command::Delete => (Method::DELETE, row(), Bytes::new()),
        };
        let bucket = options.bucket.as_deref().unwrap_or_default();
        let path = format!("/{bucket}/{path}{}", query(options, method != Method::GET));
        let reply = self.request(method, &path, body).await?;
        // A batch has the status 200 even if some of its keys have failed.
        let has_problem = |body: &Bytes| memchr::memmem::find(body, b"\"title\":").is_some();
        if is_batch && reply.as_ref().is_some_and(has_problem) {
            return Err(store_error(&self.url, &*TargetError::from("a key of a batch failed")));
        }
        Ok(reply)
    }

    fn describe(&self) -> StoreDescription {
        let server = format!("Atoll's HTTP gateway{}", self.levels.replace('&', " "));
        StoreDescription { server, is_gateway: true, ..Default::default() }
    }

    async fn open(&self, run: &mut RunSettings) -> Result<KeyRemoval, BenchError> {
        // Creating a bucket needs a right that most tokens lack.
        if run.bucket.is_some() || run.required_kind().is_none() {
            let path = format!("/{}", run.bucket.get_or_insert(DEFAULT_BUCKET.into()));
            let found = self
                .document(Method::GET, &path, Bytes::new())
                .await
                .map_err(BenchError::NoBucket)?;
            let kind = found["kind"].as_str().and_then(|kind| kind.parse().ok());
            run.adopt_bucket(kind.unwrap_or(Kind::Register), found["sorted"] == true)?;
            return Ok(KeyRemoval::OneByOne);
        }
        let name = temporary_name();
        let indexes = run.layout().indexes;
        let spec = json!({"kind": run.kind(), "sorted": run.has_sort_keys(), "indexes": indexes});
        let created = self
            .document(Method::PUT, &format!("/{name}"), spec.to_string().into())
            .await
            .map_err(BenchError::Bucket)?;
        self.buckets
            .borrow_mut()
            .push(format!("{name}@{}", created["id"].as_str().unwrap_or_default()));
        run.bucket = Some(name);
        Ok(KeyRemoval::WithBucket)
    }

    async fn close(&self) -> Vec<String> {
        let mut remaining = Vec::new();
        for name in self.buckets.take() {
            if self.request(Method::DELETE, &format!("/{name}"), Bytes::new()).await.is_err() {
                remaining.push(name);
            }
        }
        remaining
    }
}

/// Returns the request options as parameters.
fn query(Options { quorum, timeout, ttl, .. }: &Options, may_write: bool) -> String {
    let timeout = timeout.unwrap_or_default().as_millis();
    let mut query = format!("timeout={timeout}ms{}", levels(quorum, may_write));
    if let Ttl::For(ttl) = ttl {
        query += &format!("&ttl={}ms", ttl.as_millis());
    }
    query
}

/// Returns the levels as parameters, each of which begins with `&`.
fn levels(quorum: &QuorumRequest, may_write: bool) -> String {
    let mut query = String::new();
    let mut levels = vec![("r", quorum.r), ("pr", quorum.pr)];
    if may_write {
        levels.extend([("w", quorum.w), ("pw", quorum.pw), ("dw", quorum.dw)]);
    }
    for (name, level) in levels {
        query.extend(level.map(|level| format!("&{name}={level}")));
    }
    query.extend(quorum.n.map(|n| format!("&n={n}")));
    query.extend(quorum.sloppy.map(|sloppy| format!("&strict={}", !sloppy)));
    query
}
