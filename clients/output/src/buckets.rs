//! The documents of buckets: `atoll.buckets/v1`, `bucket` and `bucket-change`.

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{
    BucketChangeReply, BucketId, Client, NodeId, Options, View,
    bucket::{
        BucketProperty, BuildState, Definition, Goals, IndexBuild, IndexFormat, PinnedDatacenters,
        Properties, Registry, RegistryEntry, SecondaryIndex,
    },
};
use derive_more::Display;
use serde::Serialize;

use crate::{
    format::{node_names, strings},
    object,
};

mod left_out;
mod warnings;

pub use left_out::LeftOutDocument;
pub use warnings::{BucketWarning, DATA_LOST, data_lost, goals_missed, warnings};

/// The JSON representation of a bucket.
#[derive(Serialize)]
pub struct BucketDocument {
    /// The bucket name.
    pub name: String,
    /// The bucket ID.
    pub id: String,
    /// The name that selects this bucket in requests: `NAME`, or `NAME@ID` if `NAME` does not
    /// resolve to it.
    pub qualified_name: String,
    /// The data type of the bucket's values.
    pub kind: String,
    /// True if the bucket has sort keys.
    pub sorted: bool,
    /// The value index: `value` or the name of a map field. Omitted if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
    /// The definitions of the secondary indexes, by name. Omitted if there are none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub indexes: BTreeMap<String, String>,
    /// The replication factor per datacenter.
    pub n: u8,
    /// The datacenters to which the bucket is pinned. Omitted if it is stored in all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<String>,
    /// The unfinished change of `n` and `datacenters`, which show its target. Omitted if there is
    /// none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub altering: Option<AlterationDocument>,
    /// True if the bucket has a change feed.
    pub feed: bool,
    /// The number of earlier buckets with the same name.
    pub generation: u32,
    /// True if the bucket has been dropped.
    pub dropped: bool,
    /// True if a restore of the bucket is running or was interrupted. Omitted otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
    /// True if another active bucket has the same name.
    pub conflict: bool,
    /// The number of times that the properties have been changed.
    pub version: u64,
    /// The bucket's request defaults and limits, in command-line syntax.
    pub properties: BTreeMap<&'static str, String>,
    /// The goals that `atoll tune` has stored. Omitted if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goals: Option<Goals>,
    /// The unfinished builds of the feed and the indexes. Omitted if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub builds: Vec<BuildDocument>,
    /// The records that each secondary index has left out. Omitted if none are known.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub left_out: BTreeMap<String, LeftOutDocument>,
}

impl BucketDocument {
    /// Selects the bucket's builds from the result of [`atoll_client::Client::index_builds`].
    pub fn set_builds(&mut self, all: &[(NodeId, IndexBuild)]) {
        let indexes =
            self.indexes.iter().map(|(name, definition)| SecondaryIndex { name, definition });
        let name_of = |kind| {
            let formats = [IndexFormat::Exact, IndexFormat::Rounded];
            indexes.clone().find(|index| formats.iter().any(|format| index.kind(*format) == kind))
        };
        let document = |&(node, IndexBuild { index, state, percent, rows, .. }): &(NodeId, _)| {
            let name = name_of(index).map(|it| it.name.to_owned());
            BuildDocument {
                node: node.to_string(),
                index: index.as_str(),
                name,
                state,
                percent,
                rows,
            }
        };
        self.builds =
            all.iter().filter(|(_, it)| it.bucket.to_string() == self.id).map(document).collect();
    }

    /// Asks for the records that the indexes have left out. An index has no numbers if it is being
    /// built, or if the caller cannot query it.
    pub async fn fetch_left_out(&mut self, client: &Client, timeout: Duration) {
        let bucket = Some(self.qualified_name.clone());
        let options = Options { bucket, timeout: Some(timeout), ..Options::default() };
        let is_building = |name: &String| {
            let mut builds = self.builds.iter().filter(|it| it.state == BuildState::Building);
            builds.any(|build| build.name.as_ref() == Some(name))
        };
        for name in self.indexes.keys().filter(|name| !self.dropped && !is_building(name)) {
            let Ok(counts) = client.left_out(name, &options).await else { return };
            self.left_out.extend(LeftOutDocument::new(counts).map(|it| (name.clone(), it)));
        }
    }

    /// Returns a line for each index that has left out records.
    pub fn describe_left_out(&self) -> impl Iterator<Item = String> {
        self.left_out.iter().map(|(name, counts)| format!("index {name}: {counts}"))
    }
}

/// An unfinished [build](IndexBuild) on one node.
#[derive(Serialize)]
pub struct BuildDocument {
    /// The node.
    pub node: String,
    /// `feed`, `index` for the value index, or `secondary`.
    pub index: &'static str,
    /// The name of a secondary index. Omitted if it has been dropped or replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The node's activity.
    pub state: BuildState,
    /// The share of the partitions that the node has finished, from 0 to 99.
    pub percent: u8,
    /// The number of records that the node has indexed so far.
    pub rows: u64,
}

/// The progress of a change of a bucket's N or datacenters.
#[derive(Serialize, Display)]
#[display(
    "{}: {finished} of {partitions} partitions finished",
    if *cancelled { "alteration cancelled" } else { "altering" }
)]
pub struct AlterationDocument {
    /// The replication factor of the partitions that have not finished.
    pub from_n: u8,
    /// Their datacenters. Omitted if the bucket was stored in all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub from_datacenters: Vec<String>,
    /// The number of finished partitions.
    pub finished: usize,
    /// The number of all partitions.
    pub partitions: u32,
    /// True if the alteration waits for `atoll ring resume`.
    pub cancelled: bool,
}

/// Returns the name that selects a bucket: `NAME`, or `NAME@ID` if `NAME` does not resolve to it.
pub fn qualified_name(registry: &Registry, id: BucketId, entry: &RegistryEntry) -> String {
    let name = entry.name();
    if registry.resolve(name).is_ok_and(|(first, _)| first == id) {
        name.to_owned()
    } else {
        format!("{name}@{}", short_id(id))
    }
}

/// Builds the document for one entry of the bucket registry.
pub fn document(
    view: &View,
    registry: &Registry,
    id: BucketId,
    entry: &RegistryEntry,
) -> BucketDocument {
    let Definition { name, generation, properties, layout, .. } = &entry.definition;
    let active = registry.live_entries(name.as_str());
    let transition = view.replication(id.on_ring(&entry.definition));
    let progress = view.alteration_progress().filter(|_| !transition.is_settled());
    let altering = progress.map(|finished| AlterationDocument {
        from_n: transition.from.n,
        from_datacenters: strings(
            PinnedDatacenters::from_ids(transition.from.datacenters, view).names(),
        ),
        finished,
        partitions: view.partitions().count(),
        cancelled: !view.is_alteration_running(),
    });
    BucketDocument {
        name: name.to_string(),
        id: id.to_string(),
        qualified_name: qualified_name(registry, id, entry),
        kind: atoll_client::public_kind(&entry.definition).to_string(),
        sorted: layout.sorted,
        index: layout.index.clone(),
        indexes: layout.indexes.clone(),
        n: transition.to.n,
        datacenters: strings(entry.definition.pin(view).names()),
        altering,
        feed: layout.feed,
        generation: *generation,
        dropped: entry.dropped,
        incomplete: entry.is_staged,
        conflict: !entry.dropped && !entry.is_staged && active.len() > 1,
        version: entry.version.number,
        properties: property_map(properties),
        goals: properties.goals,
        builds: Vec::new(),
        left_out: BTreeMap::new(),
    }
}

/// Returns the properties that are set, by name, in command-line syntax.
pub fn property_map(properties: &Properties) -> BTreeMap<&'static str, String> {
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
        compression,
        feed_retention_ms,
        max_staleness_ms,
        goals: _,
    } = properties;
    let duration = |ms: u64| humantime::format_duration(Duration::from_millis(ms)).to_string();
    let all = [
        (BucketProperty::R, text(r)),
        (BucketProperty::W, text(w)),
        (BucketProperty::Pr, text(pr)),
        (BucketProperty::Pw, text(pw)),
        (BucketProperty::Dw, text(dw)),
        (BucketProperty::Sloppy, text(sloppy)),
        (BucketProperty::Repair, repair.map(|repair| repair.as_str().to_owned())),
        (BucketProperty::Timeout, timeout_ms.map(|ms| duration(ms.into()))),
        (BucketProperty::Ttl, ttl_ms.map(duration)),
        (BucketProperty::ValueBytesMax, text(value_bytes_max)),
        (BucketProperty::ElementsMax, text(elements_max)),
        (BucketProperty::Compression, text(compression)),
        (BucketProperty::FeedRetention, feed_retention_ms.map(duration)),
        (BucketProperty::MaxStaleness, max_staleness_ms.map(|ms| duration(ms.into()))),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name.as_str(), value?))).collect()
}

fn text(property: &Option<impl ToString>) -> Option<String> {
    property.as_ref().map(ToString::to_string)
}

/// Returns the 8-character prefix that identifies a bucket ID.
pub fn short_id(id: BucketId) -> String {
    id.to_string()[..8].to_owned()
}

/// Builds the `atoll.buckets/v1` document.
pub fn list(buckets: &[BucketDocument]) -> impl Serialize {
    object! { schema: "atoll.buckets/v1", buckets }
}

/// Builds the `atoll.bucket/v1` document.
pub fn single(bucket: &BucketDocument) -> impl Serialize {
    object! { schema: "atoll.bucket/v1", ..bucket }
}

/// Builds the `atoll.bucket-change/v1` document for a change of the bucket `name`.
pub fn change(name: &str, reply: &BucketChangeReply) -> impl Serialize {
    let nodes = propagation(reply);
    object! {
        schema: "atoll.bucket-change/v1",
        name,
        id: reply.bucket.to_string(),
        changed: reply.changed,
        ..nodes,
    }
}

/// The nodes that have and have not applied a change of a bucket or of access.
#[derive(Serialize)]
pub struct Propagation {
    /// The nodes that have applied the change.
    pub known_on: Vec<String>,
    /// The nodes that have not applied it yet.
    pub missing: Vec<String>,
}

/// Returns the names of the nodes in a reply.
pub fn propagation(reply: &BucketChangeReply) -> Propagation {
    Propagation { known_on: node_names(&reply.acknowledged), missing: node_names(&reply.missing) }
}

/// Returns the documents of the buckets that match `predicate`, sorted by name.
pub fn documents(
    view: &View,
    registry: &Registry,
    predicate: impl Fn(&RegistryEntry) -> bool,
) -> Vec<BucketDocument> {
    let selected = registry.user_entries().filter(|(_, entry)| predicate(entry));
    let mut buckets =
        Vec::from_iter(selected.map(|(id, entry)| document(view, registry, id, entry)));
    buckets.sort_by_key(|it| (it.name.clone(), it.dropped, it.qualified_name.clone()));
    buckets
}
