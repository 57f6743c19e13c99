//! A minimal HTTP server that limits the number of clients and the duration of each connection.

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

/// Maximum number of clients served concurrently. Further clients wait.
const MAX_CLIENTS: usize = 32;
/// Maximum duration of a connection, including reading the request and sending the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying after `accept` has failed.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections forever and passes each request to `handler`. `server_name` is used in log
/// messages.
pub(crate) async fn serve_http<F>(
    listener: TcpListener,
    server_name: &'static str,
    handler: impl Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
) where
    F: Future<Output = Response<String>> + Send,
{
    let permits = Arc::new(Semaphore::new(MAX_CLIENTS));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let handler = handler.clone();
                tokio::spawn(async move {
                    // Ignore errors from clients that are slow or disconnect.
                    let _ = timeout(CLIENT_TIMEOUT, serve_connection(stream, handler)).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!("{server_name}: {error}");
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves HTTP/1 requests on one connection.
async fn serve_connection<F>(
    stream: TcpStream,
    handler: impl Fn(Request<Incoming>) -> F,
) -> hyper::Result<()>
where
    F: Future<Output = Response<String>>,
{
    let service = service_fn(|request| {
        let response = handler(request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(CLIENT_TIMEOUT);
    http.serve_connection(TokioIo::new(stream), service).await
}

/// Binds a TCP listener to `address`. The error message names `flag`, the command-line flag that
/// set the address.
///
/// # Errors
/// Fails if the address is not local or is in use.
pub(crate) async fn bind_listener(flag: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| {
        anyhow::anyhow!(
            "{flag} {address}: {error}; give an address of this host and a port that no other \
             program uses (`ss -ltnp` lists them)"
        )
    })
}

/// Builds a JSON response, with `nosniff` so that browsers do not interpret it as another content
/// type.
pub(crate) fn json_response(status: StatusCode, value: &Value) -> Response<String> {
    let mut response = text_response(status, &format!("{value}\n"));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Builds a 405 Method Not Allowed response that lists the `allowed` methods.
pub(crate) fn method_not_allowed(allowed: &'static str) -> Response<String> {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "use GET\n");
    let allowed = HeaderValue::from_static(allowed);
    response.headers_mut().insert(ALLOW, allowed);
    response
}

/// Builds a response with the given status and a plain-text body.
pub(crate) fn text_response(status: StatusCode, text: &str) -> Response<String> {
    let mut response = Response::new(text.to_owned());
    *response.status_mut() = status;
    response
}
