//! A small HTTP server: what clients may take of memory and of time is bounded.

use std::{convert::Infallible, future::Future, net::SocketAddr, sync::Arc, time::Duration};

use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{ALLOW, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::Value;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};

/// Clients served at a time; further ones wait.
const MAX_CLIENTS: usize = 32;
/// How long a client may take to ask, and to take its answer.
const PATIENCE: Duration = Duration::from_secs(10);
/// After an accept that failed.
const PAUSE: Duration = Duration::from_millis(100);

/// Answers whoever comes, without end. `what` is for messages.
pub(crate) async fn serve<F>(
    listener: TcpListener,
    what: &'static str,
    answer: impl Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
) where
    F: Future<Output = Response<String>> + Send,
{
    let places = Arc::new(Semaphore::new(MAX_CLIENTS));
    while let Ok(place) = Arc::clone(&places).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let answer = answer.clone();
                tokio::spawn(async move {
                    // A client that is slow or goes away is no concern of ours.
                    let _ = timeout(PATIENCE, one(stream, answer)).await;
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!("{what}: {error}");
                sleep(PAUSE).await;
            }
        }
    }
}

/// Serves one connection.
async fn one<F>(stream: TcpStream, answer: impl Fn(Request<Incoming>) -> F) -> hyper::Result<()>
where
    F: Future<Output = Response<String>>,
{
    let answer = service_fn(|request| {
        let answer = answer(request);
        async move { Ok::<_, Infallible>(answer.await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(PATIENCE);
    http.serve_connection(TokioIo::new(stream), answer).await
}

/// Opens the socket that a flag names.
///
/// # Errors
/// Where the address is none of this host's, or is taken.
pub(crate) async fn listen(flag: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| {
        anyhow::anyhow!(
            "{flag} {address}: {error}; give an address of this host and a port that no other \
             program uses (`ss -ltnp` lists them)"
        )
    })
}

/// An answer for programs, which no browser takes for anything else.
pub(crate) fn json(status: StatusCode, value: &Value) -> Response<String> {
    let mut answer = plain(status, &format!("{value}\n"));
    let headers = answer.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}

/// The answer to a method that is none of these.
pub(crate) fn not_allowed(allowed: &'static str) -> Response<String> {
    let mut answer = plain(StatusCode::METHOD_NOT_ALLOWED, "GET it\n");
    let allowed = HeaderValue::from_static(allowed);
    answer.headers_mut().insert(ALLOW, allowed);
    answer
}

/// An answer of some text.
pub(crate) fn plain(status: StatusCode, text: &str) -> Response<String> {
    let mut answer = Response::new(text.to_owned());
    *answer.status_mut() = status;
    answer
}
