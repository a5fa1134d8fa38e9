//! The directory of HTTP gateways, from which client libraries learn where to fail over.
//!
//! The directory is soft state. Each gateway repeats its announcement to a few nodes, which keep it
//! in memory for [`GATEWAY_TTL`] and return all announcements that they have.

use std::time::Duration;

use atoll_ring::Datacenter;
use serde::{Deserialize, Serialize};

/// The time for which a node lists a gateway after its latest announcement.
pub const GATEWAY_TTL: Duration = Duration::from_secs(30);

/// The maximum number of gateways that a node lists.
pub const GATEWAYS_MAX: usize = 128;

/// The maximum length of a gateway's URL in bytes.
pub const GATEWAY_URL_BYTES_MAX: usize = 200;

/// An HTTP gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GatewayEntry {
    /// The base URL, without a trailing slash.
    pub url: String,
    /// The datacenter that coordinates the gateway's requests.
    pub datacenter: Datacenter,
}

/// Requests the gateways that a node knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewaysQuery {
    /// The sender's own gateway. The node ignores it if the sender may not announce one.
    pub announce: Option<GatewayEntry>,
}

/// The reply to a [`GatewaysQuery`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewaysReply {
    /// The gateways, ordered by URL.
    #[serde(deserialize_with = "atoll_ring::bounded_list::<_, _, GATEWAYS_MAX>")]
    pub gateways: Vec<GatewayEntry>,
}
