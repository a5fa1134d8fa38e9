//! The quorum options of a bucket, as text, as JSON and as a change of its properties.

use std::fmt;

use atoll_ring::{ConsistencyLevel, OwnerLevels, QuorumRequest};
use atoll_wire::bucket::{BucketProperty, Properties, PropertyUpdate};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

/// A consistency level. In JSON it is a number or a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level(pub ConsistencyLevel);

impl Serialize for Level {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            ConsistencyLevel::Count(count) => to.serialize_u8(count),
            level => to.collect_str(&level),
        }
    }
}

impl<'de> Deserialize<'de> for Level {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Level, D::Error> {
        let text = serde_json::Value::deserialize(from)?.to_string();
        text.trim_matches('"').parse().map(Level).map_err(D::Error::custom)
    }
}

/// The options of reads and writes that determine their latency, freshness and fault tolerance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// The number of participating owners. Omitted if all take part.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub n: Option<u8>,
    /// The level of reads. With a bound, the level to which the bound refers.
    pub r: Level,
    /// The level of writes.
    pub w: Level,
    /// The acknowledgements that must be synced. Omitted if the bucket's `dw` applies and is not 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dw: Option<Level>,
    /// The responses that must come from owners. Omitted unless only `r` counts owners.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pr: Option<Level>,
    /// The acknowledgements that must come from owners. Omitted unless only `w` counts owners.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pw: Option<Level>,
    /// True if fallbacks may not substitute for owners.
    pub strict: bool,
    /// The staleness bound of reads in milliseconds. Omitted if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u32>,
}

impl Setting {
    /// Returns this setting, in which the selected levels count only owners.
    pub fn counting_owners(self, levels: OwnerLevels) -> Setting {
        if self.strict || (levels.r && levels.w) {
            return Setting { strict: true, ..self };
        }
        Setting { pr: levels.r.then_some(self.r), pw: levels.w.then_some(self.w), ..self }
    }

    /// Returns the option `sloppy` that selects this setting. Numbers are sloppy without it.
    fn sloppy(&self) -> Option<bool> {
        let names_r = self.r.0.is_named() && self.max_staleness_ms.is_none();
        let is_needed = self.strict || names_r || self.w.0.is_named();
        is_needed.then_some(!self.strict)
    }

    /// Returns the quorum options of a request with this setting.
    pub fn request(&self) -> QuorumRequest {
        let [dw, pr, pw] = [self.dw, self.pr, self.pw].map(|level| Some(level?.0));
        let r = Some(self.r.0);
        let w = Some(self.w.0);
        let sloppy = Some(!self.strict);
        QuorumRequest { n: self.n, r, w, pr, pw, dw, sloppy, datacenter: None }
    }

    /// Returns the change of a bucket's properties that makes this setting its default.
    pub fn update(&self) -> PropertyUpdate {
        let QuorumRequest { r, w, pr, pw, dw, .. } = self.request();
        let set = Properties {
            r: r.filter(|_| self.max_staleness_ms.is_none()),
            w,
            pr,
            pw,
            dw,
            sloppy: self.sloppy(),
            max_staleness_ms: self.max_staleness_ms,
            ..Properties::default()
        };
        let unset = match self.max_staleness_ms {
            Some(_) => BucketProperty::R,
            None => BucketProperty::MaxStaleness,
        };
        PropertyUpdate { set, unset: vec![unset], ..PropertyUpdate::default() }
    }

    /// Returns the setting as options of `atoll bucket alter` or `atoll bench run`.
    pub fn options(&self) -> String {
        let option = |word: &str| match word.split_once('=') {
            Some((name, value)) if name.len() == 1 => format!("-{name} {value}"),
            _ => format!("--{}", word.replace('=', " ")),
        };
        self.to_string().split(' ').map(option).collect::<Vec<_>>().join(" ")
    }
}

/// Formats the setting as in `r=2 w=2 strict` or `max-staleness=200ms w=local-quorum strict`.
impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let read = self.max_staleness_ms.map(|ms| format!("max-staleness={ms}ms"));
        let words = [
            self.n.map(|n| format!("n={n}")),
            read.or(Some(format!("r={}", self.r.0))),
            Some(format!("w={}", self.w.0)),
            self.dw.map(|dw| format!("dw={}", dw.0)),
            self.pr.map(|pr| format!("pr={}", pr.0)),
            self.pw.map(|pw| format!("pw={}", pw.0)),
            self.sloppy().map(|sloppy| if sloppy { "sloppy" } else { "strict" }.to_owned()),
        ];
        f.write_str(&words.into_iter().flatten().collect::<Vec<_>>().join(" "))
    }
}
