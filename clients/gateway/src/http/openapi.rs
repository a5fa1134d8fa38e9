//! Generates the OpenAPI 3.1 document at `/openapi.json` from the resource table.

use std::sync::LazyLock;

use atoll_client::{ErrorCode, Kind};
use atoll_wire::limits::{ROWS_MAX, TRANSACTION_KEYS_MAX};
use axum::response::Response;
use serde_json::{Map, Value, json};

use crate::http::{
    buckets,
    many::KEYS_MAX,
    problem::{GATEWAY_PROBLEMS, PROBLEM_JSON},
    query::{PARAMETERS, ParameterFormat, QueryParameter},
    resources::{
        BYTES, BodyKind, HeaderSpec, JSON_IF_REQUESTED, RESOURCES, RequiredAccess, Resource,
        ResponseSpec,
    },
    response::{EVENT_STREAM, NDJSON, typed_response},
};

/// The serialized document, which is built once.
static DOCUMENT: LazyLock<String> =
    LazyLock::new(|| document().to_string().replace(JSON_PLACEHOLDER, JSON_IF_REQUESTED));

/// The schemas of the responses. `clients/conformance` validates real responses against them.
const RESPONSE_SCHEMAS: &str = include_str!("responses.json");

/// A placeholder for [`JSON_IF_REQUESTED`] that sorts after `application/octet-stream`. JSON keys
/// are sorted, and code generators use only the first media type of a response.
const JSON_PLACEHOLDER: &str = "application/~";

/// Handles `GET /openapi.json`.
pub(crate) fn handle() -> Response {
    typed_response("application/json", DOCUMENT.as_str())
}

fn document() -> Value {
    let mut paths = Map::new();
    for resource in RESOURCES {
        let method = format!("{:?}", resource.method).to_lowercase();
        let mut add = |path: &str, location| {
            let methods = paths.entry(path).or_insert_with(|| json!({}));
            methods[&method] = operation(resource, location);
        };
        add(resource.path, KeyLocation::InPath);
        if let Some(before) = resource.path.strip_suffix("{key}") {
            add(before, KeyLocation::InQuery);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Atoll",
            "version": env!("CARGO_PKG_VERSION"),
            "license": {"name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0"},
            "description": "An eventually consistent key-value store that reports the guarantee \
                            achieved by each request.",
        },
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": schemas(),
        },
    })
}

/// The location of the key in the URL. A key that cannot appear in a path uses a separate endpoint
/// that takes it in the query.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyLocation {
    InPath,
    InQuery,
}

fn operation(resource: &Resource, key: KeyLocation) -> Value {
    let in_path = ["bucket", "key", "index"].into_iter().filter(|name| {
        resource.path.contains(&format!("{{{name}}}"))
            && (*name != "key" || key == KeyLocation::InPath)
    });
    let mut parameters: Vec<Value> = in_path
        .map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "minLength": 1}}))
        .collect();
    for name in resource.parameters() {
        let param = PARAMETERS.iter().find(|param| param.name == name);
        let mut parameter = parameter(param.expect("every accepted parameter is defined"));
        if name == "key64" && key == KeyLocation::InPath {
            continue;
        }
        if matches!(name, "key64" | "before") {
            parameter["required"] = json!(true);
        }
        parameters.push(parameter);
    }
    parameters.extend(resource.headers.iter().map(|HeaderSpec { name, pattern, description }| {
        let schema = match *pattern {
            "" => json!({"type": "string"}),
            pattern => json!({"type": "string", "pattern": pattern}),
        };
        json!({"name": name, "in": "header", "description": description, "schema": schema})
    }));
    let mut responses = Map::new();
    for ResponseSpec(status, description, content) in resource.responses.iter().flatten() {
        let mut response = json!({"description": description});
        for (media_type, name) in *content {
            let schema = reference(name);
            let text = json!({"type": "string"});
            let (media_type, content) = match *media_type {
                BYTES => (BYTES, json!({"schema": any_bytes()})),
                "text/plain" => (*media_type, json!({"schema": text})),
                JSON_IF_REQUESTED => (JSON_PLACEHOLDER, json!({"schema": schema})),
                // OpenAPI 3.2 will call this `itemSchema`.
                EVENT_STREAM | NDJSON => {
                    (*media_type, json!({"schema": text, "x-item-schema": schema}))
                }
                _ => (*media_type, json!({"schema": schema})),
            };
            response["content"][media_type] = content;
        }
        responses.insert(status.to_string(), response);
    }
    let problem = reference("Problem");
    responses.insert(
        "default".into(),
        json!({"description": "The request failed or was partially applied; see `effect`", "content": {PROBLEM_JSON: {"schema": problem}}}),
    );
    let mut name = format!("{:?}", resource.endpoint);
    name[..1].make_ascii_lowercase();
    let mut operation = json!({
        "operationId": match key {
            KeyLocation::InPath => name,
            KeyLocation::InQuery => name + "64",
        },
        "summary": resource.description,
        "parameters": parameters,
        "responses": responses,
        "security": match resource.access {
            RequiredAccess::Public => json!([]),
            RequiredAccess::Token | RequiredAccess::Right(_) => json!([{"token": []}]),
        },
    });
    if let Some(body) = resource.body {
        operation["requestBody"] = json!({"required": true, "content": request_body(body)});
    }
    operation
}

fn parameter(param: &QueryParameter) -> Value {
    let schema = match param.format {
        // Generated clients compare an int64 with the maximum, so a greater one would not compile.
        ParameterFormat::Number(min, max) if max > i64::MAX as u64 => {
            json!({"type": "integer", "format": "int64", "minimum": min})
        }
        ParameterFormat::Number(min, max) => {
            let bits = if max > i32::MAX as u64 { "int64" } else { "int32" };
            json!({"type": "integer", "format": bits, "minimum": min, "maximum": max})
        }
        ParameterFormat::Text => json!({"type": "string"}),
        ParameterFormat::Texts => json!({"type": "array", "items": {"type": "string"}}),
        ParameterFormat::Pattern(pattern) => json!({"type": "string", "pattern": pattern}),
        ParameterFormat::Flag => json!({"type": "boolean"}),
        ParameterFormat::OneOf(values) => json!({"type": "string", "enum": values}),
    };
    let mut parameter = json!({"name": param.name, "in": "query", "description": param.description, "schema": schema});
    if param.format == ParameterFormat::Flag {
        parameter["allowEmptyValue"] = json!(true);
    }
    parameter
}

fn request_body(body: BodyKind) -> Value {
    let name = match body {
        BodyKind::Value => return json!({BYTES: {"schema": any_bytes()}}),
        BodyKind::Operation => "Operation",
        BodyKind::Bucket => "BucketSettings",
        BodyKind::Rows => "RowBatch",
        BodyKind::Many => "Batch",
        BodyKind::Transaction => "Transaction",
        BodyKind::Snapshot => "Snapshot",
    };
    json!({"application/json": {"schema": reference(name)}})
}

/// Returns the schema of binary data. OpenAPI 3.1 does not require it, but code generators do.
fn any_bytes() -> Value {
    json!({"type": "string", "format": "binary"})
}

/// Returns a reference to the schema `name`.
fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// Returns the schema of an object that allows only these `properties`.
fn closed_object(required: &[&str], properties: Value) -> Value {
    json!({
        "type": "object",
        "required": required,
        "additionalProperties": false,
        "properties": properties,
    })
}

fn nonempty_list(items: Value, items_max: usize) -> Value {
    json!({"type": "array", "items": items, "minItems": 1, "maxItems": items_max})
}

fn schemas() -> Value {
    let bytes = reference("Bytes");
    let in_base64 = reference("Base64Bytes");
    let integer =
        json!({"type": "integer", "format": "int64", "minimum": i64::MIN, "maximum": i64::MAX});
    let digits = json!({"type": "string", "pattern": "^-?[0-9]{1,19}$"});
    let snapshot_key =
        closed_object(&["key"], json!({"bucket": {"type": "string"}, "key": bytes, "sort": bytes}));
    // Generated Java clients cannot serialize a `oneOf` that contains another.
    let requests = json!({
        "Bytes": {"oneOf": [{"type": "string"}, in_base64], "description": "A UTF-8 string, or arbitrary bytes in base64"},
        "Base64Bytes": closed_object(&["base64"], json!({
            "base64": {"type": "string", "pattern": BASE64},
        })),
        "KeyOrRow": {"oneOf": [{"type": "string"}, in_base64, reference("RowKey")]},
        "RowKey": closed_object(&["key", "sort"], json!({"key": bytes, "sort": bytes})),
        "WholeNumber": {
            "oneOf": [integer, digits],
            "description": "A 64-bit integer; may be quoted to avoid rounding by JSON libraries",
        },
        "Increment": {"oneOf": [integer, digits, reference("SessionTotal")]},
        "SessionTotal": closed_object(&["session", "sequence", "total"], json!({
            "session": {"type": "string", "pattern": "^0*[1-9a-fA-F][0-9a-fA-F]{0,31}$"},
            "sequence": {"type": "integer", "format": "int64", "minimum": 1},
            "total": reference("WholeNumber"),
            "resumes": {"type": "boolean"},
        })),
        "Operation": exactly_one_of(operations(), &[]),
        "Field": exactly_one_of(field_operations(), &["field", "kind"]),
        "BucketSettings": buckets::settings_schema(),
        "Batch": batch(),
        "RowBatch": row_batch(),
        "Transaction": closed_object(&["changes"], json!({
            "changes": nonempty_list(change(&bytes), TRANSACTION_KEYS_MAX),
        })),
        "Snapshot": closed_object(&["keys"], json!({
            "keys": nonempty_list(snapshot_key, super::transaction::SNAPSHOT_KEYS_MAX),
        })),
    });
    let mut schemas: Map<String, Value> =
        serde_json::from_str(RESPONSE_SCHEMAS).expect("a test parses the file");
    schemas.extend(requests.as_object().cloned().unwrap_or_default());
    schemas["Problem"]["x-problems"] = problem_types();
    schemas.into()
}

/// The pattern of canonical padded base64, in which unused trailing bits are zero.
const BASE64: &str =
    "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";

/// Returns the schema of an object with the properties in `always` and exactly one other of
/// `properties`.
fn exactly_one_of(properties: Value, always: &[&str]) -> Value {
    let count = always.len() + 1;
    json!({
        "type": "object",
        "required": always,
        "minProperties": count,
        "maxProperties": count,
        "additionalProperties": false,
        "properties": properties,
    })
}

fn operations() -> Value {
    let bytes = reference("Bytes");
    let number = reference("WholeNumber");
    // Without `x-nullable`, generated Java clients send an unset list as an empty one.
    let list = |items: &Value| json!({"type": "array", "items": items, "x-nullable": true});
    json!({
        "put": bytes,
        "increment": reference("Increment"),
        "add": list(&bytes),
        "remove": list(&bytes),
        "enable": {"type": "boolean"},
        "raise": number,
        "update": list(&reference("Field")),
    })
}

fn field_operations() -> Value {
    let mut properties = operations();
    properties["drop"] = json!({"const": true});
    properties["field"] = reference("Bytes");
    properties["kind"] = json!({"enum": Kind::MERGEABLE.map(Kind::as_str)});
    properties
}

/// Returns the schema of a change in a batch: its `name`, one operation and an optional context.
fn batch_change(name: &str) -> Value {
    let mut properties = operations();
    properties["delete"] = json!({"const": true});
    properties[name] = reference("Bytes");
    properties["context"] = json!({"type": "string"});
    let mut change = exactly_one_of(properties, &[name]);
    change["maxProperties"] = json!(3);
    change
}

/// Returns the schema of a batch of changes to the rows of one key.
fn row_batch() -> Value {
    let changes = nonempty_list(batch_change("sort"), ROWS_MAX);
    closed_object(&["change"], json!({"change": changes}))
}

/// Returns the schema of a batch of independent changes and reads.
fn batch() -> Value {
    let mut change = batch_change("key");
    change["properties"]["sort"] = reference("Bytes");
    change["properties"]["idempotency-key"] = json!({"type": "string", "minLength": 1});
    change["maxProperties"] = json!(5);
    let name = reference("KeyOrRow");
    let list = |items: &Value| json!({"type": "array", "items": items, "maxItems": KEYS_MAX});
    json!({
        "type": "object",
        "additionalProperties": false,
        "properties": {"change": list(&change), "get": list(&name)},
    })
}

/// Returns the schema of one key of a transaction: a change, a condition, or one of each.
fn change(bytes: &Value) -> Value {
    let number = reference("WholeNumber");
    let changes = ["put", "increment", "delete"];
    let conditions = ["if-revision", "if-absent", "if-value", "if-at-least"];
    // Client generators ignore `dependentSchemas`, but fail on the equivalent `not`.
    let mut exclusions = json!({});
    for group in [&changes[..], &conditions] {
        for name in group {
            for other in group.iter().filter(|other| *other != name) {
                exclusions[name]["properties"][other] = false.into();
            }
        }
    }
    json!({
        "type": "object",
        "required": ["key"],
        "minProperties": 2,
        "additionalProperties": false,
        "properties": {
            "bucket": {"type": "string"}, "key": bytes, "sort": bytes,
            "put": bytes, "increment": number, "delete": {"const": true},
            "if-revision": number,
            "if-absent": {"const": true}, "if-value": bytes, "if-at-least": number,
            "ttl": {"type": "string"},
        },
        "dependentSchemas": exclusions,
    })
}

/// Returns the status, the title and the code of each type of problem.
fn problem_types() -> Value {
    let gateway_problems =
        GATEWAY_PROBLEMS.iter().map(|(status, title)| json!({"status": status, "title": title}));
    let cluster_problems = ErrorCode::ALL.iter().map(|code| {
        let status = code.http_status();
        json!({"status": status, "title": code.as_str(), "code": code.number()})
    });
    gateway_problems.chain(cluster_problems).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn query_parameters_match_resources_and_operation_ids_are_unique() {
        let described: BTreeSet<&str> = PARAMETERS.iter().map(|param| param.name).collect();
        let accepted: BTreeSet<&str> = RESOURCES.iter().flat_map(Resource::parameters).collect();
        assert_eq!(described, accepted);
        let ids: BTreeSet<String> =
            RESOURCES.iter().map(|resource| format!("{:?}", resource.endpoint)).collect();
        assert_eq!(ids.len(), RESOURCES.len());
    }

    #[test]
    fn every_reference_resolves_and_every_schema_is_used() {
        let schemas = schemas();
        let defined: BTreeSet<&str> =
            schemas.as_object().expect("an object").keys().map(String::as_str).collect();
        let references = DOCUMENT.split("#/components/schemas/").skip(1);
        let used: BTreeSet<&str> = references.filter_map(|rest| rest.split('"').next()).collect();
        assert_eq!(used, defined);
        assert_eq!(schemas["Kind"]["enum"], json!(Kind::ALL.map(Kind::as_str)));
    }

    #[test]
    fn every_request_to_the_cluster_accepts_the_general_options() {
        for resource in RESOURCES.iter().filter(|resource| resource.path.starts_with("/v1/")) {
            for name in ["datacenter", "timeout", "via"] {
                assert!(resource.parameters().contains(&name), "{:?}: {name}", resource.endpoint);
            }
        }
    }
}
