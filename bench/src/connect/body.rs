//! Writes and discards the bodies of HTTP messages, for the benchmark's client and server.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use anyhow::{Result, ensure};
use naru_lab::BULK_BYTES;

/// Size of a process's buffer, which divides [`BULK_BYTES`].
pub(super) const BUFFER_LEN: usize = 1 << 18;

/// Writes a body of [`BULK_BYTES`] zeros, by way of a buffer of [`BUFFER_LEN`] bytes.
pub(super) fn write_bulk_body(stream: &mut TcpStream, buffer: &mut [u8]) -> Result<()> {
    buffer.fill(0);
    for _ in 0..BULK_BYTES as usize / BUFFER_LEN {
        stream.write_all(buffer)?;
    }
    Ok(())
}

/// Reads and discards the rest of a message of `length` bytes, of which `received` have been read.
pub(super) fn discard_rest(
    stream: &mut TcpStream,
    buffer: &mut [u8],
    mut received: usize,
    length: usize,
) -> Result<()> {
    while received < length {
        let count = stream.read(buffer)?;
        ensure!(count > 0, "the message is incomplete");
        received += count;
    }
    Ok(())
}
