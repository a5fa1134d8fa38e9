//! `/openapi.json`: the table of resources as an OpenAPI 3.1 document.

use std::sync::LazyLock;

use atoll_client::{ErrorCode, Kind};
use atoll_wire::limits::TRANSACTION_KEYS_MAX;
use axum::{
    http::header,
    response::{IntoResponse as _, Response},
};
use serde_json::{Map, Value, json};

use crate::http::{
    many::KEYS_MAX,
    problem::{OWN, PROBLEM_JSON, status_of_code},
    query::{CHOICES, Choice, Form},
    resources::{Answer, BYTES, Body, Header, JSON_IF_ASKED, Method, Needs, RESOURCES, Resource},
};

/// The document; it is always the same.
static DOCUMENT: LazyLock<String> =
    LazyLock::new(|| document().to_string().replace(BEHIND_BYTES, JSON_IF_ASKED));

/// Generators take the first type of an answer for the only one, and keys are sorted: this holds the place of [`JSON_IF_ASKED`] behind the bytes.
const BEHIND_BYTES: &str = "application/~";

/// GET of it.
pub(crate) fn answer() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str()).into_response()
}

fn document() -> Value {
    let mut paths: Map<String, Value> = Map::new();
    for resource in RESOURCES {
        let method = match resource.method {
            Method::Get => "get",
            Method::Put => "put",
            Method::Post => "post",
            Method::Delete => "delete",
        };
        let mut add = |path: &str, named| {
            let methods = paths.entry(path).or_insert_with(|| json!({}));
            methods[method] = operation(resource, named);
        };
        add(resource.path, Key::InPath);
        if let Some(before) = resource.path.strip_suffix("{key}") {
            add(before, Key::InQuery);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Atoll",
            "version": env!("CARGO_PKG_VERSION"),
            "license": {"name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0"},
            "description": "An eventually consistent key-value store that says what each answer stands for.",
        },
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
            "schemas": schemas(),
        },
    })
}

/// Where a key is named. One that cannot stand in a path has a path of its own, without it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Key {
    InPath,
    InQuery,
}

fn operation(resource: &Resource, key: Key) -> Value {
    let in_path = ["bucket", "key"].into_iter().filter(|name| {
        resource.path.contains(&format!("{{{name}}}")) && (*name != "key" || key == Key::InPath)
    });
    let mut parameters: Vec<Value> = in_path
        .map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "minLength": 1}}))
        .collect();
    for name in resource.choices() {
        let choice = CHOICES.iter().find(|choice| choice.name == name);
        let mut parameter = parameter(choice.expect("a test looks for each"));
        if name == "key64" {
            if key == Key::InPath {
                continue;
            }
            parameter["required"] = json!(true);
        }
        parameters.push(parameter);
    }
    parameters.extend(resource.headers.iter().map(|Header { name, like, says }| {
        let schema = match *like {
            "" => json!({"type": "string"}),
            like => json!({"type": "string", "pattern": like}),
        };
        json!({"name": name, "in": "header", "description": says, "schema": schema})
    }));
    let mut responses: Map<String, Value> = Map::new();
    for Answer(status, kind, says) in resource.answers {
        let mut response = json!({"description": says});
        if !kind.is_empty() {
            response["content"] = match *kind {
                BYTES => json!({BYTES: {"schema": any_bytes()}, BEHIND_BYTES: {}}),
                kind => json!({kind: {}}),
            };
        }
        responses.insert(status.to_string(), response);
    }
    let problem = json!({"$ref": "#/components/schemas/Problem"});
    responses.insert(
        "default".into(),
        json!({"description": "It was not done, or not wholly: `effect` says what is left behind", "content": {PROBLEM_JSON: {"schema": problem}}}),
    );
    let mut operation = json!({
        "operationId": match key {
            Key::InPath => format!("{:?}", resource.deed).to_lowercase(),
            Key::InQuery => format!("{:?}64", resource.deed).to_lowercase(),
        },
        "summary": resource.says,
        "parameters": parameters,
        "responses": responses,
        "security": match resource.needs {
            Needs::Nothing => json!([]),
            Needs::Token | Needs::Right(_) => json!([{"token": []}]),
        },
    });
    if let Some(body) = resource.body {
        operation["requestBody"] = json!({"required": true, "content": brought(body)});
    }
    operation
}

fn parameter(choice: &Choice) -> Value {
    let schema = match choice.form {
        Form::Number(least, most) => {
            let bits = if most > i32::MAX as u64 { "int64" } else { "int32" };
            json!({"type": "integer", "format": bits, "minimum": least, "maximum": most})
        }
        Form::Text => json!({"type": "string"}),
        Form::Like(pattern) => json!({"type": "string", "pattern": pattern}),
        Form::Flag => json!({"type": "boolean"}),
        Form::OneOf(words) => json!({"type": "string", "enum": words}),
    };
    let mut parameter =
        json!({"name": choice.name, "in": "query", "description": choice.says, "schema": schema});
    if choice.form == Form::Flag {
        parameter["allowEmptyValue"] = json!(true);
    }
    parameter
}

fn brought(body: Body) -> Value {
    let schema = match body {
        Body::Value => return json!({BYTES: {"schema": any_bytes()}}),
        Body::Operation => "#/components/schemas/Operation",
        Body::Many => "#/components/schemas/Batch",
        Body::Transaction => "#/components/schemas/Transaction",
    };
    json!({"application/json": {"schema": {"$ref": schema}}})
}

/// OpenAPI 3.1 needs no schema for them, but generators do.
fn any_bytes() -> Value {
    json!({"type": "string", "format": "binary"})
}

fn schemas() -> Value {
    let bytes = json!({"$ref": "#/components/schemas/Bytes"});
    let in_base64 = json!({
        "type": "object",
        "required": ["base64"],
        "additionalProperties": false,
        "properties": {"base64": {"type": "string", "pattern": BASE64}},
    });
    json!({
        "Problem": problem(),
        "Bytes": {"oneOf": [{"type": "string"}, in_base64], "description": "Text, or any bytes in base64"},
        "WholeNumber": {
            "oneOf": [
                {"type": "integer", "format": "int64", "minimum": i64::MIN, "maximum": i64::MAX},
                {"type": "string", "pattern": "^-?[0-9]{1,18}$"},
            ],
            "description": "A whole number of 64 bits; in quotes for readers and writers of JSON that would round it",
        },
        "Operation": one_of_these(operations(), &[]),
        "Field": one_of_these(operations_of_a_field(), &["field", "kind"]),
        "Batch": batch(&bytes),
        "Transaction": {
            "type": "object",
            "required": ["changes"],
            "additionalProperties": false,
            "properties": {"changes": {"type": "array", "items": change(&bytes), "minItems": 1, "maxItems": TRANSACTION_KEYS_MAX}},
        },
    })
}

/// Base64 with padding; what is left over in the last letter is zero.
const BASE64: &str =
    "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$";

/// An object with exactly one of these properties, besides those that it always has.
fn one_of_these(properties: Value, always: &[&str]) -> Value {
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
    let (bytes, number) = (
        json!({"$ref": "#/components/schemas/Bytes"}),
        json!({"$ref": "#/components/schemas/WholeNumber"}),
    );
    let names = json!({"type": "array", "items": bytes});
    let total = json!({
        "type": "object",
        "required": ["session", "sequence", "total"],
        "additionalProperties": false,
        "properties": {
            "session": {"type": "string", "pattern": "^0*[1-9a-fA-F][0-9a-fA-F]{0,15}$"},
            "sequence": {"type": "integer", "format": "int64", "minimum": 1, "maximum": u64::MAX},
            "total": number,
        },
    });
    json!({
        "put": bytes,
        "increment": {"oneOf": [number, total]},
        "add": names,
        "remove": names,
        "enable": {"type": "boolean"},
        "raise": number,
        "update": {"type": "array", "items": {"$ref": "#/components/schemas/Field"}},
    })
}

fn operations_of_a_field() -> Value {
    let mut properties = operations();
    properties["drop"] = json!({"const": true});
    properties["field"] = json!({"$ref": "#/components/schemas/Bytes"});
    properties["kind"] = json!({"enum": Kind::MERGED.map(Kind::word)});
    properties
}

/// Changes, each with a key, one operation and perhaps a context; and keys to be read.
fn batch(bytes: &Value) -> Value {
    let mut properties = operations();
    properties["delete"] = json!({"const": true});
    properties["key"] = bytes.clone();
    properties["context"] = json!({"type": "string"});
    let mut change = one_of_these(properties, &["key"]);
    change["maxProperties"] = json!(3);
    let list = |items: &Value| json!({"type": "array", "items": items, "maxItems": KEYS_MAX});
    json!({
        "type": "object",
        "additionalProperties": false,
        "properties": {"change": list(&change), "get": list(bytes)},
    })
}

/// One key of a transaction: at most one change and one condition, and at least one of both.
fn change(bytes: &Value) -> Value {
    let number = json!({"$ref": "#/components/schemas/WholeNumber"});
    let changes = ["put", "increment", "delete"];
    let conditions = ["if-revision", "if-absent", "if-value", "if-at-least"];
    let pairs = |names: &[&str]| -> Vec<Value> {
        let behind = |(at, one)| {
            names[at + 1..].iter().map(move |two| json!({"not": {"required": [one, two]}}))
        };
        names.iter().enumerate().flat_map(behind).collect()
    };
    let contradictions = [pairs(&changes), pairs(&conditions)].concat();
    json!({
        "type": "object",
        "required": ["key"],
        "minProperties": 2,
        "additionalProperties": false,
        "properties": {
            "key": bytes, "put": bytes, "increment": number, "delete": {"const": true},
            "if-revision": {"type": "integer", "format": "int64", "minimum": 0, "maximum": u64::MAX},
            "if-absent": {"const": true}, "if-value": bytes, "if-at-least": number,
            "context": {"type": "string", "description": "With an `Idempotency-Key`: of a read of this key before the first attempt"},
        },
        "allOf": contradictions,
    })
}

fn problem() -> Value {
    let own = OWN.iter().map(|(status, title)| json!({"status": status, "title": title}));
    let of_the_cluster = ErrorCode::ALL.iter().map(|code| {
        let status = status_of_code(*code).as_u16();
        json!({"status": status, "title": code.word(), "code": code.number()})
    });
    json!({
        "type": "object",
        "required": ["type", "title", "status", "detail"],
        "properties": {
            "type": {"type": "string", "format": "uri-reference"},
            "title": {"type": "string", "description": "The kind of problem; `x-problems` lists all"},
            "status": {"type": "integer"},
            "detail": {"type": "string"},
            "code": {"type": "integer", "description": "The cluster's number for it, which never changes its meaning"},
            "effect": {"type": "string", "description": "What a change has left behind: `not applied`, `applied on 2` or `unknown`"},
            "applied_on": {"type": "integer", "description": "On how many owners it is fsynced"},
            "receipt": {"type": "object"},
        },
        "x-problems": own.chain(of_the_cluster).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Each choice that a resource takes is described, each that is described is taken by some, and no two operations share an id.
    #[test]
    fn choices_and_resources_fit_each_other() {
        let described: BTreeSet<&str> = CHOICES.iter().map(|choice| choice.name).collect();
        let taken: BTreeSet<&str> = RESOURCES.iter().flat_map(Resource::choices).collect();
        assert_eq!(described, taken);
        let ids: BTreeSet<String> =
            RESOURCES.iter().map(|resource| format!("{:?}", resource.deed)).collect();
        assert_eq!(ids.len(), RESOURCES.len());
    }
}
