//! Paths into JSON documents, e.g. `nodes.node=n3.hints`.
//!
//! A path consists of field names and 0-based indices, separated by dots. `name=text` selects the
//! array elements whose field `name` equals `text`, and `*` selects all elements.

use serde_json::Value;

/// A path into a JSON document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JsonPath {
    /// The source text, which may contain variables.
    pub text: String,
}

impl JsonPath {
    /// Returns all values that match a path whose variables have been substituted.
    #[must_use]
    pub fn find<'a>(filled: &str, document: &'a Value) -> Vec<&'a Value> {
        let mut matches = vec![document];
        for step in filled.split('.') {
            matches = matches.into_iter().flat_map(|value| children(value, step)).collect();
        }
        matches
    }
}

fn children<'a>(value: &'a Value, step: &str) -> Vec<&'a Value> {
    match (value, step) {
        (Value::Array(all), "*") => all.iter().collect(),
        (Value::Array(all), step) => match step.split_once('=') {
            Some((field, text)) => {
                let has_field = |element: &&Value| {
                    element.get(field).is_some_and(|field_value| plain(field_value) == text)
                };
                all.iter().filter(has_field).collect()
            }
            None => step.parse().ok().and_then(|index: usize| all.get(index)).into_iter().collect(),
        },
        (Value::Object(fields), name) => fields.get(name).into_iter().collect(),
        _ => Vec::new(),
    }
}

/// Formats a value as a command-line argument: strings are not quoted.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_select_by_index_field_and_wildcard() {
        let document = json!({
            "owners": ["n3", "n2"],
            "nodes": [{"node": "n1", "hints": 0}, {"node": "n2", "hints": 3}, {"node": "n3"}],
        });
        let find = |path: &str| {
            JsonPath::find(path, &document).into_iter().map(plain).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(find("owners.1"), "n2");
        assert_eq!(find("nodes.node=n2.hints"), "3");
        assert_eq!(find("nodes.*.hints"), "0 3");
        for nowhere in ["owners.2", "owners.x", "nodes.node=n9.hints", "nothing", "owners.0.x", ""]
        {
            assert_eq!(find(nowhere), "", "{nowhere}");
        }
    }
}
