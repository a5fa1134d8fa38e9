//! What buckets there are: `atoll.buckets/v1`.

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{
    BucketId,
    bucket::{Definition, Entry, Properties, Property, Registry},
};
use serde::Serialize;

use crate::object;

/// A bucket in JSON.
#[derive(Serialize)]
pub struct Document {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: String,
    /// What to write for it.
    pub reach: String,
    /// The kind of its values.
    pub kind: String,
    /// Copies of each key.
    pub n: u8,
    /// How often there was one of that name before.
    pub generation: u32,
    /// Whether it was dropped.
    pub dropped: bool,
    /// Others with the same name.
    pub conflict: bool,
    /// How often its properties were changed.
    pub version: u64,
    /// What requests find there, in the words in which it is asked for.
    pub properties: BTreeMap<&'static str, String>,
}

/// One bucket of those that a node knows.
pub fn document(registry: &Registry, id: BucketId, entry: &Entry) -> Document {
    let Definition { name, kind, n, generation, properties } = &entry.definition;
    let living = registry.living(name.as_str());
    let has_name = living.first().is_some_and(|(first, _)| *first == id);
    let reach = if has_name { name.to_string() } else { format!("{name}@{}", short(id)) };
    Document {
        name: name.to_string(),
        id: id.to_string(),
        reach,
        kind: kind.to_string(),
        n: *n,
        generation: *generation,
        dropped: entry.dropped,
        conflict: !entry.dropped && living.len() > 1,
        version: entry.version.number,
        properties: said(properties),
    }
}

/// What a bucket says, by name, in the words in which it is asked for.
fn said(properties: &Properties) -> BTreeMap<&'static str, String> {
    let Properties {
        r,
        w,
        pr,
        pw,
        dw,
        sloppy,
        repair,
        timeout_ms,
        ttl_ms,
        value_bytes_max,
        elements_max,
    } = properties;
    let duration = |ms: u64| humantime::format_duration(Duration::from_millis(ms)).to_string();
    let all = [
        (Property::R, r.map(|level| level.to_string())),
        (Property::W, w.map(|level| level.to_string())),
        (Property::Pr, pr.map(|level| level.to_string())),
        (Property::Pw, pw.map(|level| level.to_string())),
        (Property::Dw, dw.map(|level| level.to_string())),
        (Property::Sloppy, sloppy.map(|sloppy| sloppy.to_string())),
        (Property::Repair, repair.map(|repair| repair.word().to_owned())),
        (Property::Timeout, timeout_ms.map(|ms| duration(ms.into()))),
        (Property::Ttl, ttl_ms.map(duration)),
        (Property::ValueBytesMax, value_bytes_max.map(|bytes| bytes.to_string())),
        (Property::ElementsMax, elements_max.map(|elements| elements.to_string())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name.word(), value?))).collect()
}

/// Enough of an id to name it.
pub fn short(id: BucketId) -> String {
    id.to_string()[..8].to_owned()
}

/// The document of all buckets that are wanted, by name.
pub fn list(buckets: &[Document]) -> impl Serialize {
    object! { schema: "atoll.buckets/v1", buckets }
}

/// Those of them that are wanted, by name.
pub fn documents(registry: &Registry, wanted: impl Fn(&Entry) -> bool) -> Vec<Document> {
    let shown = registry.entries().filter(|(_, entry)| wanted(entry));
    let mut buckets: Vec<Document> =
        shown.map(|(id, entry)| document(registry, id, entry)).collect();
    buckets.sort_by(|a, b| (&a.name, a.dropped, &a.reach).cmp(&(&b.name, b.dropped, &b.reach)));
    buckets
}
