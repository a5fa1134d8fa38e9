//! Checks that each top-level module of `node/src` imports only from lower layers, and that peers
//! are called in one place.
//!
//! Comments and unit test modules are exempt: documentation may link to any module, and a unit
//! test may use the fault injection in `testing`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

/// The layers, lowest first. Modules of the same layer must not import from each other. Keep the
/// descriptions in `node/src/lib.rs` and `ARCHITECTURE.md` consistent with this list.
const LAYERS: &[&[&str]] = &[
    &["audit", "clock", "config", "mutation", "fast_paths", "threads"],
    &["request", "storage", "tasks"],
    &["cluster", "flow", "testing"],
    &["catalog"],
    &["trees", "trust"],
    &["index"],
    &["replica"],
    &["membership", "strong"],
    &["backup", "coordinate"],
    &["repair"],
    &["gc"],
    &["rebalance", "staleness"],
    &["node"],
];

/// Maps each name in the crate root to the top-level module that defines it.
type RootNames = BTreeMap<String, String>;

#[test]
fn modules_import_only_from_lower_layers() {
    let source = source_directory();
    let names = root_names(&read(&source.join("lib.rs")));
    let listed: BTreeSet<&str> = LAYERS.iter().copied().flatten().copied().collect();
    let declared: BTreeSet<&str> = names.values().map(String::as_str).collect();
    assert_eq!(listed, declared, "LAYERS must list exactly the modules that lib.rs declares");

    let mut violations = Vec::new();
    for file in rust_files(&source) {
        let path = file.strip_prefix(&source).expect("the file is in the source directory");
        if path != Path::new("lib.rs") {
            violations.extend(violations_in(path, &read(&file), &names));
        }
    }
    assert!(violations.is_empty(), "imports that break the layering:\n{}", violations.join("\n"));
}

/// Any other file must use `Cluster::call`, which informs the failure detector and the fences.
#[test]
fn only_the_call_module_and_the_access_barrier_use_the_transport() {
    let source = source_directory();
    let mut users = rust_files(&source);
    users.retain(|file| uses_transport(&read(file)));
    users.sort();
    assert_eq!(users, ["cluster/access_barrier.rs", "cluster/call.rs"].map(|it| source.join(it)));
}

#[test]
fn every_form_of_transport_use_is_reported() {
    for code in [
        "cluster.transport.call(peer, channel, envelope, request)",
        "let handle = self\n.transport\n.clone();",
        "link.call(Channel::Control, &envelope, &request)",
        "Transport::call(&*peers, peer, channel, envelope, request)",
    ] {
        assert!(uses_transport(code), "{code}");
    }
    assert!(!uses_transport("cluster.call(peer, request, terms) // self.transport.call()"));
}

/// Returns true if the code reads a field that holds the transport, or sends over a link.
fn uses_transport(code: &str) -> bool {
    tokens(code).windows(3).any(|window| {
        matches!(
            window,
            [".", "transport", "." | ")" | "," | ";"]
                | ["transport" | "link" | "peers", ".", "call"]
                | ["Transport" | "Link", "::", "call"]
        )
    })
}

#[test]
fn every_form_of_upward_import_is_reported() {
    let names = root_names("mod clock; mod node; mod storage; mod tasks; pub use node::{A, B};");
    let count = |path: &str, code: &str| violations_in(Path::new(path), code, &names).len();
    for code in [
        "use crate::node::A;",
        "use crate::{clock::{self, Clock}, node::{self, A}};",
        "use crate::{\n    B,\n    clock,\n};",
        "use crate::*;",
        "use crate::tasks::Tasks;",
        "use super::node;",
        "fn f() { g(\"https://\", '\"'); crate::node::h() }",
        "#[cfg(test)]\nmod tests { fn f() {} }\nuse crate::node::A;",
    ] {
        assert_eq!(count("storage.rs", code), 1, "{code}");
    }
    assert_eq!(count("storage/commit.rs", "use super::super::{A, clock};"), 1);
    for code in [
        "use crate::{clock::{Clock, node}, storage::Store};",
        "use super::node;",
        "/// See [`crate::node`].\npub(crate) fn f() {}",
        "#[cfg(test)]\nmod tests { fn f() {} use crate::node::A; }",
    ] {
        assert_eq!(count("storage/commit.rs", code), 0, "{code}");
    }
}

/// Describes each import in the file that is not from its own module or a lower layer.
fn violations_in(path: &Path, code: &str, names: &RootNames) -> Vec<String> {
    let first = path.iter().next().and_then(|name| name.to_str()).expect("a file name");
    let module = first.trim_end_matches(".rs");
    let layer = |module: &str| LAYERS.iter().position(|layer| layer.contains(&module));
    let mut violations = Vec::new();
    for name in root_imports(&tokens(code), path.iter().count()) {
        match names.get(name) {
            Some(used) if used == module || layer(used) < layer(module) => {}
            Some(used) => violations.push(format!("{}: uses `{used}`", path.display())),
            None if name == "*" => violations.push(format!("{}: uses `crate::*`", path.display())),
            None => {} // `super::` in an inline module, which does not reach the root
        }
    }
    violations
}

/// Returns the names that a file `depth` modules below the crate root takes from the root.
fn root_imports<'a>(tokens: &[&'a str], depth: usize) -> BTreeSet<&'a str> {
    let mut imports = BTreeSet::new();
    let mut rest = tokens;
    while !rest.is_empty() {
        let supers = rest.chunks(2).take_while(|pair| *pair == ["super", "::"]).count();
        rest = match rest {
            ["#", "[", "cfg", "(", "test", ")", "]", "mod", _, "{", body @ ..] => group(body).1,
            ["crate", "::", path @ ..] => {
                imports.extend(first_segments(path));
                path
            }
            _ if supers >= depth => {
                imports.extend(first_segments(&rest[2 * supers..]));
                &rest[2 * supers..]
            }
            _ => &rest[1..],
        };
    }
    imports
}

/// Returns the first segment of a path, or of each path in a group such as `{a::b, c}`.
fn first_segments<'a>(path: &[&'a str]) -> Vec<&'a str> {
    let ["{", body @ ..] = path else { return path.first().copied().into_iter().collect() };
    let (mut segments, mut rest) = (Vec::new(), group(body).0);
    segments.extend(first_segments(rest));
    while let [token, after @ ..] = rest {
        rest = if *token == "{" { group(after).1 } else { after };
        if *token == "," {
            segments.extend(first_segments(rest));
        }
    }
    segments
}

/// Splits the tokens after an opening brace at the matching closing brace.
fn group<'a, 'b>(tokens: &'b [&'a str]) -> (&'b [&'a str], &'b [&'a str]) {
    let mut depth = 1;
    for (index, token) in tokens.iter().enumerate() {
        depth += i32::from(*token == "{") - i32::from(*token == "}");
        if depth == 0 {
            return (&tokens[..index], &tokens[index + 1..]);
        }
    }
    panic!("unbalanced braces");
}

/// Reads the module declarations and re-exports of `lib.rs`.
fn root_names(lib: &str) -> RootNames {
    let mut names = RootNames::new();
    for item in tokens(lib).split(|token| *token == ";") {
        if let [.., "mod", module] = item {
            names.insert(module.to_string(), module.to_string());
        } else if let Some(at) = item.iter().position(|token| *token == "use") {
            let path = &item[at + 1..];
            for (index, name) in path.iter().enumerate() {
                let is_last = matches!(path.get(index + 1), None | Some(&("," | "}")));
                if is_last && name.starts_with(char::is_alphabetic) {
                    names.entry(name.to_string()).or_insert_with(|| path[0].to_string());
                }
            }
        }
    }
    names
}

/// Splits Rust code into identifiers, `::` and punctuation. Drops line comments and literals.
fn tokens(code: &str) -> Vec<&str> {
    let is_identifier_char = |c: char| c.is_alphanumeric() || c == '_';
    let (mut tokens, mut rest) = (Vec::new(), code.trim_start());
    while let Some(first) = rest.chars().next() {
        let (length, is_token) = match rest.as_bytes() {
            [b'/', b'/', ..] => (rest.find('\n').unwrap_or(rest.len()), false),
            [b'r', b'#', b'"', ..] => (rest.find("\"#").expect("the string ends") + 2, false),
            [b'"', ..] | [b'\'', b'\\', ..] | [b'\'', _, b'\'', ..] => (quoted_length(rest), false),
            [b':', b':', ..] => (2, true),
            _ if is_identifier_char(first) => {
                (rest.find(|c| !is_identifier_char(c)).unwrap_or(rest.len()), true)
            }
            _ => (first.len_utf8(), true),
        };
        tokens.extend(is_token.then(|| &rest[..length]));
        rest = rest[length..].trim_start();
    }
    tokens
}

/// Returns the length of the string or character literal at the start of `code`.
fn quoted_length(code: &str) -> usize {
    let (bytes, mut end) = (code.as_bytes(), 1);
    while bytes[end] != bytes[0] {
        end += if bytes[end] == b'\\' { 2 } else { 1 };
    }
    end + 1
}

fn source_directory() -> PathBuf {
    let ancestors = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let mut candidates = ancestors.map(|directory| directory.join("node/src"));
    candidates.find(|source| source.join("lib.rs").is_file()).expect("node/src exists")
}

fn rust_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).expect("the directory is readable") {
        let path = entry.expect("the directory is readable").path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("reading {}: {error}", path.display()))
}
