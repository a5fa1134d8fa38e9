//! Bucket management: create, show, alter and drop, with the options of `atoll bucket`.
//!
//! ```text
//!   PUT    /v1/buckets/carts             {"kind": "register", "n": 2, "properties": {"ttl": "1h"}}
//!   PUT    /v1/buckets/patients          {"kind": "map", "datacenters": ["eu"]}
//!   GET    /v1/buckets/carts
//!   POST   /v1/buckets/carts             {"properties": {"w": "all", "ttl": null}}
//!   POST   /v1/buckets/carts             {"feed": true, "index": ""}
//!   POST   /v1/buckets/carts             {"indexes": {"total": "/total:number", "old": null}}
//!   DELETE /v1/buckets/carts@5f0c21aa
//! ```
//!
//! A drop must name the bucket's ID. This takes the place of the command's confirmation prompt: a
//! URL that has lost its `/keys/…` part drops nothing, and a retry cannot drop a newer bucket with
//! the same name.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_client::{
    BucketChangeReply, BucketId, Kind, Options, RequestError,
    bucket::{BucketProperty, BucketSpec, Layout, Properties, PropertyUpdate, Registry},
};
use atoll_output::{
    buckets::{self, BucketDocument},
    options::{parse_duration, parse_flag},
};
use atoll_wire::{millis_u32, millis_u64};
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::http::{
    keys::document,
    problem::{HttpProblem, HttpResult, RequestKind},
    query::{parse, parse_repair},
    request::GatewayRequest,
};

/// The timeout of a request to a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The body of a request that creates or alters a bucket.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BucketSettings {
    kind: Option<String>,
    sorted: Option<bool>,
    index: Option<String>,
    n: Option<u8>,
    datacenters: Option<Vec<String>>,
    feed: Option<bool>,
    #[serde(default)]
    indexes: BTreeMap<String, Option<String>>,
    #[serde(default)]
    properties: BTreeMap<String, Value>,
}

/// Handles GET: returns the bucket's current definition, and the builds of its indexes.
pub(crate) async fn show(request: &GatewayRequest) -> HttpResult {
    let (_, mut bucket) = resolve(request, RequestKind::Read).await?;
    // An altered bucket may have had an index that is still being removed.
    if bucket.feed || bucket.index.is_some() || !bucket.indexes.is_empty() || bucket.version > 1 {
        bucket.set_builds(&request.gateway.client.index_builds(NODE_TIMEOUT / 5).await);
        bucket.fetch_left_out(&request.gateway.client, NODE_TIMEOUT / 5).await;
    }
    Ok(document(&buckets::single(&bucket)))
}

/// Handles PUT: creates the bucket, unless an identical one exists.
pub(crate) async fn create(request: &GatewayRequest) -> HttpResult {
    let name = &request.target.bucket;
    let spec = parse_creation(name, &request.body.bytes).map_err(HttpProblem::bad_request)?;
    let reply = request.gateway.client.create_bucket(spec, &options(request)).await;
    let is_new = reply.as_ref().is_ok_and(|reply| reply.changed);
    let mut response = change_response(name, reply)?;
    if is_new {
        *response.status_mut() = StatusCode::CREATED;
    }
    Ok(response)
}

/// Handles POST: sets properties, resets those that are `null`, and adds or removes indexes.
pub(crate) async fn alter(request: &GatewayRequest) -> HttpResult {
    let update = parse_alteration(&request.body.bytes).map_err(HttpProblem::bad_request)?;
    let (id, bucket) = resolve(request, RequestKind::BeforeWrite).await?;
    change_response(
        &bucket.name,
        request.gateway.client.alter_bucket(id, update, &options(request)).await,
    )
}

/// Handles DELETE: permanently drops the bucket and its data.
pub(crate) async fn remove(request: &GatewayRequest) -> HttpResult {
    let problem = HttpProblem::before_write;
    let registry = registry(request).await.map_err(problem)?;
    let (id, entry) =
        registry.resolve_for_drop(&request.target.bucket).map_err(|error| problem(error.into()))?;
    let name = entry.definition.name.as_str();
    if !request.target.bucket.contains('@') {
        return Err(HttpProblem::bad_request(format!(
            "dropping `{name}` permanently deletes all its data; to confirm, name the bucket with \
             its ID: `{name}@{}`",
            buckets::short_id(id)
        )));
    }
    change_response(name, request.gateway.client.drop_bucket(id, &options(request)).await)
}

/// Resolves the name in the path at a node, because the cached definitions may be a minute old.
async fn resolve(
    request: &GatewayRequest,
    request_kind: RequestKind,
) -> HttpResult<(BucketId, BucketDocument)> {
    let problem = |error: RequestError| HttpProblem::from_error(request_kind, &error);
    let registry = registry(request).await.map_err(problem)?;
    let (id, entry) =
        registry.resolve(&request.target.bucket).map_err(|error| problem(error.into()))?;
    Ok((id, buckets::document(&request.gateway.client.view(), &registry, id, entry)))
}

/// Fetches the bucket definitions from the node `via`, or from any node.
pub(crate) async fn registry(request: &GatewayRequest) -> Result<Arc<Registry>, RequestError> {
    let Options { via, timeout, .. } = request.query.options;
    request.gateway.client.buckets(via, timeout.unwrap_or(NODE_TIMEOUT)).await
}

/// Returns the options of a change, which is not a request in the bucket that it changes.
fn options(request: &GatewayRequest) -> Options {
    Options { bucket: None, ..request.query.options.clone() }
}

fn change_response(name: &str, reply: Result<BucketChangeReply, RequestError>) -> HttpResult {
    let reply = reply.map_err(HttpProblem::from_write)?;
    Ok(document(&buckets::change(name, &reply)))
}

fn parse_settings(json: &[u8]) -> Result<BucketSettings, String> {
    serde_json::from_slice(json).map_err(|error| {
        format!(
            "invalid bucket settings; expected an object such as {{\"kind\": \"lww\", \
             \"properties\": {{\"ttl\": \"1h\"}}}}: {error}"
        )
    })
}

fn parse_creation(name: &str, json: &[u8]) -> Result<BucketSpec, String> {
    let BucketSettings { kind, sorted, index, feed, n, datacenters, indexes, properties } =
        parse_settings(json)?;
    let kind = parse(&kind.ok_or("a new bucket requires a `kind`")?)?;
    if datacenters.as_ref().is_some_and(Vec::is_empty) {
        return Err("`datacenters` is empty; omit it to store the bucket in all of them".into());
    }
    let datacenters =
        datacenters.iter().flatten().map(|name| parse(name)).collect::<Result<_, _>>()?;
    let properties = parse_update(properties)?.set;
    let indexes = indexes.into_iter().filter_map(|(name, parts)| Some((name, parts?))).collect();
    Ok(BucketSpec {
        name: name.to_owned(),
        kind,
        n,
        datacenters,
        layout: Layout {
            sorted: sorted.unwrap_or(false),
            index,
            feed: feed.unwrap_or(false),
            indexes,
        },
        properties,
    })
}

fn parse_alteration(json: &[u8]) -> Result<PropertyUpdate, String> {
    let BucketSettings { kind, sorted, index, feed, n, datacenters, indexes, properties } =
        parse_settings(json)?;
    if kind.is_some() {
        return Err("cannot change the kind of a bucket after it has been created; create a new \
                    bucket and copy the data"
            .into());
    }
    if sorted.is_some() {
        return Err(
            "cannot change the sort keys of a bucket after it has been created; create a new \
                    bucket and copy the data"
                .into(),
        );
    }
    if n.is_some() || datacenters.is_some() {
        return Err(
            "cannot change the N or the datacenters of a bucket through HTTP, because that \
                    moves data between nodes; an operator can run `atoll bucket alter NAME --n N` \
                    or `--datacenters NAMES`"
                .into(),
        );
    }
    if properties.is_empty() && feed.is_none() && index.is_none() && indexes.is_empty() {
        return Err("no `properties`, `feed`, `index` or `indexes` to alter were specified".into());
    }
    let mut update =
        PropertyUpdate { feed: feed == Some(true), index, indexes, ..parse_update(properties)? };
    update.unset.extend((feed == Some(false)).then_some(BucketProperty::Feed));
    update
        .unset
        .extend(update.index.take_if(|name| name.is_empty()).map(|_| BucketProperty::Index));
    Ok(update)
}

fn parse_update(properties: BTreeMap<String, Value>) -> Result<PropertyUpdate, String> {
    let mut update = PropertyUpdate::default();
    for (name, value) in properties {
        let property = BucketProperty::ALL
            .into_iter()
            .find(|property| property.as_str() == name)
            .ok_or_else(|| {
            let all = BucketProperty::ALL.map(BucketProperty::as_str).join(", ");
            format!("unknown property `{name}`; expected one of {all}")
        })?;
        let text = match value {
            Value::Null => {
                update.unset.push(property);
                continue;
            }
            Value::String(text) => text,
            other => other.to_string(),
        };
        set(&mut update.set, property, &text).map_err(|reason| format!("`{name}`: {reason}"))?;
    }
    Ok(update)
}

/// Sets a property from its text in a bucket document. The cluster checks the range of the value.
fn set(properties: &mut Properties, property: BucketProperty, text: &str) -> Result<(), String> {
    let time = || parse_duration(text).map_err(|_| "expected a duration, e.g. 2s");
    match property {
        BucketProperty::R => properties.r = Some(parse(text)?),
        BucketProperty::W => properties.w = Some(parse(text)?),
        BucketProperty::Pr => properties.pr = Some(parse(text)?),
        BucketProperty::Pw => properties.pw = Some(parse(text)?),
        BucketProperty::Dw => properties.dw = Some(parse(text)?),
        BucketProperty::Sloppy => properties.sloppy = Some(parse_flag(text)?),
        BucketProperty::Repair => properties.repair = Some(parse_repair(text)?),
        BucketProperty::Timeout => properties.timeout_ms = Some(millis_u32(time()?)),
        BucketProperty::Ttl => properties.ttl_ms = Some(millis_u64(time()?)),
        BucketProperty::ValueBytesMax => properties.value_bytes_max = Some(parse(text)?),
        BucketProperty::ElementsMax => properties.elements_max = Some(parse(text)?),
        BucketProperty::Compression => properties.compression = Some(parse(text)?),
        BucketProperty::FeedRetention => properties.feed_retention_ms = Some(millis_u64(time()?)),
        BucketProperty::Goals => {
            properties.goals = Some(serde_json::from_str(text).map_err(|it| it.to_string())?);
        }
        BucketProperty::Feed | BucketProperty::Index => {
            return Err("set it beside `properties`".into());
        }
        BucketProperty::MaxStaleness => properties.max_staleness_ms = Some(millis_u32(time()?)),
    }
    Ok(())
}

/// Returns the JSON schema of the body of a request that creates or alters a bucket.
pub(crate) fn settings_schema() -> Value {
    json!({
        "type": "object",
        "additionalProperties": false,
        "properties": {
            "kind": {"type": "string", "enum": Kind::ALL.map(Kind::as_str)},
            "sorted": {"type": "boolean", "description": "Whether the bucket has sort keys"},
            "index": {"type": "string", "description": "`value`, or the name of a map field; an empty string removes the index"},
            "indexes": {"type": "object", "additionalProperties": {"type": ["string", "null"]}, "description": "The definitions of secondary indexes by name, such as `/status,/total:number`; `null` drops one"},
            "n": {"type": "integer", "minimum": 1, "maximum": u8::MAX},
            "datacenters": {"type": "array", "items": {"type": "string"}, "minItems": 1, "x-nullable": true, "description": "The datacenters to which a new bucket is pinned"},
            "feed": {"type": "boolean", "description": "Whether the bucket has a change feed"},
            "properties": {
                "type": "object",
                "propertyNames": {"enum": BucketProperty::ALL.map(BucketProperty::as_str)},
                "description": "Values as in a bucket document; `null` resets a property",
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_rejected_with_a_reason() {
        let create = |json: &str, reason: &str| {
            let error = parse_creation("a", json.as_bytes()).expect_err(json);
            assert!(error.contains(reason), "{json}: {error}");
        };
        create("{}", "requires a `kind`");
        create(r#"{"kind": "list"}"#, "list");
        create(r#"{"kind": "lww", "ttl": "1h"}"#, "unknown field `ttl`");
        create(r#"{"kind": "lww", "properties": {"tll": "1h"}}"#, "unknown property `tll`");
        create(r#"{"kind": "lww", "properties": {"ttl": 60}}"#, "`ttl`: expected a duration");
        create(r#"{"kind": "set", "properties": {"elements-max": 70000}}"#, "`elements-max`");
        let alter = |json: &str, reason: &str| {
            let error = parse_alteration(json.as_bytes()).expect_err(json);
            assert!(error.contains(reason), "{json}: {error}");
        };
        alter("{}", "no `properties`");
        alter(r#"{"properties": {"feed": true}}"#, "`feed`: set it beside `properties`");
        alter(r#"{"feed": null, "index": null}"#, "no `properties`, `feed`, `index` or");
        alter(r#"{"n": 2, "properties": {"w": 1}}"#, "atoll bucket alter NAME --n N");
    }
}
