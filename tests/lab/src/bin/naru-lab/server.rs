//! The server that a pod runs. It replies with the pod's name over HTTP and UDP.
//!
//! | request | response |
//! |---|---|
//! | `GET /` | the pod's name |
//! | `GET /ip` | the client's address and port as the pod sees them |
//! | `GET /slow?ms=N` | the pod's name, after N milliseconds |
//! | `GET /stream` | one line every 100 ms, until either side closes the connection |
//! | `POST /echo` | the request body |
//! | `GET` of any other path | the pod's name |
//! | a UDP datagram | the pod's name |
//! | a datagram over 1,000 bytes, or starting with `probe ` | the name, a newline, and the payload |
//!
//! After SIGTERM the server keeps serving for two seconds, so that a load balancer has time to send
//! new connections elsewhere. It then finishes its open requests and exits.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, DefaultBodyLimit, Query, Request, State};
use axum::http::HeaderValue;
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::{get, post};
use axum::serve::ListenerExt;
use futures_util::stream;
use naru_lab::PROBE_PREFIX;
use tokio::net::{TcpListener, UdpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::udp_wildcard;

/// Time for which the pod keeps accepting connections after SIGTERM.
const TERMINATION_GRACE: Duration = Duration::from_secs(2);
/// Time that open requests get to finish after the termination grace period.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The payload of a datagram longer than this many bytes is echoed in the reply.
const ECHO_THRESHOLD: usize = 1_000;

/// The command-line arguments of `naru-lab pod`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The pod's name, which the server sends in its responses
    #[arg(long)]
    name: String,
    /// The address and port to listen on, over TCP and UDP; repeatable
    #[arg(long, required = true)]
    listen: Vec<SocketAddr>,
    /// The value of the x-version response header
    #[arg(long, default_value = "")]
    version: String,
    /// Busy-loop for this many milliseconds before each HTTP response
    #[arg(long, value_name = "N", default_value_t = 0)]
    work_ms: u64,
    /// Log each HTTP request to standard output
    #[arg(long)]
    log: bool,
}

#[derive(Clone)]
struct ServerState {
    name: &'static str,
    version: HeaderValue,
    log_requests: bool,
    cpu_time_per_request: Duration,
    /// Becomes true when the termination grace period ends, which closes streaming responses.
    shutting_down: watch::Receiver<bool>,
}

/// Runs the pod's server until SIGTERM.
pub(crate) fn run(args: Args) -> anyhow::Result<()> {
    // One thread per pod is enough, and many pods share the host.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    // Leak the name, because every response needs it until the process exits.
    let name: &'static str = args.name.leak();
    let version = HeaderValue::from_str(&args.version).context("--version")?;
    let (close, closing) = watch::channel(false);
    let pod = ServerState {
        name,
        version,
        log_requests: args.log,
        cpu_time_per_request: Duration::from_millis(args.work_ms),
        shutting_down: closing,
    };
    runtime.block_on(serve_until_terminated(pod, &close, args.listen))
}

async fn serve_until_terminated(
    pod: ServerState,
    close: &watch::Sender<bool>,
    listen: Vec<SocketAddr>,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut servers = JoinSet::new();
    for address in listen {
        servers.spawn(start_listeners(pod.clone(), address).await?);
    }
    terminate.recv().await;
    sleep(TERMINATION_GRACE).await;
    close.send_replace(true);
    let all_stopped = async {
        while let Some(result) = servers.join_next().await {
            result?.context("serving")?;
        }
        Ok(())
    };
    // The timeout keeps a client that never disconnects from blocking the shutdown.
    timeout(DRAIN_TIMEOUT, all_stopped).await.unwrap_or(Ok(()))
}

/// Binds TCP and UDP sockets to `listen` and starts the UDP responder. Returns a future that runs
/// the HTTP server.
async fn start_listeners(
    pod: ServerState,
    listen: SocketAddr,
) -> anyhow::Result<impl Future<Output = std::io::Result<()>>> {
    if listen.ip().is_unspecified() {
        let udp =
            udp_wildcard::bind_with_pktinfo(listen).with_context(|| format!("udp {listen}"))?;
        std::thread::spawn(move || udp_wildcard::echo_forever(&udp));
    } else {
        let udp = UdpSocket::bind(listen);
        let udp = udp.await.with_context(|| format!("udp {listen}"))?;
        tokio::spawn(reply_to_datagrams(udp, pod.name));
    }
    let tcp = TcpListener::bind(listen)
        .await
        .with_context(|| format!("tcp {listen}"))?;
    // Disable Nagle's algorithm, so that each line of a stream is sent immediately.
    let tcp = tcp.tap_io(|connection| drop(connection.set_nodelay(true)));

    let mut stop = pod.shutting_down.clone();
    let routes = Router::new()
        .route("/", get(respond_with_pod_name))
        .route("/ip", get(respond_with_client_address))
        .route("/slow", get(respond_after_delay))
        .route("/stream", get(stream_numbered_lines))
        .route("/echo", post(echo_request_body))
        .fallback(get(respond_with_pod_name))
        .layer(DefaultBodyLimit::max(64 << 20))
        .layer(middleware::from_fn_with_state(pod.clone(), add_pod_headers))
        .with_state(pod)
        .into_make_service_with_connect_info::<SocketAddr>();
    let server = axum::serve(tcp, routes).with_graceful_shutdown(async move {
        // An error means that the sender was dropped, which also signals shutdown.
        let _ = stop.wait_for(|closing| *closing).await;
    });
    Ok(server.into_future())
}

async fn reply_to_datagrams(socket: UdpSocket, name: &'static str) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        // Errors are ICMP port-unreachable reports for earlier replies, and do not affect the next
        // datagram.
        if let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            let mut reply = name.as_bytes().to_vec();
            if length > ECHO_THRESHOLD || buffer[..length].starts_with(PROBE_PREFIX.as_bytes()) {
                reply.push(b'\n');
                reply.extend_from_slice(&buffer[..length]);
            }
            let _ = socket.send_to(&reply, from).await;
        }
    }
}

/// Adds the `x-pod` and `x-version` headers to every response. Also logs the request and burns CPU
/// time, if configured.
async fn add_pod_headers(
    State(pod): State<ServerState>,
    ConnectInfo(client): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    if pod.log_requests {
        println!("{} {} {}", client.ip(), request.method(), request.uri());
    }
    let start_time = Instant::now();
    while start_time.elapsed() < pod.cpu_time_per_request {
        std::hint::spin_loop();
    }
    let mut response = next.run(request).await;
    let headers = response.headers_mut();
    if let Ok(name) = HeaderValue::from_str(pod.name) {
        headers.insert("x-pod", name);
    }
    if !pod.version.is_empty() {
        headers.insert("x-version", pod.version);
    }
    response
}

async fn respond_with_pod_name(State(pod): State<ServerState>) -> String {
    format!("{}\n", pod.name)
}

async fn respond_with_client_address(ConnectInfo(client): ConnectInfo<SocketAddr>) -> String {
    format!("{client}\n")
}

#[derive(serde::Deserialize)]
struct DelayQuery {
    #[serde(rename = "ms")]
    delay_ms: u64,
}

async fn respond_after_delay(
    State(pod): State<ServerState>,
    Query(query): Query<DelayQuery>,
) -> String {
    sleep(Duration::from_millis(query.delay_ms)).await;
    format!("{}\n", pod.name)
}

async fn stream_numbered_lines(State(pod): State<ServerState>) -> Body {
    Body::from_stream(stream::unfold(
        (0u64, pod),
        |(number, mut pod)| async move {
            if number > 0 {
                let pause = Duration::from_millis(100);
                let closing = timeout(pause, pod.shutting_down.wait_for(|closing| *closing));
                if closing.await.is_ok() {
                    return None;
                }
            }
            let line = format!("{} {number}\n", pod.name);
            Some((Ok::<_, Infallible>(Bytes::from(line)), (number + 1, pod)))
        },
    ))
}

async fn echo_request_body(body: Bytes) -> Bytes {
    body
}
