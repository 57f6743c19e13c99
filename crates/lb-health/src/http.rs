//! Sends the request of an HTTP check, and compares the response with the expected one.

use std::{
    error::Error,
    future::poll_fn,
    net::{Ipv6Addr, SocketAddr},
    pin::{Pin, pin},
};

use hyper::{
    Request, StatusCode,
    body::{Body, Incoming},
    client::conn::http1,
    header,
};
use hyper_util::rt::TokioIo;
use lb_model::HttpProbe;
use tokio::io::{AsyncRead, AsyncWrite};

use super::http_stream::ResponseBeforeRequestStream;

const USER_AGENT: &str = concat!("naru/", env!("CARGO_PKG_VERSION"));

/// Number of bytes at the start of a body in which the expected text is searched.
const MAX_SEARCHED_BYTES: usize = 64 << 10;

/// Sends a GET request on `stream`, and checks the status and the body of the response.
///
/// No error repeats the body: the author of an annotation could otherwise read pages that only the
/// node can reach.
pub(super) async fn check_response(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    probe: &HttpProbe,
    target: SocketAddr,
) -> Result<(), String> {
    let http_error = |error: hyper::Error| match error.source() {
        Some(cause) => format!("HTTP with {target}: {error}: {cause}"),
        None => format!("HTTP with {target}: {error}"),
    };
    let host = match &probe.server_name {
        Some(name) if name.parse::<Ipv6Addr>().is_ok() => format!("[{name}]"),
        Some(name) => name.clone(),
        None => target.to_string(),
    };
    let request = Request::get(&probe.path)
        .header(header::HOST, host)
        .header(header::USER_AGENT, USER_AGENT)
        .header(header::CONNECTION, "close")
        .body(String::new())
        .map_err(|error| format!("HTTP with {target}: {error}"))?;
    // The check uses no header, so a malformed one from a hand-written server must not fail it.
    let (mut sender, connection) = http1::Builder::new()
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .handshake(TokioIo::new(ResponseBeforeRequestStream::new(stream)))
        .await
        .map_err(http_error)?;
    let pending_response = sender.send_request(request);
    let mut exchange = pin!(async {
        let response = pending_response.await.map_err(http_error)?;
        check_status(response.status(), probe, target)?;
        let Some(text) = &probe.expected_body_substring else {
            return Ok(());
        };
        let is_found = body_contains_text(response.into_body(), text).await;
        match is_found.map_err(http_error)? {
            true => Ok(()),
            false => Err(format!("{target} answers without `{text}` in the body")),
        }
    });
    // The connection future must be polled to drive the request. It is dropped when this function
    // returns.
    tokio::select! {
        outcome = &mut exchange => outcome,
        closed = connection => exchange.await.map_err(|error| closed.err().map_or(error, http_error)),
    }
}

fn check_status(status: StatusCode, probe: &HttpProbe, target: SocketAddr) -> Result<(), String> {
    let code = status.as_u16();
    if probe
        .expected_statuses
        .iter()
        .any(|range| range.contains(&code))
    {
        return Ok(());
    }
    let answer = match status.canonical_reason() {
        Some(reason) => format!("{target} answers {code} {reason}"),
        None => format!("{target} answers {code}"),
    };
    match probe.expected_statuses == [HttpProbe::DEFAULT_STATUSES] {
        true => Err(answer),
        false => Err(format!("{answer} instead of {}", probe.format_statuses())),
    }
}

/// Reads `body` until it has contained `text`, has ended, or has reached [`MAX_SEARCHED_BYTES`].
/// Returns whether it contained the text.
async fn body_contains_text(mut body: Incoming, text: &str) -> hyper::Result<bool> {
    let (mut window, mut remaining) = (Vec::new(), MAX_SEARCHED_BYTES);
    while remaining > 0
        && let Some(frame) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
    {
        let data = frame?.into_data().unwrap_or_default();
        let data = &data[..data.len().min(remaining)];
        remaining -= data.len();
        window.extend_from_slice(data);
        if String::from_utf8_lossy(&window).contains(text) {
            return Ok(true);
        }
        // The text may continue in the next frame.
        window.drain(..window.len().saturating_sub(text.len()));
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    /// Checks a server that sends `response` in pieces of 100 bytes, and then closes.
    async fn check(probe: &HttpProbe, response: &str) -> Result<(), String> {
        let (client, mut server) = duplex(100);
        let response = response.to_owned();
        tokio::spawn(async move {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(server.read_u8().await?);
            }
            server.write_all(response.as_bytes()).await
        });
        check_response(client, probe, ([10, 0, 0, 1], 80).into()).await
    }

    #[tokio::test]
    async fn only_the_listed_statuses_pass() {
        let probe = HttpProbe {
            expected_statuses: vec![204..=204, 401..=403],
            ..HttpProbe::new("/")
        };
        assert_eq!(check(&probe, "HTTP/1.1 403 No\r\n\r\n").await, Ok(()));
        assert_eq!(
            check(&probe, "HTTP/1.1 200 Fine\r\n\r\n")
                .await
                .unwrap_err(),
            "10.0.0.1:80 answers 200 OK instead of 204,401-403"
        );
    }

    #[tokio::test]
    async fn the_text_is_found_across_frames_but_only_near_the_start_of_the_body() {
        let probe = HttpProbe {
            expected_body_substring: Some("état ok".to_owned()),
            ..HttpProbe::new("/")
        };
        let after = |padding| format!("HTTP/1.1 200 OK\r\n\r\n{}état ok.", "x".repeat(padding));
        for padding in (0..100).chain([MAX_SEARCHED_BYTES - 8]) {
            assert_eq!(check(&probe, &after(padding)).await, Ok(()), "{padding}");
        }
        assert_eq!(
            check(&probe, &after(MAX_SEARCHED_BYTES - 7))
                .await
                .unwrap_err(),
            "10.0.0.1:80 answers without `état ok` in the body"
        );
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n\
                       5\r\nétat\r\n3\r\n ok\r\n0\r\n\r\n";
        assert_eq!(check(&probe, chunked).await, Ok(()));
        let failed = "HTTP/1.1 500 Oops\r\n\r\nétat ok";
        assert!(check(&probe, failed).await.is_err());
    }

    #[tokio::test]
    async fn a_response_before_the_request_decides_the_check() {
        let probe = HttpProbe {
            expected_body_substring: Some("synced".to_owned()),
            ..HttpProbe::new("/")
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = listener.local_addr().unwrap();
        for ending in ["stays open", "closes", "resets"] {
            for (response, expected) in [
                ("HTTP/1.1 200 OK\r\n\r\nsynced", ""),
                ("HTTP/1.1 503 Down\r\n\r\n", "answers 503"),
                (
                    "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\ndonor",
                    "without `synced`",
                ),
            ] {
                let client = TcpStream::connect(target).await.unwrap();
                let (mut server, _) = listener.accept().await.unwrap();
                server.write_all(response.as_bytes()).await.unwrap();
                if ending == "resets" {
                    let socket = socket2::SockRef::from(&server);
                    socket.set_linger(Some(std::time::Duration::ZERO)).unwrap();
                }
                let _open_server = (ending == "stays open").then_some(server);
                client.readable().await.unwrap();
                let outcome = check_response(client, &probe, target).await;
                let error = outcome.err().unwrap_or_default();
                assert!(
                    error.contains(expected) && error.is_empty() == expected.is_empty(),
                    "{response:?}, then the server {ending}: {error}"
                );
            }
        }
    }

    #[tokio::test]
    async fn a_close_without_a_response_fails() {
        assert!(check(&HttpProbe::new("/"), "").await.is_err());
    }

    #[tokio::test]
    async fn malformed_headers_are_ignored() {
        let response = "HTTP/1.0 200 OK\nServer : script\nX-Long: a\n b\nnode is synced\n\n";
        assert_eq!(check(&HttpProbe::new("/"), response).await, Ok(()));
    }
}
