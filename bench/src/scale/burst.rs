//! Measures a cold node that suddenly gets many lasting connections, with a growing and a preallocated table.
//!
//! Both ends close their sockets in repair mode, which sends nothing. The flow entries thus last without
//! tens of thousands of open files.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::AsRawFd,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use naru_lab::{AgentOptions, Lab, Topology};
use nix::{
    errno::Errno,
    sys::{
        resource::{Resource, getrlimit, setrlimit},
        socket::{
            self, AddressFamily, SockFlag, SockType, SockaddrIn, setsockopt, sockopt::TcpRepair,
        },
    },
};

use super::testbed::VIP;
use crate::{
    args::ScaleArgs,
    kind::name_matches_all_filters,
    lan::retry_until_ok,
    report::{Report, Row},
};

/// The connections of a burst, which are more than the initial table has entries.
const CONNECTIONS: u16 = 45_000;
const ESTABLISHED_CONNECTIONS: u16 = 100;
const FIRST_CLIENT_PORT: u16 = 2_000;
/// The interval at which the handshakes that did not complete at once are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SERVER_PORT: u16 = 8080;
/// The time after which a connection counts as failed. It allows for three retransmissions of a SYN.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The time from which a connection has needed a second SYN.
const RETRANSMISSION_TIME: Duration = Duration::from_secs(1);

struct BurstResult {
    achieved_rate: f64,
    /// The duration of each successful handshake.
    handshakes: Vec<Duration>,
    broken_count: usize,
}

pub(super) fn run_benchmark(args: &ScaleArgs) -> Result<Report> {
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?;
    let mut report = Report::default();
    for rate in [1_000, 10_000] {
        for (table, flag) in [
            ("growing", "--grow-flow-table"),
            ("preallocated", "--max-flows=262144"),
        ] {
            let name = format!("{rate} a second, {table}");
            if !name_matches_all_filters(&args.common.only, &name) {
                continue;
            }
            let BurstResult {
                achieved_rate,
                handshakes,
                broken_count,
            } = measure_cold_node(flag, rate).context(name.clone())?;
            let failed_count = usize::from(CONNECTIONS) - handshakes.len();
            let late_count = handshakes
                .iter()
                .filter(|time| **time >= RETRANSMISSION_TIME)
                .count();
            let slowest = handshakes.into_iter().max().unwrap_or_default();
            report.rows.push(
                Row::new("A burst of lasting connections", &name)
                    .with_number("begun/s", "begun_per_s", achieved_rate.round())
                    .with_count_of_total("failed", "failed", failed_count, CONNECTIONS.into())
                    .with_count_of_total(
                        "a second late or more",
                        "late",
                        late_count,
                        CONNECTIONS.into(),
                    )
                    .with_number("slowest, ms", "slowest_ms", slowest.as_millis() as f64)
                    .with_count_of_total(
                        "established ones broken",
                        "connections_lost",
                        broken_count,
                        ESTABLISHED_CONNECTIONS.into(),
                    ),
            );
            let description =
                format!("{name}: {failed_count} failed, {broken_count} established ones broken");
            report.performance_targets_met.push((
                description,
                broken_count == 0 && (rate > 1_000 || failed_count == 0),
            ));
        }
    }
    Ok(report)
}

fn measure_cold_node(table_flag: &str, rate: u32) -> Result<BurstResult> {
    let lab = Lab::build(Topology::with_node_count(2).with_pod_network())?;
    let server = SocketAddr::from((lab.topology().machine_address("nuc02")?, SERVER_PORT));
    let options = AgentOptions::new(crate::naru_binary_path()?).args([
        table_flag,
        "--vip",
        &VIP.to_string(),
        "--backend",
        &server.to_string(),
    ]);
    let _agent = lab.start_agent("nuc01", options)?;
    let listener = lab
        .netns("nuc02")
        .run_inside(|| TcpListener::bind(server))??;
    socket::listen(&listener, socket::Backlog::MAXCONN)?;
    lab.netns("client")
        .run_inside(|| send_burst(&listener, rate))?
}

fn send_burst(listener: &TcpListener, rate: u32) -> Result<BurstResult> {
    let mut established = Vec::new();
    for port in FIRST_CLIENT_PORT - ESTABLISHED_CONNECTIONS..FIRST_CLIENT_PORT {
        let client = start_connection(port)?;
        retry_until_ok(TIMEOUT, || Ok(client.peer_addr()?))?;
        established.push((client, listener.accept()?.0));
    }
    listener.set_nonblocking(true)?;
    let (start, mut handshakes) = (Instant::now(), Handshakes::default());
    let mut polled_at = start;
    for number in 0..CONNECTIONS {
        sleep((Duration::from_secs(number.into()) / rate).saturating_sub(start.elapsed()));
        handshakes.check_connection(
            Instant::now(),
            start_connection(FIRST_CLIENT_PORT + number)?,
        )?;
        if polled_at.elapsed() >= POLL_INTERVAL {
            handshakes.poll_both_ends(listener)?;
            polled_at = Instant::now();
        }
    }
    let achieved_rate = f64::from(CONNECTIONS) / start.elapsed().as_secs_f64();
    while !handshakes.pending.is_empty() {
        sleep(POLL_INTERVAL);
        handshakes.poll_both_ends(listener)?;
    }
    let broken = established.iter().filter(|(client, server)| {
        send_byte(client, server)
            .and_then(|()| send_byte(server, client))
            .is_err()
    });
    Ok(BurstResult {
        achieved_rate,
        handshakes: handshakes.durations,
        broken_count: broken.count(),
    })
}

#[derive(Default)]
struct Handshakes {
    pending: Vec<(Instant, TcpStream)>,
    durations: Vec<Duration>,
}

impl Handshakes {
    fn check_connection(&mut self, started_at: Instant, client: TcpStream) -> Result<()> {
        if client.peer_addr().is_ok() {
            self.durations.push(started_at.elapsed());
            setsockopt(&client, TcpRepair, &1)?;
        } else if started_at.elapsed() < TIMEOUT {
            self.pending.push((started_at, client));
        }
        Ok(())
    }

    fn poll_both_ends(&mut self, listener: &TcpListener) -> Result<()> {
        for (started_at, client) in std::mem::take(&mut self.pending) {
            self.check_connection(started_at, client)?;
        }
        loop {
            match listener.accept() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                accepted => setsockopt(&accepted?.0, TcpRepair, &1)?,
            }
        }
    }
}

fn start_connection(port: u16) -> Result<TcpStream> {
    let client = socket::socket(
        AddressFamily::Inet,
        SockType::Stream,
        SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    socket::bind(client.as_raw_fd(), &SockaddrIn::new(0, 0, 0, 0, port))?;
    match socket::connect(client.as_raw_fd(), &SockaddrIn::from(VIP)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(client.into()),
        Err(error) => Err(error.into()),
    }
}

fn send_byte(mut sender: &TcpStream, mut receiver: &TcpStream) -> io::Result<()> {
    sender.write_all(&[1])?;
    receiver.set_nonblocking(false)?;
    receiver.set_read_timeout(Some(TIMEOUT))?;
    receiver.read_exact(&mut [0])
}
