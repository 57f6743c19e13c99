//! The servers, faults and clients of one seed. Times are in seconds.

use std::ops::Range;

use fastrand::Rng;
use lb_common::Algorithm;

/// The time for which clients arrive.
pub(super) const DURATION: f64 = 12.0;
/// The number of addresses of the clients that are not behind a NAT.
pub(super) const ADDRESS_COUNT: u8 = 30;

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) algorithm: Algorithm,
    pub(super) clients: Clients,
    pub(super) is_behind_one_address: bool,
    /// The new clients in a second, or the size of the pool.
    pub(super) rate: f64,
    pub(super) servers: Vec<Server>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Clients {
    /// Each opens a TCP connection for one request.
    Short,
    /// Each keeps a TCP connection, and opens it again up to half of `pause` later than `pause` after a failure.
    Pooled { pause: f64 },
    /// Each sends one datagram from a new port, and does not repeat it.
    OneQuery,
}

#[derive(Debug, Default)]
pub(super) struct Server {
    pub(super) weight: u32,
    /// The requests that the server answers in a second.
    pub(super) capacity: f64,
    /// The longest time that a request waits in the queue. A full queue drops new clients in silence.
    pub(super) max_wait: f64,
    /// The time in which the server's port is closed.
    pub(super) outage: Range<f64>,
    /// The new clients that the server accepts in a second, with a burst of three. It refuses the others.
    pub(super) rate_limit: Option<f64>,
    /// The number of client addresses that the server refuses.
    pub(super) banned_count: u8,
}

impl Scenario {
    pub(super) fn generate(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let pooled = Clients::Pooled {
            pause: pick(rng, [0.1, 1.0]),
        };
        let mut scenario = Self {
            seed,
            algorithm: pick(rng, [Algorithm::RoundRobin, Algorithm::LeastConnections]),
            clients: pick(rng, [Clients::Short, pooled, Clients::OneQuery]),
            is_behind_one_address: rng.bool(),
            rate: pick(rng, [45.0, 90.0]),
            servers: Vec::new(),
        };
        let max_weight = pick(rng, [1, 4]);
        let weights = Vec::from_iter((0..rng.usize(2..=4)).map(|_| rng.u32(1..=max_weight)));
        let rate_per_weight = scenario.rate / f64::from(weights.iter().sum::<u32>());
        let (load, max_wait) = (pick(rng, [0.3, 0.5, 0.75]), pick(rng, [0.2, 1.0]));
        scenario
            .servers
            .extend(weights.iter().map(|&weight| Server {
                weight,
                capacity: rate_per_weight * f64::from(weight) / load,
                max_wait,
                ..Server::default()
            }));
        add_fault(rng, &mut scenario.servers, rate_per_weight);
        scenario
    }
}

fn add_fault(rng: &mut Rng, servers: &mut [Server], rate_per_weight: f64) {
    let (mut start, victim) = (2.0 + rng.f64(), rng.usize(..servers.len()));
    let limit_rate = |server: &mut Server, load| {
        server.rate_limit = Some(rate_per_weight * f64::from(server.weight) / load);
    };
    match rng.u8(..6) {
        // All restart together.
        0 => {
            let end = start + choose_time(rng, 6.0);
            for server in servers {
                server.outage = start + 0.05 * rng.f64()..end + 0.02 * rng.f64();
            }
        }
        // All restart in turn.
        1 => {
            let (length, gap) = (choose_time(rng, 2.0), pick(rng, [0.0, 0.3]));
            for server in servers {
                server.outage = start..start + length;
                start += length + gap;
            }
        }
        // One restarts or stops.
        2 => servers[victim].outage = start..start + choose_time(rng, 2.0 * DURATION),
        3 => {
            let load = pick(rng, [0.9, 1.07, 1.5, 3.0]);
            servers
                .iter_mut()
                .for_each(|server| limit_rate(server, load));
        }
        4 => limit_rate(&mut servers[victim], pick(rng, [1.07, 2.0])),
        _ => servers[victim].banned_count = pick(rng, [1, 2, 10]),
    }
}

/// Returns a time from 0.2 s to `longest`, whose logarithm is uniformly distributed.
fn choose_time(rng: &mut Rng, longest: f64) -> f64 {
    0.2 * (longest / 0.2).powf(rng.f64())
}

fn pick<T, const N: usize>(rng: &mut Rng, values: [T; N]) -> T {
    rng.choice(values).unwrap()
}
