//! Announces this gateway to the cluster, and lists all gateways at `/v1/gateways`.
//!
//! The first few members of each datacenter keep the directory ([`atoll_wire::gateways`]). The
//! gateway remembers their latest replies, so it can list the others while they are unreachable.

use std::{collections::BTreeSet, net::SocketAddr, str::FromStr, sync::Arc, time::Duration};

use atoll_client::{Client, NodeId};
use atoll_output::object;
use atoll_ring::{Address, Member};
use atoll_transport::Https;
use atoll_wire::gateways::{GATEWAY_TTL, GATEWAY_URL_BYTES_MAX, GatewayEntry};
use axum::{http::Uri, response::Response};
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::http::{HttpGateway, keys::document, request::GatewayRequest};

/// The number of members in each datacenter that receive the announcements.
const DIRECTORY_NODES: usize = 3;

/// The interval between announcements, of which several may be lost.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(GATEWAY_TTL.as_secs() / 6);

/// The timeout of the query on behalf of a client, which waits for it before its first request.
const QUERY_TIMEOUT: Duration = Duration::from_millis(300);

/// The setting `gateway_advertise`: the URL that a gateway announces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AdvertisedUrl {
    /// The listen address or, if that is a wildcard, the host of the node that runs the gateway.
    #[default]
    Automatic,
    /// The gateway is not announced.
    Off,
    /// A base URL without a trailing slash.
    Given(String),
}

impl FromStr for AdvertisedUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_base_url = text.parse::<Uri>().is_ok_and(|url| {
            matches!(url.scheme_str(), Some("http" | "https"))
                && url.host().is_some_and(|host| !host.is_empty())
        });
        let is_plain = text.len() <= GATEWAY_URL_BYTES_MAX && !text.contains(['?', '#', '@']);
        match text {
            "off" => Ok(AdvertisedUrl::Off),
            _ if is_base_url && is_plain => {
                Ok(AdvertisedUrl::Given(text.trim_end_matches('/').into()))
            }
            _ => Err(format!(
                "cannot advertise the gateway as `{text}`: expected `off` or a URL of at most \
                 {GATEWAY_URL_BYTES_MAX} bytes, such as https://a.example:7480"
            )),
        }
    }
}

impl AdvertisedUrl {
    /// Returns the URL of a gateway that listens on `listen`, or `None` if other hosts have none.
    pub(crate) fn resolve(
        self,
        listen: SocketAddr,
        tls: Option<&Https>,
        client: &Client,
    ) -> Option<String> {
        let view = client.view();
        let address = match self {
            AdvertisedUrl::Off => return None,
            AdvertisedUrl::Given(url) => return Some(url),
            AdvertisedUrl::Automatic if listen.ip().is_unspecified() => {
                let node = view.member(client.host_node()?)?;
                Address::new(&node.address_for_clients().host(), listen.port()).ok()?
            }
            AdvertisedUrl::Automatic => listen.into(),
        };
        let is_loopback = |it: &Address| it.socket_addr().is_some_and(|it| it.ip().is_loopback());
        let is_one_host = view.members().iter().all(|member| is_loopback(&member.address));
        let is_usable = (is_one_host || !is_loopback(&address))
            && tls.is_none_or(|tls| tls.is_valid_for(&address.host()));
        is_usable.then(|| format!("http{}://{address}", if tls.is_some() { "s" } else { "" }))
    }
}

/// The gateways in the latest replies of the directory nodes.
#[derive(Default)]
pub(crate) struct KnownGateways(Mutex<BTreeSet<GatewayEntry>>);

/// Announces the gateway at `url`, if it has one, and follows the directory. It never returns.
pub(crate) async fn announce(gateway: Arc<HttpGateway>, url: Option<String>) {
    let client = &gateway.client;
    let mut has_warned = false;
    loop {
        let own = url.clone().map(|url| GatewayEntry { url, datacenter: client.datacenter() });
        let query = |node| client.gateways(node, own.clone(), ANNOUNCE_INTERVAL / 2);
        let replies = join_all(directory_nodes(client).into_iter().map(query)).await;
        if replies.iter().any(Result::is_ok) {
            let listed: BTreeSet<_> = replies.into_iter().flatten().flatten().collect();
            if own.is_some_and(|own| !listed.contains(&own)) && !has_warned {
                has_warned = true;
                tracing::warn!(
                    "clients cannot discover this gateway, because its user lacks the right \
                     `manage` on all buckets or the directory is full"
                );
            }
            *gateway.known_gateways.0.lock() = listed;
        }
        sleep(ANNOUNCE_INTERVAL).await;
    }
}

/// Handles `GET /v1/gateways`. It queries the nodes, so that it includes a gateway that has just
/// started.
pub(crate) async fn list(request: &GatewayRequest) -> Response {
    let client = &request.gateway.client;
    let options = &request.query.options;
    let nodes = options.via.map_or_else(|| directory_nodes(client), |via| vec![via]);
    let query = |node| client.gateways(node, None, options.timeout.unwrap_or(QUERY_TIMEOUT));
    let mut replies: FuturesUnordered<_> = nodes.into_iter().map(query).collect();
    let mut gateways = request.gateway.known_gateways.0.lock().clone();
    while let Some(reply) = replies.next().await {
        if let Ok(listed) = reply {
            gateways.extend(listed);
            break;
        }
    }
    document(&object! { schema: "atoll.gateways/v1", datacenter: client.datacenter(), gateways })
}

fn directory_nodes(client: &Client) -> Vec<NodeId> {
    let view = client.view();
    let first_of = |name| {
        let is_there = move |member: &&Member| member.datacenter == name;
        view.members().iter().filter(is_there).take(DIRECTORY_NODES).map(|member| member.id)
    };
    view.datacenters().iter().flat_map(|datacenter| first_of(datacenter.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_url_is_off_or_a_base_url() {
        let parse = |text: &str| text.parse::<AdvertisedUrl>().ok();
        assert_eq!(parse("off"), Some(AdvertisedUrl::Off));
        let given = AdvertisedUrl::Given("https://[::1]:7480/atoll".into());
        assert_eq!(parse("https://[::1]:7480/atoll/"), Some(given));
        let long = format!("http://{}", "a".repeat(GATEWAY_URL_BYTES_MAX));
        for invalid in ["", "a.example:7480", "redis://a", "http://u@a", "http://a?r=1", &long] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
