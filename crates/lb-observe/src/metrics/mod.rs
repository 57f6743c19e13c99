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
mod page;
mod process;
mod traffic;

use std::{future::Future, io, net::SocketAddr};

use hyper::{Method, Request, Response, StatusCode, body::Incoming};
use prometheus_client::{collector::Collector, metrics::histogram::Histogram};
use tokio::{net::TcpListener, task::spawn_blocking};

pub use self::{
    collectors::{AgentMetrics, ControllerMetrics},
    page::encode_metrics,
};
use crate::{
    http::{self, ResponseBody},
    status_page::StatusPage,
};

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
                Some(status_page) => status_page
                    .handle_request(&request, local_addr)
                    .await
                    .map(Into::into),
                None => handle_metrics_request(request, metrics).await,
            }
        }
    }));
}

async fn handle_metrics_request<P: Collector>(
    request: Request<Incoming>,
    metrics: impl Future<Output = Option<P>>,
) -> Response<ResponseBody> {
    let refuse =
        |status, reason: &str| http::text_response(status, &format!("{reason}\n")).map(Into::into);
    if request.uri().path() != "/metrics" {
        return refuse(
            StatusCode::NOT_FOUND,
            "not found; the metrics are at /metrics",
        );
    }
    if request.method() != Method::GET {
        return http::method_not_allowed("GET").map(Into::into);
    }
    let Some(metrics) = metrics.await else {
        return refuse(
            StatusCode::SERVICE_UNAVAILABLE,
            "the process is shutting down",
        );
    };
    let built = spawn_blocking(move || page::build_response(metrics, request.headers())).await;
    let built = built.map_err(io::Error::other).flatten();
    built.unwrap_or_else(|error| refuse(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()))
}

#[cfg(test)]
mod tests;
