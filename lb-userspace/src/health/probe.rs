//! Runs a single TCP or HTTP health check against one endpoint.

use std::{io, net::SocketAddr, time::Duration};

use hyper::{Request, StatusCode, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use lb_model::{HealthCheck, HealthProbe};
use nix::errno::Errno;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout_at},
};

const USER_AGENT: &str = concat!("naru/", env!("CARGO_PKG_VERSION"));

/// Longest delay of the timer after which a timeout still counts. A longer delay shows that the
/// agent did not run, so the backend may not have had its full time to answer.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(250);

/// The errors of `socket` and `connect` that this host causes, whatever the state of the backend.
/// Routing errors are not among them, because they also keep clients from reaching the backend.
const HOST_ERRORS: [Errno; 9] = [
    // No file descriptor, memory or epoll watch is left.
    Errno::EMFILE,
    Errno::ENFILE,
    Errno::ENOMEM,
    Errno::ENOBUFS,
    Errno::ENOSPC,
    // No source address or ephemeral port is available.
    Errno::EADDRNOTAVAIL,
    Errno::EADDRINUSE,
    // The host does not let the agent open such a connection.
    Errno::EAFNOSUPPORT,
    Errno::EPERM,
];

/// The reason why a health check did not pass.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The backend failed the check.
    #[error("{0}")]
    Backend(String),
    /// This host could not run the check, so the backend's state is unknown.
    #[error("{0}")]
    Host(String),
}

/// Checks an endpoint once.
pub(super) async fn probe_endpoint(
    check: &HealthCheck,
    endpoint: SocketAddr,
) -> Result<(), CheckError> {
    let mut target = endpoint;
    if let Some(port) = check.port {
        target.set_port(port);
    }
    let attempt = async {
        let stream = TcpStream::connect(target)
            .await
            .map_err(|error| classify_connect_error(&error, target))?;
        match &check.probe {
            HealthProbe::Tcp => Ok(()),
            HealthProbe::Http { path } => check_http(stream, target, path)
                .await
                .map_err(CheckError::Backend),
        }
    };
    let deadline = Instant::now() + check.timeout;
    match timeout_at(deadline, attempt).await {
        Ok(result) => result,
        Err(_) if deadline.elapsed() > MAX_TIMER_DELAY => Err(CheckError::Host(format!(
            "the agent was stopped or had no CPU time while it waited for {target}"
        ))),
        Err(_) => Err(CheckError::Backend(format!(
            "no answer from {target} within {}",
            format_duration(check.timeout)
        ))),
    }
}

fn classify_connect_error(error: &io::Error, target: SocketAddr) -> CheckError {
    let message = format!("connecting to {target}: {error}");
    match error.raw_os_error().map(Errno::from_raw) {
        Some(errno) if HOST_ERRORS.contains(&errno) => CheckError::Host(message),
        _ => CheckError::Backend(message),
    }
}

/// Sends an HTTP GET request and checks only the response status. 2xx and 3xx pass.
async fn check_http(stream: TcpStream, target: SocketAddr, path: &str) -> Result<(), String> {
    let http_error = |error: hyper::Error| format!("HTTP with {target}: {error}");
    let request = Request::get(path)
        .header(header::HOST, target.to_string())
        .header(header::USER_AGENT, USER_AGENT)
        .header(header::CONNECTION, "close")
        .body(String::new())
        .map_err(|error| format!("HTTP with {target}: {error}"))?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
        .await
        .map_err(http_error)?;
    let mut pending_response = std::pin::pin!(sender.send_request(request));
    // The connection future must be polled to drive the request. It is dropped when this function
    // returns.
    let response = tokio::select! {
        response = &mut pending_response => response,
        _ = connection => pending_response.await,
    };
    match response.map_err(http_error)?.status() {
        status if status.is_success() || status.is_redirection() => Ok(()),
        status => Err(format!("{target} answers {}", format_status(status))),
    }
}

fn format_status(status: StatusCode) -> String {
    match status.canonical_reason() {
        Some(reason) => format!("{} {reason}", status.as_u16()),
        None => status.as_u16().to_string(),
    }
}

fn format_duration(duration: Duration) -> String {
    format!("{duration:?}")
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;

    /// Starts a server that sends `response` on each connection, or stays silent if it is `None`.
    /// Returns its address.
    async fn start_server(response: Option<&'static str>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
        let address = listener.local_addr().expect("address");
        tokio::spawn(async move {
            let mut open_streams = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                if let Some(response) = response {
                    let mut request = [0; 1024];
                    let length = stream.read(&mut request).await.expect("a request");
                    let request = String::from_utf8_lossy(&request[..length]).into_owned();
                    assert!(request.starts_with("GET /up?x=1 HTTP/1.1\r\n"), "{request}");
                    stream
                        .write_all(response.as_bytes())
                        .await
                        .expect("written");
                }
                open_streams.push(stream);
            }
        });
        address
    }

    fn http_check() -> HealthCheck {
        HealthCheck {
            probe: HealthProbe::Http {
                path: "/up?x=1".to_owned(),
            },
            timeout: Duration::from_millis(300),
            ..HealthCheck::default()
        }
    }

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("runtime")
            .block_on(future)
    }

    #[test]
    fn http_check_passes_only_on_a_2xx_or_3xx_status() {
        block_on(async {
            for (response, should_pass) in [
                ("HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n", true),
                ("HTTP/1.1 204 No Content\r\n\r\n", true),
                ("HTTP/1.0 301 Moved\r\nLocation: /\r\n\r\n", true),
                ("HTTP/1.1 404 Not Found\r\n\r\n", false),
                ("HTTP/1.1 503 Down\r\nContent-Length: 0\r\n\r\n", false),
                ("SSH-2.0-OpenSSH_9.2\r\n", false),
                ("HTTP/1.1 200", false),
            ] {
                let outcome =
                    probe_endpoint(&http_check(), start_server(Some(response)).await).await;
                assert_eq!(outcome.is_ok(), should_pass, "{response:?}: {outcome:?}");
            }
            let down = "HTTP/1.1 503 Down\r\nContent-Length: 0\r\n\r\n";
            let error = probe_endpoint(&http_check(), start_server(Some(down)).await).await;
            let error = error.expect_err("down").to_string();
            assert!(
                error.ends_with(" answers 503 Service Unavailable"),
                "{error}"
            );
        });
    }

    #[test]
    fn silent_server_times_out_the_http_check_but_passes_the_tcp_check() {
        block_on(async {
            let silent = start_server(None).await;
            let start = Instant::now();
            let error = probe_endpoint(&http_check(), silent)
                .await
                .expect_err("silent")
                .to_string();
            assert!(error.ends_with("within 300ms"), "{error}");
            let took = start.elapsed();
            assert!(took >= Duration::from_millis(300), "{took:?}");
            assert!(took < Duration::from_millis(1500), "{took:?}");
            // A TCP check passes as soon as the connection is accepted.
            assert_eq!(
                probe_endpoint(&HealthCheck::default(), silent).await,
                Ok(())
            );
            // A closed port fails the check, unless the check overrides the port.
            let port_override = HealthCheck {
                port: Some(silent.port()),
                ..HealthCheck::default()
            };
            let closed_port = SocketAddr::from(([127, 0, 0, 1], 1));
            assert_eq!(probe_endpoint(&port_override, closed_port).await, Ok(()));
            let error = probe_endpoint(&HealthCheck::default(), closed_port).await;
            let error = error.expect_err("the port is closed");
            assert!(
                matches!(&error, CheckError::Backend(message) if message.contains("refused")),
                "{error:?}"
            );
        });
    }

    #[test]
    fn a_timeout_during_a_stall_of_the_agent_does_not_count_against_the_backend() {
        block_on(async {
            let (check, silent) = (http_check(), start_server(None).await);
            let stall = async { std::thread::sleep(check.timeout + 2 * MAX_TIMER_DELAY) };
            let (outcome, ()) = tokio::join!(probe_endpoint(&check, silent), stall);
            assert!(matches!(outcome, Err(CheckError::Host(_))), "{outcome:?}");
        });
    }
}
