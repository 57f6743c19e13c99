//! A minimal HTTP server that limits the number of clients and the duration of each connection.

mod body;
mod connections;

use std::{
    convert::Infallible,
    future::Future,
    net::SocketAddr,
    sync::{Arc, LazyLock},
    time::Duration,
};

use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{ALLOW, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use lb_linux::descriptors;
use serde_json::Value;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};

pub use self::body::ResponseBody;
use self::connections::{Connection, ConnectionTable};

/// Maximum number of open connections, on all ports together.
const MAX_CONNECTIONS: usize = 1024;
/// Maximum number of responses that one server computes at a time. Further requests wait.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// Maximum size of a request's line and headers.
const MAX_REQUEST_BYTES: usize = 64 << 10;
/// Maximum duration of a connection, including reading the request and sending the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying after `accept` has failed.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The connections of all servers. They share one table because they share the process's file
/// descriptors.
static CONNECTIONS: LazyLock<Arc<ConnectionTable>> = LazyLock::new(|| {
    let capacity = MAX_CONNECTIONS.min(descriptors::max_descriptors_per_subsystem());
    Arc::new(ConnectionTable::new(capacity))
});

/// Accepts connections forever and passes each request to `handler`. `server_name` is used in log
/// messages.
pub async fn serve_http<F, B>(
    listener: TcpListener,
    server_name: &'static str,
    handler: impl Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
) where
    F: Future<Output = Response<B>> + Send,
    B: Into<ResponseBody>,
{
    let request_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS));
    let mut is_failing = false;
    loop {
        let (stream, client) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                if !std::mem::replace(&mut is_failing, true) {
                    tracing::warn!("{server_name}: a connection cannot be accepted: {error}");
                }
                // The usual cause is a lack of file descriptors or memory.
                CONNECTIONS.evict_one_connection();
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        is_failing = false;
        let connection = CONNECTIONS.admit(client.ip()).await;
        let (handler, request_permits) = (handler.clone(), Arc::clone(&request_permits));
        tokio::spawn(async move {
            let served = serve_connection(stream, &connection, &request_permits, &handler);
            tokio::select! {
                // Ignore errors from clients that are slow or disconnect.
                _ = timeout(CLIENT_TIMEOUT, served) => {}
                () = connection.wait_for_eviction() => {}
            }
        });
    }
}

/// Serves HTTP/1 requests on one connection.
async fn serve_connection<F, B>(
    stream: TcpStream,
    connection: &Connection,
    request_permits: &Semaphore,
    handler: &impl Fn(Request<Incoming>) -> F,
) -> hyper::Result<()>
where
    F: Future<Output = Response<B>>,
    B: Into<ResponseBody>,
{
    let service = service_fn(|request| async move {
        connection.record_request();
        let _permit = request_permits.acquire().await;
        let response = handler(request).await.map(B::into);
        connection.record_response(response.body().count_held_bytes());
        Ok::<_, Infallible>(response)
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(CLIENT_TIMEOUT)
        .max_buf_size(MAX_REQUEST_BYTES);
    http.serve_connection(TokioIo::new(stream), service).await
}

/// Binds a TCP listener to `address`. The error message names `flag`, the command-line flag that
/// set the address.
///
/// # Errors
/// Fails if the address is not local or is in use.
pub async fn bind_listener(flag: &str, address: SocketAddr) -> anyhow::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| {
        anyhow::anyhow!(
            "{flag} {address}: {error}; give an address of this host and a port that no other \
             program uses (`ss -ltnp` lists them)"
        )
    })
}

/// Builds a JSON response, with `nosniff` so that browsers do not interpret it as another content
/// type.
pub fn json_response(status: StatusCode, value: &Value) -> Response<String> {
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
pub fn text_response(status: StatusCode, text: &str) -> Response<String> {
    let mut response = Response::new(text.to_owned());
    *response.status_mut() = status;
    response
}
