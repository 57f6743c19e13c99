//! Metrics for Prometheus, over HTTP.
//!
//! Nothing is counted for them but how long changes take: each scrape asks what `naru status` and
//! its like ask, and writes it down in OpenMetrics' format, with what the process takes of the
//! machine.

mod bgp;
mod collectors;
mod family;
mod process;

use std::{future::Future, net::SocketAddr};

use hyper::{Method, Request, Response, StatusCode, body::Incoming, header::CONTENT_TYPE};
use prometheus_client::{
    collector::Collector, encoding::text, metrics::histogram::Histogram, registry::Registry,
};
use tokio::net::TcpListener;

pub use self::collectors::{AgentPage, ControllerPage};
use crate::observe::{http, status_page::StatusPage};

const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Bounds of what is counted of [`durations`], in seconds.
const DURATIONS: [f64; 13] = [
    0.002, 0.005, 0.0075, 0.01, 0.015, 0.02, 0.03, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0,
];

/// Where it is counted how long changes take; copies share it.
pub fn durations() -> Histogram {
    Histogram::new(DURATIONS)
}

/// Opens the socket of [`serve`].
///
/// # Errors
/// Where the address is none of this host's, or is taken.
pub async fn listen(address: SocketAddr) -> anyhow::Result<TcpListener> {
    http::listen("--metrics", address).await
}

/// Serves `/metrics` there, of what `page` says at each scrape, and the status page at `/`, if there
/// is one.
pub fn serve<P, F>(
    listener: TcpListener,
    status: Option<StatusPage>,
    page: impl Fn() -> F + Clone + Send + Sync + 'static,
) where
    P: Collector,
    F: Future<Output = Option<P>> + Send + 'static,
{
    let here = listener.local_addr().ok();
    if let Some(address) = here {
        tracing::info!("metrics at http://{address}/metrics");
        if status.is_some() {
            tracing::info!("status page at http://{address}/");
        }
    }
    tokio::spawn(http::serve(listener, "metrics", move |request| {
        let (page, status) = (page(), status.clone());
        async move {
            match status.filter(|_| request.uri().path() == "/") {
                Some(status) => status.answer(&request, here).await,
                None => answer(&request, page).await,
            }
        }
    }));
}

async fn answer<P: Collector>(
    request: &Request<Incoming>,
    page: impl Future<Output = Option<P>>,
) -> Response<String> {
    if request.uri().path() != "/metrics" {
        return http::plain(StatusCode::NOT_FOUND, "it is at /metrics\n");
    }
    if request.method() != Method::GET {
        return http::not_allowed("GET");
    }
    let Some(page) = page.await else {
        return http::plain(StatusCode::SERVICE_UNAVAILABLE, "it is stopping\n");
    };
    match write(page) {
        Ok(text) => {
            let mut answer = Response::new(text);
            let kind = hyper::header::HeaderValue::from_static(OPEN_METRICS);
            answer.headers_mut().insert(CONTENT_TYPE, kind);
            answer
        }
        Err(error) => http::plain(StatusCode::INTERNAL_SERVER_ERROR, &format!("{error}\n")),
    }
}

/// What a page says, in OpenMetrics' format.
///
/// # Errors
/// Where a metric cannot be written as text.
pub fn write(page: impl Collector) -> Result<String, std::fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(page));
    registry.register_collector(Box::new(process::Process));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

#[cfg(test)]
mod tests;
