//! The status page, which shows the data of `naru top` in a browser.
//!
//! The page is a single HTML document with inline CSS and JavaScript. `maud` escapes all text. The
//! script periodically fetches the page again and updates the parts that have changed.

mod nodes;
mod overview;
mod services;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::Incoming,
    header::{self, HeaderName, HeaderValue},
};
use lb_api::server::{self, PendingRequest};
use lb_model::escape_control_characters;
use maud::{DOCTYPE, Html, html};
use sha2::{Digest, Sha256};
use tokio::{
    sync::{Mutex, mpsc},
    time::{Instant, sleep, timeout},
};

use self::services::ServiceQuery;
use crate::{
    dashboard::{AgentSample, Dashboard, Timestamped},
    http,
};

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("script.js");
const ICON: &str = "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 \
                    16'%3E%3Cpath fill='%230b7285' d='M1 9h14l-3 5H4zM7 1h2v7H7z'/%3E%3C/svg%3E";

/// Time to wait for the agent's data before responding with 503.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// Minimum interval between samples. Requests within this interval get the cached dashboard.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the first two samples. It is shorter than usual because the first visitor waits
/// for it.
const FIRST_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum idle time between samples, as a multiple of the time that the last sample took. It
/// limits the load on the agent for any number of visitors.
const IDLE_TO_SAMPLING_TIME_RATIO: u32 = 9;
/// Time without a new sample after which the cached dashboard is freed.
const CACHE_EVICTION_DELAY: Duration = Duration::from_secs(30);

/// The HTTP handler for an agent's status page.
#[derive(Clone)]
pub struct StatusPage {
    agent_request_sender: mpsc::Sender<PendingRequest>,
    cache: Arc<Mutex<Option<CachedDashboard>>>,
}

/// The most recent dashboard, cached for all visitors.
struct CachedDashboard {
    dashboard: Arc<Dashboard>,
    created_at: Instant,
    /// The time until which the dashboard is served without taking a new sample.
    fresh_until: Instant,
}

impl StatusPage {
    /// Creates a status page that queries the agent through `requests`.
    pub fn new(requests: mpsc::Sender<PendingRequest>) -> Self {
        let cache = Arc::default();
        Self {
            agent_request_sender: requests,
            cache,
        }
    }

    /// Handles an HTTP request for the page. `local_addr` is the server's listening address, used
    /// to link to the pages of other nodes.
    pub(crate) async fn handle_request(
        &self,
        request: &Request<Incoming>,
        local_addr: Option<SocketAddr>,
    ) -> Response<String> {
        if ![Method::GET, Method::HEAD].contains(request.method()) {
            return http::method_not_allowed("GET, HEAD");
        }
        let unavailable =
            |reason: &str| http::text_response(StatusCode::SERVICE_UNAVAILABLE, reason);
        let mut response = match timeout(REPLY_TIMEOUT, self.current_dashboard()).await {
            Ok(Ok(dashboard)) => {
                let query = ServiceQuery::parse(request.uri().query().unwrap_or_default());
                Response::new(render_page(&dashboard, &query, local_addr).into_string())
            }
            Ok(Err(reason)) => unavailable(&format!("{reason}\n")),
            Err(_) => {
                unavailable("the agent does not answer; `naru status` on its node says more\n")
            }
        };
        let is_html = response.status() == StatusCode::OK;
        set_response_headers(response.headers_mut(), is_html);
        response
    }

    /// Returns the cached dashboard, or takes a new sample if the cache is stale.
    async fn current_dashboard(&self) -> Result<Arc<Dashboard>, String> {
        let mut cache = self.cache.lock().await;
        let previous = match &*cache {
            Some(cached) if Instant::now() < cached.fresh_until => {
                return Ok(Arc::clone(&cached.dashboard));
            }
            Some(cached) => Arc::clone(&cached.dashboard),
            None => {
                let first = Dashboard::new(self.fetch_sample().await?, None);
                sleep(FIRST_SAMPLE_INTERVAL).await;
                Arc::new(first)
            }
        };
        let start = Instant::now();
        let dashboard = Arc::new(Dashboard::new(self.fetch_sample().await?, Some(&previous)));
        let created_at = Instant::now();
        *cache = Some(CachedDashboard {
            dashboard: Arc::clone(&dashboard),
            created_at,
            fresh_until: created_at
                + MIN_SAMPLE_INTERVAL.max(IDLE_TO_SAMPLING_TIME_RATIO * (created_at - start)),
        });
        let cache = Arc::clone(&self.cache);
        tokio::spawn(async move {
            sleep(CACHE_EVICTION_DELAY).await;
            cache
                .lock()
                .await
                .take_if(|cached| cached.created_at == created_at);
        });
        Ok(dashboard)
    }

    async fn fetch_sample(&self) -> Result<AgentSample, String> {
        let [status, services, backends] = AgentSample::REQUESTS;
        let send = async |request| {
            Timestamped::now(server::dispatch_request(request, &self.agent_request_sender).await)
        };
        AgentSample::from_replies([
            send(status).await,
            send(services).await,
            send(backends).await,
        ])
    }
}

/// Sets the security and content headers. The Content Security Policy allows only the page's own
/// inline script and style.
fn set_response_headers(headers: &mut HeaderMap, is_html: bool) {
    let hash = |text: &str| BASE64_STANDARD.encode(Sha256::digest(text));
    let policy = format!(
        "default-src 'none'; script-src 'sha256-{}'; style-src 'sha256-{}'; img-src data:; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
        hash(SCRIPT),
        hash(STYLE)
    );
    let mut set = |name: HeaderName, value: &str| {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    };
    set(header::CONTENT_SECURITY_POLICY, &policy);
    set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set(header::REFERRER_POLICY, "no-referrer");
    set(header::CACHE_CONTROL, "no-store");
    // An idle keep-alive connection would occupy one of the server's few client slots and could
    // delay Prometheus.
    set(header::CONNECTION, "close");
    let same_origin = HeaderName::from_static("cross-origin-resource-policy");
    set(same_origin, "same-origin");
    let kind = if is_html { "html" } else { "plain" };
    set(header::CONTENT_TYPE, &format!("text/{kind}; charset=utf-8"));
}

fn render_page(
    dashboard: &Dashboard,
    query: &ServiceQuery,
    local_addr: Option<SocketAddr>,
) -> Html {
    let node = escape_control_characters(&dashboard.latest_sample.status.value.node_name);
    let alerts = overview::Alerts::new(dashboard);
    let content = html! {
        (alerts.render_section())
        (nodes::render_nodes_section(dashboard, local_addr))
        (overview::render_traffic(dashboard))
        (overview::render_bgp_sessions(dashboard))
        (services::render_services_section(dashboard, query))
        (overview::render_footer(dashboard))
    };
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (alerts.summary()) " – Naru on " (node) }
                link rel="icon" href=(ICON);
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                a.skip href="#services" { "Skip to the services" }
                (render_icon_definitions())
                header {
                    h1 { "Naru " span.soft { "on " } (node) }
                    button #pause type="button" hidden { "Pause" }
                }
                p #silence role="alert" hidden {}
                main { (Html::from_already_escaped(escape_control_characters(&content.into_string()).into_owned())) }
                script { (Html::from_already_escaped_const(SCRIPT)) }
            }
        }
    }
}

/// Renders the SVG definitions of the status icons. Each icon has a distinct shape, so it is
/// recognisable without colour.
fn render_icon_definitions() -> Html {
    html! {
        svg.symbols aria-hidden="true" {
            symbol #ready viewBox="0 0 12 12" { circle cx="6" cy="6" r="5" {} }
            symbol #waits viewBox="0 0 12 12" {
                circle cx="6" cy="6" r="4" fill="none" stroke="currentColor" stroke-width="2" {}
            }
            symbol #leaves viewBox="0 0 12 12" {
                circle cx="6" cy="6" r="4" fill="none" stroke="currentColor" stroke-width="2" {}
                path d="M6 1a5 5 0 0 1 0 10z" {}
            }
            symbol #fails viewBox="0 0 12 12" {
                path d="M2 2l8 8M10 2l-8 8" stroke="currentColor" stroke-width="3" {}
            }
            symbol #warns viewBox="0 0 12 12" {
                path d="M6 0l6 12H0z" {}
                path d="M6 4v4M6 9v1.5" stroke="Canvas" stroke-width="1.4" {}
            }
            symbol #well viewBox="0 0 12 12" {
                path d="M1 6l4 4 6-8" fill="none" stroke="currentColor" stroke-width="2.4" {}
            }
        }
    }
}

/// Renders one of the icons from [`render_icon_definitions`]. It is hidden from screen readers,
/// because the adjacent text gives the same information.
fn render_icon(name: &str) -> Html {
    html! { svg class={ "sign " (name) } aria-hidden="true" { use href={ "#" (name) } {} } }
}

#[cfg(test)]
mod tests;
