//! The Prometheus metrics of the gateways of this process. Reading them sends no request.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use atoll_metrics::{Histogram, Metric, MetricDescription, Samples, counter, gauge, histogram};
use atoll_transport::{CertificateState, Https};
use atoll_wire::Right;
use axum::http::{Method, StatusCode};

use crate::quota::{Pool, Quotas};

/// The values of the label `method`.
const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "POST", "DELETE", "other"];

/// The values of the labels `kind` and `outcome` of Redis commands.
const COMMAND_KINDS: [&str; 3] = ["read", "write", "other"];
const COMMAND_OUTCOMES: [&str; 2] = ["ok", "error"];

/// One more than the highest status code that the gateway sends.
const STATUS_CODES: usize = 600;

/// The status codes that are exported before their first use, so that a rate of errors exists from
/// the start.
const COMMON_STATUS_CODES: [usize; 2] = [200, 503];

/// The counters of the gateways, and the state that their gauges read.
pub(crate) struct GatewayMetrics {
    http_counts: [[AtomicU64; STATUS_CODES]; METHODS.len()],
    http_latencies: [Histogram; METHODS.len()],
    redis_counts: [[AtomicU64; COMMAND_OUTCOMES.len()]; COMMAND_KINDS.len()],
    redis_latencies: [Histogram; COMMAND_KINDS.len()],
    pub(crate) is_cluster_reachable: AtomicBool,
    pub(crate) server_certificate: OnceLock<Https>,
    /// Not set in an embedded gateway, whose certificate is the node's.
    pub(crate) client_certificate: OnceLock<Arc<CertificateState>>,
}

/// The metrics of this process.
pub(crate) static GATEWAY_METRICS: GatewayMetrics = GatewayMetrics {
    http_counts: [const { [const { AtomicU64::new(0) }; STATUS_CODES] }; METHODS.len()],
    http_latencies: [const { Histogram::new() }; METHODS.len()],
    redis_counts: [const { [const { AtomicU64::new(0) }; COMMAND_OUTCOMES.len()] };
        COMMAND_KINDS.len()],
    redis_latencies: [const { Histogram::new() }; COMMAND_KINDS.len()],
    is_cluster_reachable: AtomicBool::new(false),
    server_certificate: OnceLock::new(),
    client_certificate: OnceLock::new(),
};

impl GatewayMetrics {
    /// Counts an HTTP request whose response head is ready.
    pub(crate) fn record_request(&self, method: &Method, status: StatusCode, latency: Duration) {
        let index =
            METHODS.iter().position(|name| *name == method.as_str()).unwrap_or(METHODS.len() - 1);
        if let Some(count) = self.http_counts[index].get(usize::from(status.as_u16())) {
            count.fetch_add(1, Relaxed);
        }
        self.http_latencies[index].record(latency);
    }

    /// Counts a Redis command that requires `right`.
    pub(crate) fn record_command(&self, right: Option<Right>, is_error: bool, latency: Duration) {
        let kind = match right {
            Some(Right::Read) => 0,
            Some(_) => 1,
            None => 2,
        };
        self.redis_counts[kind][usize::from(is_error)].fetch_add(1, Relaxed);
        self.redis_latencies[kind].record(latency);
    }
}

const METRICS: &[Metric<GatewayMetrics>] = &[
    counter(
        "atoll_gateway_http_requests_total",
        "HTTP requests other than probes, by `method` and status `code`.",
        |source, out| {
            for (method, counts) in METHODS.into_iter().zip(&source.http_counts) {
                for (code, count) in counts.iter().map(|count| count.load(Relaxed)).enumerate() {
                    if count > 0 || COMMON_STATUS_CODES.contains(&code) {
                        out.add(&[("method", method), ("code", &code.to_string())], count);
                    }
                }
            }
        },
    ),
    histogram(
        "atoll_gateway_http_request_duration_seconds",
        "Time from the head of an HTTP request to the head of its response, by `method`.",
        |source, out| {
            for (method, latencies) in METHODS.into_iter().zip(&source.http_latencies) {
                out.histogram(&[("method", method)], latencies);
            }
        },
    ),
    counter(
        "atoll_gateway_redis_commands_total",
        "Redis commands, by `kind` (read, write, other) and `outcome` (ok, error).",
        |source, out| {
            for (kind, counts) in COMMAND_KINDS.into_iter().zip(&source.redis_counts) {
                for (outcome, count) in COMMAND_OUTCOMES.into_iter().zip(counts) {
                    out.add(&[("kind", kind), ("outcome", outcome)], count.load(Relaxed));
                }
            }
        },
    ),
    histogram(
        "atoll_gateway_redis_command_duration_seconds",
        "Time from the start of a Redis command, or of its pipelined batch, to its reply, by \
         `kind`.",
        |source, out| {
            for (kind, latencies) in COMMAND_KINDS.into_iter().zip(&source.redis_latencies) {
                out.histogram(&[("kind", kind)], latencies);
            }
        },
    ),
    gauge("atoll_gateway_connections", "Open HTTP and Redis connections.", |_, out| {
        out.set(Quotas::of_process().connections.statistics().0);
    }),
    gauge("atoll_gateway_connections_limit", "Maximum number of connections.", |_, out| {
        out.set(Quotas::of_process().connections.limit);
    }),
    counter(
        "atoll_gateway_evictions_total",
        "Connections that were closed to make room for new ones.",
        |_, out| out.set(Quotas::of_process().connections.statistics().1),
    ),
    counter(
        "atoll_gateway_panics_total",
        "Internal errors, each of which closed at most one connection.",
        |_, out| out.set(Quotas::of_process().panics.load(Relaxed)),
    ),
    gauge(
        "atoll_gateway_pool_used",
        "Amount of a shared resource that clients hold, by `pool`.",
        |_, out| per_pool(out, |pool| Quotas::of_process().statistics(pool).0 as u64),
    ),
    gauge(
        "atoll_gateway_pool_capacity",
        "Total amount of a shared resource, by `pool`.",
        |_, out| per_pool(out, |pool| pool.capacity() as u64),
    ),
    counter(
        "atoll_gateway_pool_refusals_total",
        "Reservations that exceeded a client's share of a resource, by `pool`.",
        |_, out| per_pool(out, |pool| Quotas::of_process().statistics(pool).1),
    ),
    gauge(
        "atoll_gateway_cluster_reachable",
        "Whether a node answered the gateway's last periodic request.",
        |source, out| out.flag(source.is_cluster_reachable.load(Relaxed)),
    ),
    gauge(
        "atoll_gateway_certificate_expiry_timestamp_seconds",
        "Expiry as a Unix timestamp, by `certificate`: server (presented to HTTP and Redis \
         clients), and for `atoll serve` also client and ca (from its profile).",
        |source, out| {
            if let Some(https) = source.server_certificate.get() {
                let expires = https.expires().duration_since(SystemTime::UNIX_EPOCH);
                out.add(&[("certificate", "server")], expires.unwrap_or_default().as_secs());
            }
            if let Some(state) = source.client_certificate.get() {
                out.add(&[("certificate", "client")], state.expires_ms() / 1000);
                out.add(&[("certificate", "ca")], state.ca_expires_ms() / 1000);
            }
        },
    ),
];

fn per_pool(out: &mut Samples, read: impl Fn(Pool) -> u64) {
    for pool in Pool::ALL {
        out.add(&[("pool", &pool.to_string())], read(pool));
    }
}

/// Returns the descriptions of the gateways' metrics.
pub fn descriptions() -> Vec<MetricDescription> {
    atoll_metrics::describe(METRICS)
}

/// Returns the gateways' metrics in the Prometheus text format.
pub fn text() -> String {
    atoll_metrics::render(METRICS, &GATEWAY_METRICS)
}
