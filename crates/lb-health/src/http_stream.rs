//! Adapts the connection of an HTTP check to servers that do not read the request, such as the inetd
//! scripts in front of MySQL and Galera.

use std::{
    io::{self, ErrorKind},
    pin::Pin,
    task::{Context, Poll, Waker, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection on which the server may answer, and even close, before it has the request.
///
/// hyper rejects bytes that arrive before it has sent a request, so reads wait for the first write.
/// A server that closes with the request unread resets the connection. The response that has arrived
/// by then decides the check, so the reset counts as the end of the stream.
pub(super) struct ResponseBeforeRequestStream<S> {
    stream: S,
    has_started_request: bool,
    has_received_response_bytes: bool,
    waiting_reader: Option<Waker>,
}

impl<S> ResponseBeforeRequestStream<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            has_started_request: false,
            has_received_response_bytes: false,
            waiting_reader: None,
        }
    }
}

/// Returns whether `error` only says that the server has closed the connection. With TLS, a close
/// without `close_notify` is an unexpected EOF.
fn is_closed_by_server(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionReset
            | ErrorKind::BrokenPipe
            | ErrorKind::NotConnected
            | ErrorKind::UnexpectedEof
    )
}

/// Returns `Ok(success)` if `result` is an error that only means that the server has closed the
/// connection. Ignoring such an error on a write hides no failure: if the server has sent no response,
/// the next read reports the close.
fn ignore_close_by_server<T>(result: io::Result<T>, success: T) -> io::Result<T> {
    match result {
        Err(error) if is_closed_by_server(&error) => Ok(success),
        result => result,
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ResponseBeforeRequestStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.has_started_request {
            self.waiting_reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        let filled = buffer.filled().len();
        let result = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        self.has_received_response_bytes |= buffer.filled().len() > filled;
        Poll::Ready(match self.has_received_response_bytes {
            true => ignore_close_by_server(result, ()),
            false => result,
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ResponseBeforeRequestStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.has_started_request = true;
        if let Some(reader) = self.waiting_reader.take() {
            reader.wake();
        }
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        written.map(|result| ignore_close_by_server(result, bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        flushed.map(|result| ignore_close_by_server(result, ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(context);
        closed.map(|result| ignore_close_by_server(result, ()))
    }
}
