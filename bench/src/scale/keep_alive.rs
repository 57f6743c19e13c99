//! Connections that stay open, on each of which a client asks again and again.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use naru_lab::NetNs;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    runtime::{Builder, Runtime},
    task::JoinHandle,
    time::{MissedTickBehavior, interval_at, timeout},
};

/// Between two requests on a connection.
const PERIOD: Duration = Duration::from_millis(100);
/// How long setting one of them up may take.
const OPENING: Duration = Duration::from_secs(20);
/// A request that is not answered in so long is not answered any more. TCP waits twice as long
/// before each time that it sends again, and the machine may be busy with the flood for 30 s:
/// what is late by then is slow, and not lost.
const PATIENCE: Duration = Duration::from_secs(60);
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n";
/// No answer is longer.
const LONGEST: usize = 4096;

/// Connections that ask until they are told to stop.
pub(super) struct Asking {
    runtime: Runtime,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Asked>>,
}

/// What came of one connection.
#[derive(Debug)]
pub(super) struct Asked {
    /// Of each request when it was sent and how long the answer took.
    pub(super) answers: Vec<(Instant, Duration)>,
    /// The client's end.
    pub(super) from: SocketAddr,
    /// Why it is over, where nobody told it to stop.
    pub(super) broken: Option<String>,
}

// === impl Asking ===

impl Asking {
    /// Opens so many connections to a service over HTTP, and begins to ask once all of them are
    /// there.
    pub(super) fn start(client: &NetNs, to: SocketAddr, count: usize) -> Result<Self> {
        let open = |_| -> io::Result<(TcpStream, SocketAddr)> {
            let stream = TcpStream::connect_timeout(&to, OPENING)?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            let from = stream.local_addr()?;
            Ok((stream, from))
        };
        let opened = client.enter(|| (0..count).map(open).collect::<io::Result<Vec<_>>>())?;
        let opened = opened.with_context(|| format!("opening {count} connections to {to}"))?;
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build()?;
        let stop = Arc::<AtomicBool>::default();
        let began = tokio::time::Instant::now();
        let tasks = opened
            .into_iter()
            .enumerate()
            .map(|(number, (stream, from))| {
                // Not all at the same moment.
                let first = began + PERIOD.mul_f64(number as f64 / count as f64);
                let stop = Arc::clone(&stop);
                runtime.spawn(async move {
                    let mut answers = Vec::new();
                    let outcome = ask(stream, first, &mut answers, &stop).await;
                    Asked {
                        answers,
                        from,
                        broken: outcome.err().map(|error| error.to_string()),
                    }
                })
            });
        Ok(Self {
            tasks: tasks.collect(),
            runtime,
            stop,
        })
    }

    /// Ends them once what they have asked is answered; gives what came of each.
    pub(super) fn stop(self) -> Result<Vec<Asked>> {
        self.stop.store(true, Ordering::Release);
        let ended = self
            .tasks
            .into_iter()
            .map(|task| self.runtime.block_on(task));
        Ok(ended.collect::<Result<_, _>>()?)
    }
}

async fn ask(
    stream: TcpStream,
    first: tokio::time::Instant,
    answers: &mut Vec<(Instant, Duration)>,
    stop: &AtomicBool,
) -> Result<()> {
    let mut stream = tokio::net::TcpStream::from_std(stream)?;
    let mut ticks = interval_at(first, PERIOD);
    // One that was late is followed by the next one a whole period later.
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut buffer = Vec::with_capacity(LONGEST);
    while !stop.load(Ordering::Acquire) {
        ticks.tick().await;
        let sent = Instant::now();
        stream.write_all(REQUEST).await?;
        buffer.clear();
        while !is_whole(&buffer) {
            let read = timeout(PATIENCE, stream.read_buf(&mut buffer)).await;
            match read.context("not answered")?? {
                0 => bail!("closed by the pod"),
                _ if buffer.len() > LONGEST => bail!("an answer without an end"),
                _ => {}
            }
        }
        answers.push((sent, sent.elapsed()));
    }
    Ok(())
}

/// Whether an answer has its head and all of its body.
fn is_whole(answer: &[u8]) -> bool {
    let text = String::from_utf8_lossy(answer);
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return false;
    };
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        let named = name.eq_ignore_ascii_case("content-length");
        named.then(|| value.trim().parse::<usize>().ok())?
    });
    length.is_some_and(|length| body.len() >= length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_whole_with_its_body() {
        let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nweb\n";
        assert!(is_whole(answer));
        assert!((0..answer.len()).all(|end| !is_whole(&answer[..end])));
    }
}
