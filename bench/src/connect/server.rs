//! The HTTP server of the part `tc`, in place of nginx, which cannot take an upload without either
//! storing it or reading it in small pieces. It does as little as possible, so that the network
//! path has a large share of the measured time.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream},
    os::fd::AsFd,
};

use anyhow::{Context, Result};
use naru_lab::{BULK_BYTES, BULK_PATH};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{setsockopt, sockopt::TcpNoDelay},
};

use super::body::{BUFFER_LEN, discard_rest, write_bulk_body};
use crate::lan::POD_PORT;

const SMALL_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n";

/// Runs in the server process, and serves requests in a single thread until it is killed.
pub(crate) fn serve_requests() -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, POD_PORT)).context("listening")?;
    listener.set_nonblocking(true)?;
    // Accepted sockets inherit this option, but they do block.
    setsockopt(&listener, TcpNoDelay, &true)?;
    let (mut streams, mut buffer) = (Vec::<TcpStream>::new(), vec![0; BUFFER_LEN]);
    loop {
        let sockets = streams.iter().map(AsFd::as_fd).chain([listener.as_fd()]);
        let mut polled = Vec::from_iter(sockets.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
        poll(&mut polled, PollTimeout::NONE)?;
        let is_ready = Vec::from_iter(polled.iter().map(|fd| fd.any() == Some(true)));
        let mut is_ready = is_ready.into_iter();
        // A failed request closes its connection, which the client reports.
        streams.retain_mut(|stream| {
            is_ready.next() != Some(true) || answer_request(stream, &mut buffer).unwrap_or(false)
        });
        if is_ready.next() == Some(true) {
            streams.extend(listener.incoming().map_while(Result::ok));
        }
    }
}

/// Answers a request whose header arrives in one segment. Returns whether the connection stays open.
fn answer_request(stream: &mut TcpStream, buffer: &mut [u8]) -> Result<bool> {
    let received = stream.read(buffer)?;
    let mut windows = buffer[..received].windows(4);
    let Some(end) = windows.position(|window| window == b"\r\n\r\n") else {
        return Ok(false);
    };
    let header = str::from_utf8(&buffer[..end])?;
    let stays_open = !header.contains("Connection: close");
    let mut words = header.split(' ');
    match (words.next(), words.next()) {
        (Some("GET"), Some(BULK_PATH)) => {
            let header = format!("HTTP/1.1 200 OK\r\nContent-Length: {BULK_BYTES}\r\n\r\n");
            stream.write_all(header.as_bytes())?;
            write_bulk_body(stream, buffer)?;
        }
        (Some("PUT"), _) => {
            discard_rest(stream, buffer, received, end + 4 + BULK_BYTES as usize)?;
            stream.write_all(SMALL_RESPONSE)?;
        }
        _ => stream.write_all(SMALL_RESPONSE)?,
    }
    Ok(stays_open)
}
