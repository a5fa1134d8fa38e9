//! The stores and routes on which a load can run.
//!
//! A [`Target`] is a URL. The load generator reaches it through a [`Driver`], which translates the
//! commands of a workload and knows nothing about keys, timing or staleness.

mod http;
pub(crate) mod native;
mod redis;

use std::{collections::BTreeMap, error::Error, fmt::Display, io, rc::Rc, str::FromStr};

use ::redis::RedisError;
use async_trait::async_trait;
use atoll_client::{Kind, Options, Profile, RequestError};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use percent_encoding::percent_decode_str;
use url::{Position, Url};

use crate::{BenchError, RunSettings};

/// The reason why a target cannot be used.
pub type TargetError = Box<dyn Error>;

/// Connects to a target, and takes the parameters that it knows from it.
pub type Connector = for<'a> fn(&'a mut Target, &'a RunSettings) -> Connecting<'a>;

/// The future of a [`Connector`].
pub type Connecting<'a> = LocalBoxFuture<'a, Result<Rc<dyn Driver>, TargetError>>;

/// The URL schemes of the drivers in this crate.
pub const CONNECTORS: &[(&str, Connector)] = &[
    ("http", http::connect),
    ("https", http::connect),
    ("redis", redis::connect),
    ("rediss", redis::connect),
];

const URL_FORM: &str = "expected a URL such as redis://USER:PASSWORD@HOST:PORT, in which the special \
                        characters of the password are percent-encoded";

/// The way to a store.
#[derive(Clone)]
pub enum Route {
    /// Atoll's own protocol.
    Native(Box<Profile>),
    /// A gateway or another store.
    Driven(Rc<dyn Driver>),
}

/// A URL whose parameters select the settings of one store.
pub struct Target {
    /// The URL without its parameters.
    pub url: Url,
    /// The URL with its parameters and without credentials.
    pub label: String,
    parameters: BTreeMap<String, String>,
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Target, String> {
        let native = text.strip_prefix("atoll").map(|rest| rest.trim_start_matches(':'));
        let mut url = Url::parse(&native.map_or(text.into(), |rest| format!("atoll:{rest}")))
            .map_err(|error| format!("invalid target ({error}); {URL_FORM}"))?;
        // A password in any other place would become part of the label.
        let is_secret = |part: &str| {
            let may_have_at = part.starts_with("bucket=") || part.starts_with("name=");
            part.starts_with("password=") || part.contains('@') && !may_have_at
        };
        if url[Position::AfterPort..].split(['?', '&']).any(is_secret) {
            return Err(format!("the target has a misplaced password; {URL_FORM}"));
        }
        let parameters = url.query_pairs().into_owned().collect();
        let mut public = url.clone();
        let _ = (public.set_username(""), public.set_password(None)); // `atoll` has neither.
        url.set_query(None);
        Ok(Target { url, label: native.map_or(public.into(), |_| text.into()), parameters })
    }
}

impl Target {
    /// Removes a parameter and returns its value.
    ///
    /// # Errors
    /// The value is invalid.
    pub fn take<T: FromStr<Err: Display>>(&mut self, name: &str) -> Result<Option<T>, String> {
        self.parameters
            .remove(name)
            .map(|value| value.parse())
            .transpose()
            .map_err(|error| format!("{}: {name}: {error}", self.label))
    }

    /// Returns the user and the password of the URL, if it has a password.
    pub fn credentials(&self) -> Option<[String; 2]> {
        let encoded = [self.url.username(), self.url.password()?];
        Some(encoded.map(|text| percent_decode_str(text).decode_utf8_lossy().into()))
    }

    /// Refuses any parameter that has not been taken.
    ///
    /// # Errors
    /// The name of the first one.
    pub fn finish(&self) -> Result<(), String> {
        let unknown = self.parameters.keys().next();
        unknown.map_or(Ok(()), |name| Err(format!("{}: unknown parameter `{name}`", self.label)))
    }
}

/// The replication of a store, as its server reports it. Unknown numbers are 0.
#[derive(Clone, Default)]
pub struct StoreDescription {
    /// The product, its version, and any setting that the numbers do not express.
    pub server: String,
    /// True for a gateway of Atoll.
    pub is_gateway: bool,
    /// The number of replicas.
    pub copies: u8,
    /// The replicas that take part in a read.
    pub read_from: u8,
    /// The replicas that have a write when it is acknowledged.
    pub acked_by: u8,
    /// The replicas that have synced it by then.
    pub fsynced_by: u8,
}

/// The key of a [`Command`] and its options.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    /// The number of the sending session.
    pub session: u32,
    /// The key, in ASCII.
    pub key: &'a str,
    /// The sort key, in a sorted bucket.
    pub sort: Option<&'a str>,
    /// The kind of the bucket.
    pub kind: Kind,
    /// The bucket, the levels, the timeout and the TTL.
    pub options: &'a Options,
}

/// One request of a workload.
pub enum Command {
    /// Reads the key or the row.
    Get,
    /// Replaces its value. In a map the value is one field; a flag or a maximum is raised.
    Put(Bytes),
    /// Adds 1.
    Increment,
    /// Adds elements to a set.
    Add(Vec<String>),
    /// Reads these keys.
    GetMany(Vec<String>),
    /// Reads up to this number of rows, from the sort key on.
    Range(u32),
    /// Reads the records whose field has a value.
    Find {
        /// The field, which is also the name of its index.
        index: String,
        /// The value.
        value: u32,
        /// The maximum number of records.
        limit: u32,
    },
    /// Sets these keys to one value atomically.
    Transact(Vec<String>, Bytes),
    /// Deletes the key. If the call has a sort key, deletes all rows of the key.
    Delete,
}

/// The client of one store.
#[async_trait(?Send)]
pub trait Driver {
    /// Sends a command. The result of a get contains the value, if the key has one.
    ///
    /// # Errors
    /// The request has failed.
    async fn send(&self, call: Call<'_>, command: Command) -> Result<Option<Bytes>, RequestError>;

    /// Returns the replication of the store.
    fn describe(&self) -> StoreDescription {
        StoreDescription::default()
    }

    /// Prepares the store for a load, and fills in its bucket if the store has buckets.
    ///
    /// # Errors
    /// The store cannot run this load.
    async fn open(&self, _run: &mut RunSettings) -> Result<KeyRemoval, BenchError> {
        Ok(KeyRemoval::OneByOne)
    }

    /// Drops the buckets that [`Driver::open`] has created, and returns those that remain.
    async fn close(&self) -> Vec<String> {
        Vec::new()
    }
}

/// The way in which the keys of a load disappear after it.
#[derive(PartialEq, Eq)]
pub enum KeyRemoval {
    /// They stay until their bucket is dropped.
    WithBucket,
    /// The load generator deletes them.
    OneByOne,
}

/// Returns the error of a request that a store has not served, with all its causes.
pub fn store_error(server: &str, error: &(dyn Error + 'static)) -> RequestError {
    let mut reason = String::new();
    let mut is_lost = false;
    for cause in std::iter::successors(Some(error), |it| (*it).source()) {
        is_lost |=
            cause.is::<io::Error>() || cause.downcast_ref().is_some_and(RedisError::is_io_error);
        let text = cause.to_string();
        if !reason.contains(&text) {
            reason = if reason.is_empty() { text } else { format!("{reason}: {text}") };
        }
    }
    let node = server.into();
    if is_lost {
        RequestError::Lost { node, reason }
    } else {
        RequestError::InvalidReply { node, reason }
    }
}
