use super::*;

const HEARTBEAT: Duration = Duration::from_millis(50);

/// The witnesses of the peer that answer probes.
#[derive(Clone, Copy)]
enum Answering {
    Agent,
    AgentThroughOthers,
    KernelOnly,
    Nobody,
}

/// A detector with one live peer, on a simulated clock.
struct Simulation {
    detector: FailureDetector,
    peer: SocketAddr,
    now: Instant,
    probes: Vec<ProbeOrFailureReport>,
}

impl Simulation {
    fn new(watch: Option<PingReason>) -> Self {
        let (peer, now) = ("192.0.2.2:7947".parse().unwrap(), Instant::now());
        let mut detector = FailureDetector::new(HEARTBEAT, now);
        detector.set_peers(&[peer].into(), now);
        detector.set_regularly_pinged_peers(
            &watch.map(|watch| (peer, watch)).into_iter().collect(),
            now,
        );
        let mut simulation = Self {
            detector,
            peer,
            now,
            probes: Vec::new(),
        };
        assert_eq!(simulation.run_for(1001, Answering::Agent), [(0, "live")]);
        simulation.probes.clear();
        simulation
    }

    /// Runs for `millis`, and returns each new verdict with its time in milliseconds.
    fn run_for(&mut self, millis: u32, answering: Answering) -> Vec<(u32, &'static str)> {
        let mut verdicts = Vec::new();
        for elapsed in 0..millis {
            for probe in self.detector.poll_probes(self.now) {
                self.probes.push(probe);
                match (probe, answering) {
                    (ProbeOrFailureReport::Agent(_), Answering::Agent)
                    | (ProbeOrFailureReport::Indirect(_), Answering::AgentThroughOthers) => {
                        self.detector.record_datagram(self.peer, self.now);
                        self.detector.record_ping_answer(self.peer, self.now);
                    }
                    (ProbeOrFailureReport::Kernel(_), Answering::KernelOnly) => {
                        let hosts = [self.peer.ip()].into();
                        self.detector.record_kernel_probe_answers(&hosts, self.now);
                    }
                    _ => {}
                }
            }
            if self.detector.read_and_clear_status_changed() {
                let verdict = match self.detector.peer_status(self.peer) {
                    PeerStatus::Unknown => "unknown",
                    PeerStatus::Live => "live",
                    PeerStatus::Silent => "silent",
                    PeerStatus::Down(_) => "down",
                };
                verdicts.push((elapsed + 1 - u32::from(elapsed == 0), verdict));
            }
            self.now += Duration::from_millis(1);
        }
        verdicts
    }

    fn count_probes(&self, kind: fn(SocketAddr) -> ProbeOrFailureReport) -> usize {
        let probes = self.probes.iter();
        probes.filter(|probe| **probe == kind(self.peer)).count()
    }
}

#[test]
fn a_dead_owner_is_down_after_four_heartbeat_intervals_at_most_and_is_reported_three_times() {
    let mut simulation = Simulation::new(Some(PingReason::Owner));
    assert_eq!(simulation.run_for(5000, Answering::Nobody), [(200, "down")]);
    assert_eq!(simulation.count_probes(ProbeOrFailureReport::Report), 3);
}

#[test]
fn a_peer_whose_kernel_answers_is_silent_but_not_down_until_the_kernel_stops_too() {
    let mut simulation = Simulation::new(Some(PingReason::Owner));
    let verdicts = simulation.run_for(10_000, Answering::KernelOnly);
    assert_eq!(verdicts, [(650, "silent")]);
    assert!(simulation.count_probes(ProbeOrFailureReport::Kernel) <= 50);
    let verdicts = simulation.run_for(1000, Answering::Nobody);
    assert!(matches!(verdicts[..], [(..=300, "down")]), "{verdicts:?}");
    let verdicts = simulation.run_for(3000, Answering::KernelOnly);
    assert!(matches!(verdicts[..], [(400.., "silent")]), "{verdicts:?}");
    let verdicts = simulation.run_for(1000, Answering::Agent);
    assert!(matches!(verdicts[..], [(..=200, "live")]), "{verdicts:?}");
}

#[test]
fn a_late_agent_and_one_that_only_others_reach_stay_live() {
    let mut simulation = Simulation::new(Some(PingReason::Owner));
    assert_eq!(simulation.run_for(500, Answering::KernelOnly), []);
    assert_eq!(simulation.run_for(500, Answering::Agent), []);
    assert_eq!(simulation.run_for(5000, Answering::AgentThroughOthers), []);
}

#[test]
fn a_pause_of_this_node_does_not_count_against_a_peer() {
    let mut simulation = Simulation::new(Some(PingReason::Owner));
    assert_eq!(simulation.run_for(60, Answering::Nobody), []);
    simulation.now += Duration::from_secs(10);
    assert_eq!(simulation.run_for(1000, Answering::Agent), []);
}

#[test]
fn a_peer_that_is_not_watched_is_probed_only_when_it_is_suspected() {
    let mut simulation = Simulation::new(None);
    assert_eq!(simulation.run_for(1000, Answering::Nobody), []);
    assert_eq!(simulation.probes, []);
    simulation
        .detector
        .schedule_immediate_ping(simulation.peer, simulation.now);
    assert_eq!(simulation.run_for(1000, Answering::Nobody), [(401, "down")]);
    assert_eq!(simulation.count_probes(ProbeOrFailureReport::Report), 0);
}

#[test]
fn a_node_that_goes_down_causes_a_check_of_the_nodes_that_nobody_watches() {
    let mut simulation = Simulation::new(Some(PingReason::Owner));
    let (detector, now) = (&mut simulation.detector, simulation.now);
    let unwatched = "192.0.2.3:7947".parse().unwrap();
    detector.set_peers(&[simulation.peer, unwatched].into(), now);
    detector.poll_probes(now);
    detector.record_ping_answer(unwatched, now);
    simulation.run_for(210, Answering::Nobody);
    assert!(
        simulation
            .probes
            .contains(&ProbeOrFailureReport::Agent(unwatched))
    );
}

#[test]
fn an_owners_own_pings_replace_those_to_it_and_delay_no_verdict() {
    let after_last_answer =
        Simulation::new(Some(PingReason::Owner)).run_for(300, Answering::Nobody);
    // An old echo means that the peer may not hear this node.
    for (echo_age, own_pings) in [(HEARTBEAT, 0), (2 * HEARTBEAT, 20)] {
        let mut simulation = Simulation::new(Some(PingReason::Owner));
        for round in 0..=20 {
            let arrived_at = simulation.now - Duration::from_millis(1);
            simulation
                .detector
                .record_ping_from_peer(simulation.peer, echo_age, arrived_at);
            simulation.run_for(if round < 20 { 50 } else { 0 }, Answering::Agent);
        }
        assert_eq!(
            simulation.count_probes(ProbeOrFailureReport::Agent),
            own_pings
        );
        assert_eq!(
            simulation.run_for(300, Answering::Nobody),
            after_last_answer
        );
    }
}

#[test]
fn only_the_answer_to_a_regular_ping_of_a_peer_that_has_answered_may_wait() {
    let mut simulation = Simulation::new(Some(PingReason::Owner));
    simulation.run_for(60, Answering::Nobody);
    assert_eq!(simulation.count_probes(ProbeOrFailureReport::Agent), 1);
    assert!(!simulation.detector.awaits_news_from_an_answer());
    simulation.run_for(50, Answering::Nobody);
    assert!(simulation.detector.awaits_news_from_an_answer());
    simulation.run_for(50, Answering::Agent);
    (simulation.detector).schedule_immediate_ping(simulation.peer, simulation.now);
    simulation.run_for(1, Answering::Nobody);
    assert!(simulation.detector.awaits_news_from_an_answer());
}

#[test]
fn the_pings_of_two_owners_and_a_neighbour_share_their_wake_ups() {
    let mut simulation = Simulation::new(Some(PingReason::Owner));
    let (detector, mut now) = (&mut simulation.detector, simulation.now + HEARTBEAT / 3);
    let [owner, neighbour] = ["192.0.2.3:7947", "192.0.2.4:7947"].map(|text| text.parse().unwrap());
    let watches = BTreeMap::from([
        (simulation.peer, PingReason::Owner),
        (owner, PingReason::Owner),
        (neighbour, PingReason::RingNeighbour),
    ]);
    detector.set_peers(&watches.keys().copied().collect(), now);
    detector.set_regularly_pinged_peers(&watches, now);
    let (began_at, mut ping_counts) = (now, BTreeMap::new());
    for _ in 0..=40 {
        for probe in detector.poll_probes(now) {
            if let ProbeOrFailureReport::Agent(peer) = probe {
                detector.record_ping_answer(peer, now);
                *ping_counts.entry(peer).or_insert(0) += 1;
            }
        }
        now = detector.next_probe_time().unwrap();
    }
    assert!(now - began_at >= 40 * HEARTBEAT);
    assert_eq!(Vec::from_iter(ping_counts.into_values()), [40, 41, 11]);
}

#[test]
fn a_successors_pings_replace_the_slow_ones_to_it() {
    let mut simulation = Simulation::new(Some(PingReason::RingNeighbour));
    for _ in 0..20 {
        (simulation.detector).record_ping_from_peer(simulation.peer, HEARTBEAT, simulation.now);
        simulation.run_for(50, Answering::Agent);
    }
    assert_eq!(simulation.probes, []);
    assert_eq!(simulation.run_for(1000, Answering::Nobody), [(451, "down")]);
}
