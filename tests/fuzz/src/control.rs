//! Checks the server and the client of the agent's control socket on arbitrary bytes.

use std::{cell::RefCell, future::Future};

use lb_api::{MAX_REQUEST_BYTES, Reply, Request, client, server};
use tokio::{
    runtime::{Builder, Runtime},
    sync::mpsc,
};

/// Text of the reply that the mock agent sends to every valid request.
const MOCK_REPLY: &str = "understood";

/// Feeds `bytes` to the control server as a request, and to the control client as a reply.
pub fn check_control_protocol(bytes: &[u8]) {
    block_on(check_server(bytes));
    if let Ok(reply) = client::read_reply(bytes) {
        // A parsed reply must survive a serialization round trip unchanged.
        let line = serde_json::to_vec(&reply).unwrap_or_default();
        let round_trip =
            client::read_reply(&line[..]).and_then(|reparsed| Ok(serde_json::to_vec(&reparsed)?));
        assert_eq!(round_trip.unwrap_or_default(), line);
    }
}

/// Checks that the control server replies with exactly one line, and passes only valid requests on
/// to the agent.
async fn check_server(bytes: &[u8]) {
    let (request_sender, mut requests) = mpsc::channel::<server::PendingRequest>(1);
    let mut response = Vec::new();
    let agent = async {
        let (request, reply) = requests.recv().await?;
        let _ = reply.send(Reply::Failed(MOCK_REPLY.into()));
        Some(request)
    };
    let (result, request) = tokio::join!(
        server::serve_client(bytes, &mut response, request_sender),
        agent
    );
    if result.is_err() {
        // The server does not reply to input that is not UTF-8.
        assert!(response.is_empty() && request.is_none());
        return;
    }
    assert_eq!(
        response.iter().position(|&byte| byte == b'\n'),
        Some(response.len() - 1)
    );
    let Ok(Reply::Failed(reason)) = client::read_reply(&response[..]) else {
        panic!("the response to {bytes:?} is {response:?}");
    };
    assert_eq!(reason == MOCK_REPLY, request.is_some());
    assert_eq!(request.is_some(), is_valid_request(bytes));
}

/// Returns whether the first line of `bytes` parses as a control request.
fn is_valid_request(bytes: &[u8]) -> bool {
    let truncated = &bytes[..bytes.len().min(MAX_REQUEST_BYTES as usize)];
    let line = truncated
        .split(|&byte| byte == b'\n')
        .next()
        .unwrap_or_default();
    serde_json::from_slice::<Request>(line).is_ok()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: RefCell<Option<Runtime>> = const { RefCell::new(None) };
    }
    RUNTIME.with_borrow_mut(|runtime| {
        runtime
            .get_or_insert_with(|| {
                let built = Builder::new_current_thread().enable_time().build();
                built.expect("a runtime without I/O")
            })
            .block_on(future)
    })
}
