//! The metrics of the gateway process itself, including its Redis connections.

use std::sync::atomic::Ordering::Relaxed;

use crate::quota::{Pool, Quotas};

/// A metric's name, Prometheus type and help text, and the function that reads it.
type GatewayMetric = (&'static str, &'static str, &'static str, GatewayReader);

enum GatewayReader {
    Total(fn(&Quotas) -> u64),
    PerPool(fn(&Quotas, Pool) -> u64),
}

const METRICS: [GatewayMetric; 7] = [
    (
        "atoll_gateway_panics_total",
        "counter",
        "Internal errors of the gateway, each of which closed at most one connection.",
        GatewayReader::Total(|quotas| quotas.panics.load(Relaxed)),
    ),
    (
        "atoll_gateway_connections",
        "gauge",
        "Open HTTP and Redis connections of the gateway.",
        GatewayReader::Total(|quotas| quotas.connections.statistics().0 as u64),
    ),
    (
        "atoll_gateway_connections_limit",
        "gauge",
        "Maximum number of connections of the gateway.",
        GatewayReader::Total(|quotas| quotas.connections.limit as u64),
    ),
    (
        "atoll_gateway_evictions_total",
        "counter",
        "Connections that the gateway closed to make room for new ones.",
        GatewayReader::Total(|quotas| quotas.connections.statistics().1),
    ),
    (
        "atoll_gateway_pool_used",
        "gauge",
        "Amount of a shared resource that the gateway's clients hold.",
        GatewayReader::PerPool(|quotas, pool| quotas.statistics(pool).0 as u64),
    ),
    (
        "atoll_gateway_pool_capacity",
        "gauge",
        "Total amount of a shared resource of the gateway.",
        GatewayReader::PerPool(|_, pool| pool.capacity() as u64),
    ),
    (
        "atoll_gateway_pool_refusals_total",
        "counter",
        "Reservations that exceeded a client's share of a resource.",
        GatewayReader::PerPool(|quotas, pool| quotas.statistics(pool).1),
    ),
];

/// Returns the name, the Prometheus type and the help text of each metric.
pub(super) fn descriptions() -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    METRICS.into_iter().map(|(name, kind, help, _)| (name, kind, help))
}

/// Renders the metrics in the Prometheus text format.
pub(super) fn text() -> String {
    let (quotas, mut text) = (Quotas::of_process(), String::new());
    for (name, kind, help, reader) in METRICS {
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        match reader {
            GatewayReader::Total(read) => text += &format!("{name} {}\n", read(quotas)),
            GatewayReader::PerPool(read) => text.extend(Pool::ALL.map(|pool| {
                format!("{name}{{pool=\"{}\"}} {}\n", pool.as_str(), read(quotas, pool))
            })),
        }
    }
    text
}
