//! The settings of the process around a node: its monitoring port and its gateways. `atoll serve`
//! and `atolld probe` read them too, without the settings that only a node needs.

use std::{net::SocketAddr, path::PathBuf, str::FromStr, time::Duration};

use atoll_node::config::BucketSeries;
use atoll_wire::TokenHash;

use super::{ConfigError, NodeConfigFile, Sources, addresses};

/// The value of the setting `monitoring_listen`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MonitoringListen {
    /// There is no monitoring port.
    Off,
    /// The TCP address.
    At(SocketAddr),
}

impl FromStr for MonitoringListen {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(MonitoringListen::Off),
            _ => text
                .parse()
                .map(MonitoringListen::At)
                .map_err(|_| "expected IP:PORT, such as 0.0.0.0:7400, or `off`".into()),
        }
    }
}

/// The address of the monitoring port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MonitoringAddress {
    /// The TCP address.
    pub address: SocketAddr,
    /// True if the user has not chosen the address, so that the process may run without it.
    pub is_default: bool,
}

/// The settings of the monitoring port, the gateways and the shutdown.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    /// The monitoring port, if the user has set it.
    pub monitoring_listen: Option<MonitoringListen>,
    /// Whether the monitoring port shows the series of all buckets without a token.
    public_bucket_metrics: bool,
    /// The node's first `listen` address.
    node_listen: SocketAddr,
    /// The time between becoming unready and closing the gateways.
    pub drain_delay: Duration,
    /// The maximum time for which the gateways, and then the node, wait for their requests at
    /// shutdown.
    pub drain_timeout: Duration,
    /// The address of the HTTP gateway.
    pub http: Option<SocketAddr>,
    /// The address of the Redis gateway.
    pub redis: Option<SocketAddr>,
    /// The buckets of the Redis databases; empty for the default.
    pub redis_databases: Vec<String>,
    /// The gateways' TLS certificate chain.
    pub gateway_certificate: Option<PathBuf>,
    /// The key of that certificate.
    pub gateway_key: Option<PathBuf>,
    /// Host names that the HTTP gateway accepts in addition to those in its certificate.
    pub gateway_hosts: Vec<String>,
    /// The URL that the HTTP gateway announces, or `off`, if the user has set it.
    pub gateway_advertise: Option<String>,
    /// Whether the gateways may serve other hosts without TLS.
    pub gateway_plaintext: bool,
}

impl ServerSettings {
    /// Parses the supplied settings. None of them is required.
    ///
    /// # Errors
    /// Fails if any setting is unknown or malformed.
    pub fn from_sources(sources: Sources) -> Result<Self, ConfigError> {
        Self::from_settings(&NodeConfigFile::parse(sources)?).map_err(ConfigError::Setting)
    }

    pub(super) fn from_settings(file: &NodeConfigFile) -> Result<Self, String> {
        Ok(ServerSettings {
            monitoring_listen: file.monitoring_listen,
            public_bucket_metrics: file.public_bucket_metrics.unwrap_or_default(),
            node_listen: addresses::listen(file.listen.clone())?[0],
            drain_delay: file.drain_delay.unwrap_or_default(),
            drain_timeout: file.drain_timeout.unwrap_or(super::DRAIN_TIMEOUT),
            http: file.http,
            redis: file.redis,
            redis_databases: file.redis_databases.clone().unwrap_or_default(),
            gateway_certificate: file.gateway_certificate.clone(),
            gateway_key: file.gateway_key.clone(),
            gateway_hosts: file.gateway_hosts.clone().unwrap_or_default(),
            gateway_advertise: file.gateway_advertise.clone(),
            gateway_plaintext: file.gateway_plaintext.unwrap_or_default(),
        })
    }

    /// Returns the series that the monitoring port shows to a caller with this API token.
    pub fn bucket_series(&self, token: Option<&str>) -> BucketSeries {
        match token {
            _ if self.public_bucket_metrics => BucketSeries::All,
            Some(token) => BucketSeries::ReadableBy(TokenHash::of(token)),
            None => BucketSeries::None,
        }
    }

    /// Returns the address of a node's monitoring port, or `None` if it is off.
    pub fn monitoring(&self) -> Option<MonitoringAddress> {
        match self.monitoring_listen {
            None => Some(MonitoringAddress { address: self.node_listen, is_default: true }),
            Some(MonitoringListen::At(address)) => {
                Some(MonitoringAddress { address, is_default: false })
            }
            Some(MonitoringListen::Off) => None,
        }
    }
}
