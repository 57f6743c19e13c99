//! The HTTP client of the `connect` benchmark. It is a process of its own, so that it can be in a
//! pod's cgroup. It keeps its connections open between batches of requests, and a batch takes only
//! milliseconds, so that candidates can take short turns.

use std::{
    env,
    io::{self, BufRead, BufReader, Lines, Read, Write},
    net::{SocketAddr, TcpStream},
    process::{Child, ChildStdout, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use naru_lab::{BULK_BYTES, BULK_PATH, NetNs};

use super::{
    body::{BUFFER_LEN, discard_rest, write_bulk_body},
    cpu_time::{CpuMeter, share_core_without_preemption},
};
use crate::{
    args::{HttpClientArgs, HttpWorkload},
    lan::parse_response_length,
};

/// Time after which a connection attempt or a request counts as failed.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Number of batches before the first sample. Naru lets a connection bypass the stack only after 16
/// packets.
const WARM_UP_BATCHES: u32 = 16;

/// A running client process, and the servers that work for its requests.
pub(super) struct ClientProcess {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    workload: HttpWorkload,
    meter: CpuMeter,
}

// === impl HttpWorkload ===

impl HttpWorkload {
    /// Returns the number of concurrent connections, and of requests that each sends in a batch.
    const fn connections_and_requests(self) -> (u32, u32) {
        match self {
            Self::KeepAlive => (32, 2),
            Self::Connection => (16, 1),
            Self::Bulk | Self::Upload => (1, 1),
        }
    }

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::KeepAlive => "Requests over keep-alive connections",
            Self::Connection => "Requests over one connection each",
            Self::Bulk => "Answers of 4 MiB",
            Self::Upload => "Uploads of 4 MiB",
        }
    }

    pub(super) const fn is_bulk(self) -> bool {
        matches!(self, Self::Bulk | Self::Upload)
    }

    fn format_request_header(self) -> String {
        let (method, path, last_field) = match self {
            Self::KeepAlive => ("GET", "/", "Connection: keep-alive".to_owned()),
            Self::Connection => ("GET", "/", "Connection: close".to_owned()),
            Self::Bulk => ("GET", BULK_PATH, "Connection: keep-alive".to_owned()),
            Self::Upload => ("PUT", BULK_PATH, format!("Content-Length: {BULK_BYTES}")),
        };
        format!("{method} {path} HTTP/1.1\r\nHost: lab\r\n{last_field}\r\n\r\n")
    }
}

// === impl ClientProcess ===

impl ClientProcess {
    /// Starts a client in `namespace`, on the core of the servers. It connects at the first batch.
    pub(super) fn start(
        namespace: &NetNs,
        target: SocketAddr,
        workload: HttpWorkload,
        server_pids: Vec<u32>,
    ) -> Result<Self> {
        let workload_name = workload.to_possible_value().context("a hidden workload")?;
        let mut command = namespace.command(env::current_exe()?);
        command.args(["http-client", &target.to_string(), workload_name.get_name()]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.context("starting the HTTP client")?;
        let output = BufReader::new(child.stdout.take().context("no pipe")?).lines();
        let pids = [server_pids, vec![child.id()]].concat();
        share_core_without_preemption(&pids)?;
        Ok(Self {
            child,
            output,
            workload,
            meter: CpuMeter::new(pids)?,
        })
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Opens the connections and brings them into their steady state.
    pub(super) fn warm_up(&mut self) -> Result<()> {
        (0..WARM_UP_BATCHES).try_for_each(|_| self.run_batch())
    }

    /// Runs a batch that refills the CPU caches, and then a timed one. Returns the CPU time per
    /// request in microseconds.
    pub(super) fn time_requests(&mut self) -> Result<f64> {
        if !self.workload.is_bulk() {
            self.run_batch()?;
        }
        let before = self.meter.read()?;
        self.run_batch()?;
        let time = self.meter.read()?.saturating_sub(before);
        let (connections, requests) = self.workload.connections_and_requests();
        Ok(time.as_secs_f64() * 1e6 / f64::from(connections * requests))
    }

    pub(super) fn run_batch(&mut self) -> Result<()> {
        let input = self.child.stdin.as_mut().context("no pipe")?;
        input.write_all(b"\n").context("the HTTP client")?;
        self.output.next().context("the HTTP client has failed")??;
        Ok(())
    }
}

impl Drop for ClientProcess {
    fn drop(&mut self) {
        // Waiting closes the client's input, at whose end it exits.
        if let Err(error) = self.child.wait() {
            eprintln!("naru-bench: waiting for the HTTP client: {error}");
        }
    }
}

/// Runs in the client process. Sends a batch of requests for each line of the standard input, and
/// then prints a line. All connections send a request before the first reads its answer.
pub(crate) fn serve_batches(args: &HttpClientArgs) -> Result<()> {
    let HttpClientArgs { target, workload } = *args;
    let request = workload.format_request_header();
    let (connections, requests) = workload.connections_and_requests();
    let (mut streams, mut buffer) = (Vec::new(), vec![0; BUFFER_LEN]);
    for line in io::stdin().lines() {
        line?;
        for _ in 0..requests {
            while streams.len() < connections as usize {
                let stream = TcpStream::connect_timeout(&target, TIMEOUT);
                let stream = stream.with_context(|| format!("connecting to {target}"))?;
                stream.set_read_timeout(Some(TIMEOUT))?;
                if workload == HttpWorkload::Upload {
                    stream.set_write_timeout(Some(TIMEOUT))?;
                    // The last segment of a body must not wait for a delayed ACK.
                    stream.set_nodelay(true)?;
                }
                streams.push(stream);
            }
            for stream in &mut streams {
                stream.write_all(request.as_bytes())?;
                if workload == HttpWorkload::Upload {
                    write_bulk_body(stream, &mut buffer)?;
                }
            }
            for stream in &mut streams {
                read_response(stream, &mut buffer).with_context(|| format!("asking {target}"))?;
            }
            if workload == HttpWorkload::Connection {
                // Wait for the server's FIN, so that the same side always closes first.
                for mut stream in streams.drain(..) {
                    ensure!(stream.read(&mut buffer)? == 0, "{target} sent too much");
                }
            }
        }
        println!();
    }
    Ok(())
}

/// Reads and discards a response whose header arrives in one segment.
fn read_response(stream: &mut TcpStream, buffer: &mut [u8]) -> Result<()> {
    let received = stream.read(buffer)?;
    let length =
        parse_response_length(&buffer[..received]).context("no response with status 200")?;
    discard_rest(stream, buffer, received, length)
}
