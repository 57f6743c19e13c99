//! Plays a scenario. Every packet passes through the program, and the clients react as Linux does.

use std::{collections::BTreeMap, time::Duration};

use fastrand::Rng;
use lb_model::Service;

use super::scenario::{ADDRESS_COUNT, Clients, DURATION, Scenario, Server};
use crate::prelude::*;

/// The length of the periods in which the load of the servers is judged.
const PERIOD: f64 = 2.0;
/// The time after which Linux repeats its SYN when it gets an unacceptable ACK for the first time.
const QUICK_REPEAT: f64 = 0.004;
const RETRANSMISSION_TIMEOUT: f64 = 1.0;
const CONNECT_TIMEOUT: f64 = 2.5;
const BURST: f64 = 3.0;

#[derive(Default)]
pub(super) struct Outcome {
    /// The connections and queries that were refused or got no answer.
    pub(super) failures: u32,
    /// The load of each server, for each period. A pool has one period.
    pub(super) loads: Vec<Vec<Load>>,
}

#[derive(Clone, Default)]
pub(super) struct Load {
    pub(super) accepted: u32,
    /// The number of accepted clients that are due to the server by its weight among the working ones.
    pub(super) share: f64,
}

#[derive(Clone)]
struct Connection {
    address: u8,
    client: String,
    sequence_number: u32,
    started_at: f64,
    is_repeat: bool,
}

enum Event {
    Arrive { address: u8 },
    RepeatSyn(Connection),
    Close(Connection, usize),
}

enum Answer {
    AcceptUntil(f64),
    Refuse,
    Ignore,
}

struct ServerState<'a> {
    server: &'a Server,
    addr: String,
    busy_until: f64,
    /// The time from which the rate limit's bucket has filled without a client.
    bucket_empty_at: f64,
}

struct Simulation<'a> {
    scenario: &'a Scenario,
    node: TestNode,
    servers: Vec<ServerState<'a>>,
    /// The future events, by their time and the order of their creation.
    events: BTreeMap<(Duration, u32), Event>,
    event_count: u32,
    now: f64,
    last_port: u16,
    rng: Rng,
    outcome: Outcome,
}

pub(super) fn simulate(scenario: &Scenario, retries: bool) -> Outcome {
    let servers = scenario.servers.iter().zip(2..);
    let servers = Vec::from_iter(servers.map(|(server, host)| ServerState {
        server,
        addr: format!("10.244.1.{host}:3000"),
        busy_until: 0.0,
        bucket_empty_at: f64::MIN,
    }));
    let service = Service {
        algorithm: scenario.algorithm,
        retries_failed_flows: (!retries).then_some(false),
        ..build_service(scenario.clients, &servers)
    };
    let mut simulation = Simulation {
        scenario,
        node: TestNode::with_max_flows(&[service], 1 << 13),
        servers,
        events: BTreeMap::new(),
        event_count: 0,
        now: 0.0,
        last_port: 1024,
        rng: Rng::with_seed(!scenario.seed),
        outcome: Outcome::default(),
    };
    simulation.schedule_arrivals();
    simulation.run();
    simulation.outcome
}

fn build_service(clients: Clients, servers: &[ServerState<'_>]) -> Service {
    let frontend = match clients {
        Clients::OneQuery => format!("{WEB_VIP}/udp"),
        Clients::Short | Clients::Pooled { .. } => WEB_VIP.to_owned(),
    };
    let addrs = Vec::from_iter(servers.iter().map(|state| state.addr.as_str()));
    let mut service = rr_service(&[&frontend], &addrs);
    for state in servers {
        let endpoint = service.endpoints.get_mut(&parse_addr(&state.addr));
        endpoint.unwrap().weight = state.server.weight;
    }
    service
}

impl ServerState<'_> {
    fn is_open_to(&self, address: u8, now: f64) -> bool {
        !self.server.outage.contains(&now) && address >= self.server.banned_count
    }

    fn has_token(&self, now: f64) -> bool {
        (self.server.rate_limit).is_none_or(|rate| (now - self.bucket_empty_at) * rate >= 1.0)
    }

    fn has_room(&self, now: f64) -> bool {
        self.busy_until <= now + self.server.max_wait
    }

    fn answer(&mut self, address: u8, now: f64) -> Answer {
        if !self.is_open_to(address, now) || !self.has_token(now) {
            return Answer::Refuse;
        }
        if !self.has_room(now) {
            return Answer::Ignore;
        }
        if let Some(rate) = self.server.rate_limit {
            self.bucket_empty_at = self.bucket_empty_at.max(now - BURST / rate) + 1.0 / rate;
        }
        self.busy_until = self.busy_until.max(now) + 1.0 / self.server.capacity;
        Answer::AcceptUntil(self.busy_until)
    }

    /// Returns whether the server has returned so recently that the manual lets queries still avoid it.
    fn may_be_avoided_by_queries(&self, now: f64) -> bool {
        let outage = &self.server.outage;
        (outage.end..outage.end + (outage.end - outage.start) + 0.1).contains(&now)
    }
}

impl Simulation<'_> {
    fn schedule(&mut self, time: f64, event: Event) {
        self.event_count += 1;
        let key = (Duration::from_secs_f64(time), self.event_count);
        self.events.insert(key, event);
    }

    /// Schedules a Poisson process of clients. A pool connects within its first second.
    fn schedule_arrivals(&mut self) {
        let (end, period_count) = match self.scenario.clients {
            Clients::Pooled { .. } => (1.0, 1),
            Clients::Short | Clients::OneQuery => (DURATION, (DURATION / PERIOD) as usize),
        };
        self.outcome.loads = vec![vec![Load::default(); self.servers.len()]; period_count];
        let mut time = 0.0;
        while time < end {
            let address = match self.scenario.is_behind_one_address {
                true => 0,
                false => self.rng.u8(..ADDRESS_COUNT),
            };
            self.schedule(time, Event::Arrive { address });
            time -= (1.0 - self.rng.f64()).ln() / self.scenario.rate;
        }
    }

    fn run(&mut self) {
        let mut elapsed = Duration::ZERO;
        while let Some(((time, _), event)) = self.events.pop_first() {
            self.node.wait(time.saturating_sub(elapsed));
            (elapsed, self.now) = (time.max(elapsed), time.as_secs_f64());
            match event {
                Event::Arrive { address } => self.start_client(address),
                Event::RepeatSyn(connection) => self.send_syn(connection),
                Event::Close(connection, server) => self.close(&connection, server),
            }
        }
    }

    fn start_client(&mut self, address: u8) {
        self.last_port += 1;
        let connection = Connection {
            address,
            client: format!("192.168.56.{}:{}", 150 + address, self.last_port),
            sequence_number: u32::from(self.last_port) << 16,
            started_at: self.now,
            is_repeat: false,
        };
        match self.scenario.clients {
            Clients::OneQuery => self.send_query(&connection),
            Clients::Short | Clients::Pooled { .. } => self.send_syn(connection),
        }
    }

    /// Sends a client's first packet, and returns the server that gets it, with its answer.
    fn offer(&mut self, packet: &Packet, address: u8) -> (usize, Answer) {
        let (_, backend) = src_and_dst(&self.node.send_unchecked(packet));
        let server = self.servers.iter().position(|state| state.addr == backend);
        let server = server.expect("the packet reaches no server");
        let shares = self.compute_shares(address);
        let answer = self.servers[server].answer(address, self.now);
        if let Answer::AcceptUntil(_) = answer
            && let Some(period) = self.find_period(server)
        {
            let loads = &mut self.outcome.loads[period];
            loads[server].accepted += 1;
            for (load, share) in loads.iter_mut().zip(shares) {
                load.share += share;
            }
        }
        (server, answer)
    }

    /// Returns the period in which a client counts that `server` accepts now. A pool counts what it keeps.
    fn find_period(&self, server: usize) -> Option<usize> {
        match self.scenario.clients {
            Clients::Pooled { .. } => self.find_next_outage(server).is_none().then_some(0),
            _ => (self.now < DURATION).then_some((self.now / PERIOD) as usize),
        }
    }

    fn find_next_outage(&self, server: usize) -> Option<f64> {
        Some(self.servers[server].server.outage.start).filter(|start| *start > self.now)
    }

    /// Returns each server's part of one client, by the weights of those that would accept it now.
    fn compute_shares(&self, address: u8) -> Vec<f64> {
        let (now, has_queries) = (self.now, self.scenario.clients == Clients::OneQuery);
        let weigh = |state: &ServerState<'_>| {
            let works =
                state.is_open_to(address, now) && state.has_token(now) && state.has_room(now);
            f64::from(state.server.weight * u32::from(works))
        };
        let share_of = |own: &ServerState<'_>| {
            let rivals = self.servers.iter().filter(|other| {
                other.addr == own.addr || !(has_queries && other.may_be_avoided_by_queries(now))
            });
            weigh(own) / rivals.map(weigh).sum::<f64>().max(1.0)
        };
        self.servers.iter().map(share_of).collect()
    }

    fn send_query(&mut self, connection: &Connection) {
        let query = udp(&connection.client, WEB_VIP, b"?");
        let (server, answer) = self.offer(&query, connection.address);
        let backend = &self.servers[server].addr.clone();
        match answer {
            Answer::AcceptUntil(_) => {
                self.send_reply(&udp(backend, &connection.client, b"!"));
                return;
            }
            Answer::Refuse => {
                let quote = query.with_dst(backend).ip_bytes();
                let error = IcmpError::PortUnreachable;
                self.send_reply(&icmp_error(backend, &connection.client, error, &quote));
            }
            Answer::Ignore => {}
        }
        self.outcome.failures += 1;
    }

    fn send_syn(&mut self, mut connection: Connection) {
        let (client, sequence_number) = (&connection.client.clone(), connection.sequence_number);
        let segment = |flags| tcp(client, WEB_VIP, 0).with_tcp_header(flags, sequence_number, 0);
        let (server, answer) = self.offer(&segment(SYN), connection.address);
        let backend = &self.servers[server].addr.clone();
        let reply = |flags| tcp(backend, client, 0).with_tcp_header(flags, 0, sequence_number + 1);
        let delay = match answer {
            Answer::AcceptUntil(end) => {
                self.send_reply(&reply(SYN | ACK));
                self.node.send_unchecked(&tcp(client, WEB_VIP, ACK));
                let end = match self.scenario.clients {
                    Clients::Pooled { .. } => self.find_next_outage(server),
                    _ => Some(end),
                };
                if let Some(end) = end {
                    self.schedule(end, Event::Close(connection, server));
                }
                return;
            }
            Answer::Refuse => {
                let reset = reply(RST | ACK);
                if self.send_reply(&reset) == reset.with_src(WEB_VIP).to_bytes() {
                    return self.fail(&connection);
                }
                self.node.send_unchecked(&segment(RST));
                match connection.is_repeat {
                    true => RETRANSMISSION_TIMEOUT,
                    false => QUICK_REPEAT,
                }
            }
            Answer::Ignore => RETRANSMISSION_TIMEOUT,
        };
        if self.now + delay > connection.started_at + CONNECT_TIMEOUT {
            return self.fail(&connection);
        }
        connection.is_repeat = true;
        self.schedule(self.now + delay, Event::RepeatSyn(connection));
    }

    fn send_reply(&mut self, packet: &Packet) -> Vec<u8> {
        self.node.send_unchecked_at(TcEgress, packet)
    }

    fn close(&mut self, connection: &Connection, server: usize) {
        self.send_reply(&tcp(
            &self.servers[server].addr,
            &connection.client,
            FIN | ACK,
        ));
        self.reconnect_if_pooled(connection);
    }

    fn fail(&mut self, connection: &Connection) {
        self.outcome.failures += 1;
        self.reconnect_if_pooled(connection);
    }

    fn reconnect_if_pooled(&mut self, connection: &Connection) {
        if let Clients::Pooled { pause } = self.scenario.clients
            && self.now < DURATION
        {
            let (time, address) = (
                self.now + pause * (1.0 + self.rng.f64() / 2.0),
                connection.address,
            );
            self.schedule(time, Event::Arrive { address });
        }
    }
}
