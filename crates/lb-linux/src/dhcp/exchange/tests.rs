//! Runs the client against simulated servers, in simulated time.

use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

use super::*;

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 50);
const OTHER_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 60);
const OWN_SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
const SECOND_SERVER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
const LEASE: GrantedLease = GrantedLease {
    address: ADDRESS,
    server: OWN_SERVER,
    lease_secs: 600,
    renew_after_secs: 300,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Server {
    Absent,
    /// Holds the client's lease.
    Healthy,
    /// Has lost its records, and ignores or refuses requests to extend a lease.
    Forgetful {
        refuses: bool,
        pings: bool,
    },
    /// Refuses everything except [`OTHER_ADDRESS`].
    Renumbered,
}

impl Server {
    /// Returns the type and the address of the server's reply.
    fn answer_request(self, id: Ipv4Addr, request: &Request<'_>) -> Option<(u8, Ipv4Addr)> {
        let wanted = request.client_address.or(request.requested_address);
        let is_selected = request.server == Some(id);
        let nak = Some((NAK, Ipv4Addr::UNSPECIFIED));
        match (self, request.message_type) {
            (Self::Absent, _) => None,
            (Self::Renumbered | Self::Forgetful { pings: true, .. }, DISCOVER) => {
                Some((OFFER, OTHER_ADDRESS))
            }
            (_, DISCOVER) => Some((OFFER, ADDRESS)),
            (Self::Renumbered, _) if !is_selected || wanted != Some(OTHER_ADDRESS) => nak,
            (Self::Forgetful { refuses, .. }, _) if !is_selected => nak.filter(|_| refuses),
            _ => Some((ACK, wanted?)),
        }
    }
}

fn encode_reply(
    request: &Request<'_>,
    server: Ipv4Addr,
    (kind, address): (u8, Ipv4Addr),
) -> Vec<u8> {
    let mut bytes = request.to_bytes();
    bytes[0] = 2;
    bytes[16..20].copy_from_slice(&address.octets());
    bytes.truncate(240);
    bytes.extend([53, 1, kind, 51, 4, 0, 0, 2, 88, 54, 4]);
    bytes.extend(server.octets());
    bytes
}

/// A LAN with the client's own server, and a second one that always answers first.
struct Lan {
    own_server: Server,
    second_server: Server,
    /// Whether each of the next messages of the client is lost.
    losses: Vec<bool>,
    now: Instant,
    /// The client's messages, each with its time and its unicast destination.
    sent: Vec<(Instant, Request<'static>, Option<Ipv4Addr>)>,
}

impl Lan {
    fn new(own_server: Server, second_server: Server) -> Self {
        Self {
            own_server,
            second_server,
            losses: Vec::new(),
            now: Instant::now(),
            sent: Vec::new(),
        }
    }

    fn run_exchange(&mut self, goal: LeaseGoal) -> ExchangeOutcome {
        let template = Request::new([2, 0, 0, 0, 0, 1], "web", self.sent.len() as u32);
        let mut exchange = Exchange::new(template, goal, |_| true, self.now);
        loop {
            let jitter = (self.sent.len() as u32).wrapping_mul(0x9e37_79b9);
            let (request, destination) = match exchange.next_action(self.now, jitter) {
                Action::Finish(outcome) => return outcome,
                Action::Receive(until) => {
                    assert!(until > self.now);
                    self.now = until;
                    continue;
                }
                Action::Send(request, destination) => (request, destination),
            };
            self.sent.push((self.now, request, destination));
            if self.losses.pop() == Some(true) {
                continue;
            }
            for (id, server) in [
                (SECOND_SERVER, self.second_server),
                (OWN_SERVER, self.own_server),
            ] {
                let is_addressed = destination.is_none_or(|destination| destination == id);
                if let Some(answer) = server.answer_request(id, &request).filter(|_| is_addressed) {
                    exchange.handle_reply(&encode_reply(&request, id, answer), id, self.now);
                }
            }
        }
    }

    /// Tries to extend [`LEASE`] from T1 on, as the agent does, until it succeeds or the lease ends.
    fn extend_lease(&mut self, timers: LeaseTimers, is_announced_here: bool) -> ExchangeOutcome {
        self.now = timers.renew_at;
        loop {
            let started_at = self.now;
            let outcome = self.run_exchange(LeaseGoal::Extend {
                lease: LEASE,
                timers,
                is_announced_here,
            });
            match (&outcome, timers.retry_at(self.now, started_at)) {
                (Err(DhcpError::Timeout), Some(retry_at)) => self.now = retry_at,
                _ => return outcome,
            }
        }
    }
}

fn any_server() -> impl Strategy<Value = Server> {
    prop_oneof![
        select(vec![Server::Absent, Server::Healthy, Server::Renumbered]),
        any::<(bool, bool)>().prop_map(|(refuses, pings)| Server::Forgetful { refuses, pings }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_lease_is_lost_only_if_its_own_server_is_gone_or_will_not_grant_it(
        own_server in any_server(),
        second_server in select(vec![Server::Absent, Server::Renumbered]),
        is_announced_here in any::<bool>(),
        lease_secs in 600_u32..7200,
        lost_messages in 0_usize..4,
    ) {
        let mut lan = Lan::new(own_server, second_server);
        lan.losses = vec![true; lost_messages];
        let timers = LeaseTimers::for_granted_lease(lan.now, lease_secs, (None, None));
        match (own_server, lan.extend_lease(timers, is_announced_here)) {
            (Server::Absent, Err(DhcpError::Timeout)) => prop_assert_eq!(lan.now, timers.expires_at),
            (Server::Renumbered, Err(DhcpError::Refused(ADDRESS))) => {}
            (Server::Healthy | Server::Forgetful { .. }, Ok(grant)) => {
                prop_assert_eq!(grant.lease, LEASE);
                let pings = matches!(own_server, Server::Forgetful { pings: true, .. });
                prop_assert_eq!(grant.ignored_offer, pings.then_some(OTHER_ADDRESS));
                prop_assert!(lan.now < timers.expires_at);
            }
            (_, outcome) => prop_assert!(false, "{outcome:?}"),
        }
        let mut has_rebound = false;
        for (sent_at, request, destination) in lan.sent {
            prop_assert!(sent_at < timers.expires_at);
            if request.client_address.is_some() {
                prop_assert!(is_announced_here);
                prop_assert_eq!((request.requested_address, request.server), (None, None));
                prop_assert_eq!(destination, (sent_at < timers.rebind_at).then_some(OWN_SERVER));
                has_rebound |= sent_at == timers.rebind_at;
            } else {
                prop_assert_eq!((destination, request.requested_address), (None, Some(ADDRESS)));
            }
        }
        prop_assert!(has_rebound || own_server != Server::Absent || !is_announced_here);
    }

    #[test]
    fn timers_are_in_order_whatever_the_server_sends(
        lease_secs in prop_oneof![1_u32..100, any::<u32>(), Just(u32::MAX)],
        stages in vec(proptest::option::of(prop_oneof![Just(0), 0_u32..100, any::<u32>()]), 2),
    ) {
        let now = Instant::now();
        let timers = LeaseTimers::for_granted_lease(now, lease_secs, (stages[0], stages[1]));
        prop_assert!(now < timers.renew_at && timers.renew_at < timers.rebind_at);
        prop_assert!(timers.rebind_at < timers.expires_at);
        prop_assert_eq!((timers.expires_at - now).as_secs(), u64::from(lease_secs));
    }
}

#[test]
fn a_server_that_takes_over_a_lease_while_rebinding_becomes_its_server() {
    let mut lan = Lan::new(Server::Absent, Server::Healthy);
    let timers = LeaseTimers::for_granted_lease(lan.now, 600, (Some(100), Some(200)));
    let grant = lan.extend_lease(timers, true).unwrap();
    assert_eq!(
        (grant.lease.server, lan.now),
        (SECOND_SERVER, timers.rebind_at)
    );
    assert_eq!(grant.timers.expires_at - lan.now, Duration::from_secs(600));
}

#[test]
fn the_preferred_address_wins_over_an_earlier_offer_and_any_offer_over_none() {
    for (own_server, expected) in [(Server::Healthy, ADDRESS), (Server::Absent, OTHER_ADDRESS)] {
        let mut lan = Lan::new(own_server, Server::Renumbered);
        let grant = lan.run_exchange(LeaseGoal::Acquire(Some(ADDRESS))).unwrap();
        assert_eq!(grant.lease.address, expected);
    }
}

#[test]
fn retransmissions_back_off_and_a_lease_counts_from_the_first_request() {
    let mut lan = Lan::new(Server::Absent, Server::Absent);
    assert!(lan.run_exchange(LeaseGoal::Acquire(None)).is_err());
    let [(first, ..), (second, ..)] = lan.sent[..] else {
        panic!("{} messages", lan.sent.len());
    };
    assert!((3000..=5000).contains(&(second - first).as_millis()));
    assert!((7000..=9000).contains(&(lan.now - second).as_millis()));

    let mut lan = Lan::new(Server::Healthy, Server::Absent);
    let start = lan.now;
    lan.losses = vec![true, false];
    let timers = lan.run_exchange(LeaseGoal::Acquire(None)).unwrap().timers;
    assert!(lan.now > start);
    assert_eq!(timers.expires_at - start, Duration::from_secs(600));
}
