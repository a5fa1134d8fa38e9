//! Workload files, which describe a mix of operations on several buckets.
//!
//! `bench/README.md` describes the format. The buckets are temporary, whatever their names are.

use std::{collections::BTreeMap, fmt::Display, num::NonZeroU32};

use atoll_advice::Level;
use atoll_client::{
    Kind::{self, Counter, Lww, Register, Set, Strong},
    QuorumRequest, Ttl,
};
use atoll_output::options::parse_ttl;
use serde::{Deserialize, Deserializer, de::Error as _};
use toml::Spanned;

use crate::{
    BucketShape, Distribution, LoadPace, Requests, RunSettings,
    parse::{self, Sizes},
};

/// The maximum number of operations.
pub(crate) const OPERATIONS_MAX: usize = 200;

/// A validated workload file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WorkloadFile {
    /// The operations per second, unless the command sets the pace.
    pub rate: Option<NonZeroU32>,
    pub(crate) buckets: BTreeMap<String, Spanned<BucketSpec>>,
    pub(crate) operations: Vec<Spanned<OperationSpec>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BucketSpec {
    kind: Kind,
    #[serde(default)]
    sorted: bool,
    #[serde(default, deserialize_with = "count")]
    keys: Option<u32>,
    #[serde(default, deserialize_with = "sizes")]
    value_bytes: Option<Sizes>,
    #[serde(default)]
    fields: BTreeMap<String, NonZeroU32>,
    #[serde(default)]
    indexes: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OperationSpec {
    #[serde(rename = "type")]
    action: Action,
    pub bucket: String,
    pub share: f64,
    r: Option<Level>,
    w: Option<Level>,
    dw: Option<Level>,
    strict: Option<bool>,
    #[serde(default, deserialize_with = "distribution")]
    distribution: Option<Distribution>,
    #[serde(default, deserialize_with = "sizes")]
    value_bytes: Option<Sizes>,
    #[serde(default, deserialize_with = "ttl")]
    ttl: Option<Ttl>,
    count: Option<NonZeroU32>,
    index: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Get,
    Put,
    Increment,
    Add,
    Mget,
    Range,
    Find,
    Transaction,
}

impl WorkloadFile {
    /// Parses the text of a file.
    ///
    /// # Errors
    /// The first fault, with its line.
    pub fn parse(text: &str) -> Result<WorkloadFile, String> {
        let at = |offset: usize, cause: &dyn Display| {
            format!("line {}: {cause}", 1 + text[..offset].matches('\n').count())
        };
        let file: WorkloadFile = toml::from_str(text)
            .map_err(|error| at(error.span().map_or(0, |span| span.start), &error.message()))?;
        if !(1..=OPERATIONS_MAX).contains(&file.operations.len()) {
            return Err(format!("a workload has 1 to {OPERATIONS_MAX} operations"));
        }
        let base = RunSettings::default();
        for bucket in file.buckets.values() {
            bucket.get_ref().check(&base).map_err(|cause| at(bucket.span().start, &cause))?;
        }
        for operation in &file.operations {
            operation
                .get_ref()
                .check(&file, &base)
                .map_err(|cause| at(operation.span().start, &cause))?;
        }
        Ok(file)
    }

    /// Returns the fraction of the operations that only read.
    pub fn read_ratio(&self) -> f64 {
        let shares = self.operations.iter().map(Spanned::get_ref);
        let reads: f64 = shares.clone().filter(|it| it.is_read()).map(|it| it.share).sum();
        reads.abs() / shares.map(|it| it.share).sum::<f64>()
    }

    /// Returns the settings with which a bucket is created and preloaded.
    pub(crate) fn bucket_settings(&self, name: &str, base: &RunSettings) -> RunSettings {
        let mut operations = self.operations.iter().map(Spanned::get_ref);
        let may_expire = operations.any(|it| it.bucket == name && it.ttl.is_some());
        RunSettings { may_expire, ..self.buckets[name].get_ref().settings(base) }
    }
}

impl BucketSpec {
    fn settings(&self, base: &RunSettings) -> RunSettings {
        let keys = self.keys.map_or(base.keys, |keys| keys.div_ceil(base.parts()));
        let fields = self.fields.iter().map(|(name, values)| (name.clone(), values.get()));
        let mut run = RunSettings {
            file: None,
            bucket: None,
            probing: None,
            shape: BucketShape {
                kind: Some(self.kind),
                sorted: self.sorted,
                fields: fields.collect(),
                indexes: self.indexes.clone(),
            },
            requests: match self.kind {
                Counter => Requests::Increment,
                Set => Requests::SetAdd,
                _ => Requests::GetPut,
            },
            keys,
            read_ratio: 0.0,
            // Every bucket must have the same sessions, however few its keys are.
            shared_keys: base.shared_keys || keys < base.sessions(),
            ..base.clone()
        };
        if self.kind == Strong {
            run.quorum = QuorumRequest::default();
        }
        run.max_staleness.take_if(|_| self.sorted || !matches!(self.kind, Register | Lww));
        if let LoadPace::Closed(concurrency) = &mut run.pace {
            *concurrency = Some(base.sessions());
        }
        run.set_sizes(self.value_bytes);
        run
    }

    fn check(&self, base: &RunSettings) -> Result<(), String> {
        let is_word = |name: &String| {
            name.bytes().all(|it| it.is_ascii_alphanumeric() || b"_-".contains(&it))
        };
        if !self.fields.keys().all(is_word) {
            return Err("the name of a field may have only letters, digits, `_` and `-`".into());
        }
        if let Some(name) = self.indexes.iter().find(|name| !self.fields.contains_key(*name)) {
            return Err(format!("the index `{name}` must be one of the `fields`"));
        }
        self.settings(base).check().map_err(|error| error.to_string())
    }
}

impl OperationSpec {
    fn is_read(&self) -> bool {
        matches!(self.action, Action::Get | Action::Mget | Action::Range | Action::Find)
    }

    /// Returns true if the operation would spoil the versions or the types of its bucket's values.
    pub fn needs_own_keys(&self, kind: Kind) -> bool {
        kind == Strong && matches!(self.action, Action::Increment | Action::Transaction)
    }

    /// Returns the name of the operation in a report. It has the levels that the file sets, with
    /// their values in `used`.
    pub fn name(&self, used: &QuorumRequest) -> String {
        let mut name = format!("{:?}", self.action).to_lowercase() + " " + &self.bucket;
        let levels =
            [("r", self.r.and(used.r)), ("w", self.w.and(used.w)), ("dw", self.dw.and(used.dw))];
        name.extend(
            levels.into_iter().filter_map(|(option, level)| Some(format!(" {option}={}", level?))),
        );
        name
    }

    /// Returns the settings of a load that has only this operation. The levels of `bucket` take
    /// precedence, because they are those of the command.
    pub fn settings(&self, bucket: &RunSettings) -> RunSettings {
        let mut run = bucket.clone();
        let QuorumRequest { r, w, dw, sloppy, .. } = bucket.quorum;
        run.requests = match self.action {
            Action::Get | Action::Put => Requests::GetPut,
            Action::Increment => Requests::Increment,
            Action::Add => Requests::SetAdd,
            Action::Mget => Requests::MultiGet,
            Action::Range => Requests::Scans,
            Action::Find => Requests::Find,
            Action::Transaction => Requests::Transact,
        };
        if self.action != Action::Get {
            run.max_staleness = None;
        }
        run.read_ratio = if self.is_read() { 1.0 } else { 0.0 };
        run.quorum.r = r.or(self.r.map(|level| level.0));
        run.quorum.w = w.or(self.w.map(|level| level.0));
        run.quorum.dw = dw.or(self.dw.map(|level| level.0).filter(|_| w.is_none()));
        run.quorum.sloppy = sloppy.or(self.strict.map(|strict| !strict));
        run.distribution = self.distribution.unwrap_or(run.distribution);
        run.ttl = if let Some(Ttl::For(time)) = self.ttl { Some(time) } else { None };
        run.count = self.count.map(NonZeroU32::get);
        run.index.clone_from(&self.index);
        run.set_sizes(self.value_bytes);
        run
    }

    fn check(&self, file: &WorkloadFile, base: &RunSettings) -> Result<(), String> {
        let unknown = || format!("the file has no bucket `{}`", self.bucket);
        let bucket = file.buckets.get(&self.bucket).ok_or_else(unknown)?.get_ref();
        let run = self.settings(&bucket.settings(base));
        let kind = bucket.kind;
        let needed = match self.action {
            _ if !(self.share > 0.0 && self.share < 1e12) => "a `share` above 0 and below 1e12",
            _ if kind == Strong && run.quorum != base.quorum => "no levels in a strong bucket",
            _ if self.is_read() && self.ttl.is_some() => "no `ttl`, because it only reads",
            Action::Put if matches!(kind, Counter | Set) => "a bucket with values",
            Action::Increment if !matches!(kind, Counter | Strong) => {
                "a counter or a strong bucket"
            }
            Action::Add if kind != Set => "a bucket of sets",
            Action::Range if !bucket.sorted => "a sorted bucket",
            Action::Mget | Action::Transaction if bucket.sorted => "a bucket that is not sorted",
            Action::Transaction if kind != Strong => "a strong bucket",
            Action::Find if !bucket.indexes.iter().any(|it| self.index.as_ref() == Some(it)) => {
                "an `index` of its bucket"
            }
            _ => return run.check().map_err(|error| error.to_string()),
        };
        Err(format!("`{}` needs {needed}", self.name(&run.quorum)))
    }
}

/// Deserializes a string or an integer with the parser of the corresponding option.
fn parsed<'de, D: Deserializer<'de>, T, E: Display>(
    from: D,
    parse: fn(&str) -> Result<T, E>,
) -> Result<Option<T>, D::Error> {
    let text = serde_json::Value::deserialize(from)?.to_string();
    parse(text.trim_matches('"')).map(Some).map_err(D::Error::custom)
}

fn count<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    parsed(from, parse::count)
}

fn sizes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Sizes>, D::Error> {
    parsed(from, parse::sizes)
}

fn distribution<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Distribution>, D::Error> {
    parsed(from, parse::distribution)
}

fn ttl<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Ttl>, D::Error> {
    parsed(from, parse_ttl)
}
