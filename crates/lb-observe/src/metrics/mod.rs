//! The Prometheus metrics endpoint.
//!
//! Only the reconcile duration is recorded specifically for metrics. Each scrape sends the same
//! requests to the agent as `naru status` and related commands, adds the CPU and memory usage of
//! the process, and encodes the result in the OpenMetrics text format.

mod bgp;
mod collectors;
mod family;
mod flow_table;
mod group;
mod process;

use std::{future::Future, net::SocketAddr};

use hyper::{Method, Request, Response, StatusCode, body::Incoming, header::CONTENT_TYPE};
use prometheus_client::{
    collector::Collector, encoding::text, metrics::histogram::Histogram, registry::Registry,
};
use tokio::net::TcpListener;

pub use self::collectors::{AgentMetrics, ControllerMetrics};
use crate::{http, status_page::StatusPage};

const OPEN_METRICS_CONTENT_TYPE: &str =
    "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Bucket boundaries of [`new_reconcile_duration_histogram`], in seconds.
const RECONCILE_BUCKETS: [f64; 13] = [
    0.002, 0.005, 0.0075, 0.01, 0.015, 0.02, 0.03, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0,
];

/// Creates the histogram of reconcile durations. Its clones share the same counters.
pub fn new_reconcile_duration_histogram() -> Histogram {
    Histogram::new(RECONCILE_BUCKETS)
}

/// Binds the TCP listener for [`spawn_server`].
///
/// # Errors
/// Fails if the address is not local or is in use.
pub async fn bind_listener(address: SocketAddr) -> anyhow::Result<TcpListener> {
    http::bind_listener("--metrics", address).await
}

/// Spawns the HTTP server. It serves `/metrics` by calling `collect` for each scrape, and serves
/// the status page at `/` if one is given.
pub fn spawn_server<P, F>(
    listener: TcpListener,
    status_page: Option<StatusPage>,
    collect: impl Fn() -> F + Clone + Send + Sync + 'static,
) where
    P: Collector,
    F: Future<Output = Option<P>> + Send + 'static,
{
    let local_addr = listener.local_addr().ok();
    if let Some(address) = local_addr {
        tracing::info!("metrics at http://{address}/metrics");
        if status_page.is_some() {
            tracing::info!("status page at http://{address}/");
        }
    }
    tokio::spawn(http::serve_http(listener, "metrics", move |request| {
        let (metrics, status_page) = (collect(), status_page.clone());
        async move {
            match status_page.filter(|_| request.uri().path() == "/") {
                Some(status_page) => status_page.handle_request(&request, local_addr).await,
                None => handle_metrics_request(&request, metrics).await,
            }
        }
    }));
}

async fn handle_metrics_request<P: Collector>(
    request: &Request<Incoming>,
    metrics: impl Future<Output = Option<P>>,
) -> Response<String> {
    if request.uri().path() != "/metrics" {
        return http::text_response(
            StatusCode::NOT_FOUND,
            "not found; the metrics are at /metrics\n",
        );
    }
    if request.method() != Method::GET {
        return http::method_not_allowed("GET");
    }
    let Some(metrics) = metrics.await else {
        return http::text_response(
            StatusCode::SERVICE_UNAVAILABLE,
            "the process is shutting down\n",
        );
    };
    match encode_metrics(metrics) {
        Ok(text) => {
            let mut response = Response::new(text);
            let content_type = hyper::header::HeaderValue::from_static(OPEN_METRICS_CONTENT_TYPE);
            response.headers_mut().insert(CONTENT_TYPE, content_type);
            response
        }
        Err(error) => http::text_response(StatusCode::INTERNAL_SERVER_ERROR, &format!("{error}\n")),
    }
}

/// Encodes the collector's metrics and the process metrics in the OpenMetrics text format.
///
/// # Errors
/// Fails if a metric cannot be formatted as text.
pub fn encode_metrics(collector: impl Collector) -> Result<String, std::fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collector));
    registry.register_collector(Box::new(process::ProcessCollector));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

#[cfg(test)]
mod tests;
