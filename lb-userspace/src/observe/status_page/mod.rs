//! The status page: what `naru top` shows, for a browser.
//!
//! It is one file, with its style and its script inside. All text goes through `maud`, which
//! escapes it. The script asks for the same page again and takes over what has changed.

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
use maud::{DOCTYPE, Markup, PreEscaped, html};
use sha2::{Digest, Sha256};
use tokio::{
    sync::{Mutex, mpsc},
    time::{Instant, sleep, timeout},
};

use self::services::Choice;
use crate::{
    control::server::{self, Call},
    observe::{
        dashboard::{Picture, Sample, Timed},
        http,
    },
};

const STYLE: &str = include_str!("style.css");
const SCRIPT: &str = include_str!("script.js");
const ICON: &str = "data:image/svg+xml,%3Csvg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 16 \
                    16'%3E%3Cpath fill='%230b7285' d='M1 9h14l-3 5H4zM7 1h2v7H7z'/%3E%3C/svg%3E";

/// How long the agent may take to answer.
const PATIENCE: Duration = Duration::from_secs(8);
/// The shortest time that rates are taken over. Whoever asks sooner gets the same picture.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same for the first who looks, and waits for it.
const FIRST: Duration = Duration::from_millis(500);
/// How much longer than its answers took the agent is left alone, however many look.
const REST: u32 = 9;
/// After so long without anybody who looks, the picture is dropped.
const KEPT: Duration = Duration::from_secs(30);

/// The page of an agent.
#[derive(Clone)]
pub struct StatusPage {
    calls: mpsc::Sender<Call>,
    last: Arc<Mutex<Option<Seen>>>,
}

/// The newest picture.
struct Seen {
    picture: Arc<Picture>,
    at: Instant,
    /// Until when it is new enough.
    until: Instant,
}

impl StatusPage {
    /// Of the agent that takes these calls.
    pub fn new(calls: mpsc::Sender<Call>) -> Self {
        let last = Arc::default();
        Self { calls, last }
    }

    /// Answers a request for the page that came in at `here`.
    pub(crate) async fn answer(
        &self,
        request: &Request<Incoming>,
        here: Option<SocketAddr>,
    ) -> Response<String> {
        if ![Method::GET, Method::HEAD].contains(request.method()) {
            return http::not_allowed("GET, HEAD");
        }
        let unavailable = |why: &str| http::plain(StatusCode::SERVICE_UNAVAILABLE, why);
        let mut answer = match timeout(PATIENCE, self.picture()).await {
            Ok(Ok(picture)) => {
                let choice = Choice::read(request.uri().query().unwrap_or_default());
                Response::new(page(&picture, &choice, here).into_string())
            }
            Ok(Err(why)) => unavailable(&format!("{why}\n")),
            Err(_) => {
                unavailable("the agent does not answer; `naru status` on its node says more\n")
            }
        };
        let is_page = answer.status() == StatusCode::OK;
        protect(answer.headers_mut(), is_page);
        answer
    }

    /// The newest picture, or a new one where that is old.
    async fn picture(&self) -> Result<Arc<Picture>, String> {
        let mut last = self.last.lock().await;
        let before = match &*last {
            Some(seen) if Instant::now() < seen.until => return Ok(Arc::clone(&seen.picture)),
            Some(seen) => Arc::clone(&seen.picture),
            None => {
                let first = Picture::new(self.sample().await?, None);
                sleep(FIRST).await;
                Arc::new(first)
            }
        };
        let begun = Instant::now();
        let picture = Arc::new(Picture::new(self.sample().await?, Some(&before)));
        let at = Instant::now();
        *last = Some(Seen {
            picture: Arc::clone(&picture),
            at,
            until: at + INTERVAL.max(REST * (at - begun)),
        });
        let last = Arc::clone(&self.last);
        tokio::spawn(async move {
            sleep(KEPT).await;
            last.lock().await.take_if(|seen| seen.at == at);
        });
        Ok(picture)
    }

    async fn sample(&self) -> Result<Sample, String> {
        let [status, services, backends] = Sample::REQUESTS;
        let ask = async |request| Timed::now(server::ask(request, &self.calls).await);
        Sample::read([ask(status).await, ask(services).await, ask(backends).await])
    }
}

/// Tells the browser to run nothing, and to load nothing, but what is in the page.
fn protect(headers: &mut HeaderMap, is_page: bool) {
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
    // A browser would keep its place for seconds, and Prometheus would wait for one.
    set(header::CONNECTION, "close");
    let same_origin = HeaderName::from_static("cross-origin-resource-policy");
    set(same_origin, "same-origin");
    let kind = if is_page { "html" } else { "plain" };
    set(header::CONTENT_TYPE, &format!("text/{kind}; charset=utf-8"));
}

fn page(of: &Picture, choice: &Choice, here: Option<SocketAddr>) -> Markup {
    let node = &of.sample.status.is.node;
    let alerts = overview::Alerts::new(of);
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (alerts.summary()) " – Naru on " (node) }
                link rel="icon" href=(ICON);
                style { (PreEscaped(STYLE)) }
            }
            body {
                a.skip href="#services" { "Skip to the services" }
                (symbols())
                header {
                    h1 { "Naru " span.soft { "on " } (node) }
                    button #pause type="button" hidden { "Pause" }
                }
                p #silence role="alert" hidden {}
                main {
                    (alerts.section())
                    (nodes::section(of, here))
                    (overview::traffic(of))
                    (overview::routers(of))
                    (services::section(of, choice))
                    (overview::about(of))
                }
                script { (PreEscaped(SCRIPT)) }
            }
        }
    }
}

/// The signs of the page. Each has a shape of its own, so none needs its colour.
fn symbols() -> Markup {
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

/// One of the [`symbols`], for the eye alone: words beside it say the same.
fn sign(name: &str) -> Markup {
    html! { svg class={ "sign " (name) } aria-hidden="true" { use href={ "#" (name) } {} } }
}

#[cfg(test)]
mod tests;
