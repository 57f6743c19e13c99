//! Runs a single health check against one endpoint, within its timeout.

use std::{io, net::SocketAddr, time::Duration};

use lb_linux::net::half_open::connect_half_open;
use lb_model::{HealthCheck, HealthProbe, HttpProbe};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout_at},
};

use super::{command, dns, error::CheckError, http, tls};

/// Maximum delay with which a health check's timeout may fire and still count as a failure of the backend.
/// A longer delay shows that the agent did not run, so the backend may not have had its full time to
/// answer.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(250);

/// Checks an endpoint once. Dropping the future closes the connection or kills the command.
pub(super) async fn probe_endpoint(
    check: &HealthCheck,
    endpoint: SocketAddr,
) -> Result<(), CheckError> {
    let mut target = endpoint;
    if let Some(address) = check.address {
        target.set_ip(address);
    }
    if let Some(port) = check.port {
        target.set_port(port);
    }
    let attempt = async {
        match &check.probe {
            HealthProbe::Tcp => connect_half_open(target)
                .await
                .map_err(|error| classify_connect_error(target, &error)),
            // The state of a TLS connection takes kilobytes, which the box saves in every other task.
            HealthProbe::Http(probe) => Box::pin(check_http(probe, target)).await,
            HealthProbe::Dns(probe) if probe.over_tcp => {
                dns::query_over_tcp(connect(target).await?, probe, target).await
            }
            HealthProbe::Dns(probe) => dns::query_over_udp(probe, target).await,
            HealthProbe::Command(probe) => Box::pin(command::run_command(probe, target)).await,
        }
    };
    let deadline = Instant::now() + check.timeout;
    match timeout_at(deadline, attempt).await {
        Ok(result) => result,
        Err(_) if deadline.elapsed() > MAX_TIMER_DELAY => Err(CheckError::Host(format!(
            "the agent was stopped or had no CPU time while it waited for {target}"
        ))),
        Err(_) => Err(CheckError::Backend(match &check.probe {
            HealthProbe::Command(probe) => {
                let program = probe.program.display();
                format!("{program} was killed after {:?}", check.timeout)
            }
            _ => format!("no answer from {target} within {:?}", check.timeout),
        })),
    }
}

async fn connect(target: SocketAddr) -> Result<TcpStream, CheckError> {
    let stream = TcpStream::connect(target).await;
    stream.map_err(|error| classify_connect_error(target, &error))
}

fn classify_connect_error(target: SocketAddr, error: &io::Error) -> CheckError {
    CheckError::from_socket_error(&format!("connecting to {target}"), error)
}

async fn check_http(probe: &HttpProbe, target: SocketAddr) -> Result<(), CheckError> {
    let outcome = match &probe.tls {
        None => http::check_response(connect(target).await?, probe, target).await,
        Some(settings) => {
            let config = tls::load_client_config(settings).await;
            let config = config.map_err(CheckError::Host)?;
            let server_name = probe.server_name.as_deref();
            let stream = tls::handshake(config, connect(target).await?, server_name, target).await;
            http::check_response(stream.map_err(CheckError::Backend)?, probe, target).await
        }
    };
    outcome.map_err(CheckError::Backend)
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
            probe: HealthProbe::Http(HttpProbe::new("/up?x=1").into()),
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
