//! Tests the traffic counters of more services than have per-CPU entries.

use std::time::{Duration, Instant};

use aya::maps::Array;
use lb_common::{TrafficCounters, stats::CounterId};
use lb_datapath::MapGroup;

use crate::prelude::*;

/// The lowest service index that initially has no per-CPU entry. It competes with index 0.
const FIRST_SHARED_SERVICE: u32 = CounterId::PER_CPU_LEN as u32 / 2;
/// The number of packets in a round that makes a service busy.
const BUSY: u64 = 1500;
/// The length of a TCP segment without payload, with its link header.
const SEGMENT_LEN: u64 = 54;

/// A connection to a service with a single backend, and the number of packets sent on it.
struct CountedFlow {
    service: u32,
    backend: u32,
    frontend: String,
    packets: u64,
}

impl CountedFlow {
    /// Opens a connection to the one of `frontends` that has the service index `service`.
    fn open(node: &mut TestNode, frontends: &[String], service: u32) -> Self {
        let (frontend, backend) = frontends
            .iter()
            .find_map(|frontend| {
                let syn = tcp(CLIENT, frontend, SYN).to_bytes();
                let explained = node.datapath.dry_run_frame(&syn, node.ingress_ifindex);
                let explained = explained.unwrap();
                (explained.service_index == Some(service)).then_some((frontend, explained.backend))
            })
            .unwrap();
        node.send_unchecked(&tcp(CLIENT, frontend, SYN));
        Self {
            service,
            backend: backend.unwrap().id.index(),
            frontend: frontend.clone(),
            packets: 1,
        }
    }

    /// Sends `count` segments, and asserts that the service and its backend have counted every
    /// packet of the connection.
    #[track_caller]
    fn send_and_assert_totals(&mut self, node: &mut TestNode, count: u64) {
        let segment = tcp(CLIENT, &self.frontend, ACK).to_bytes();
        for _ in 0..count {
            node.send_unchecked(&segment);
        }
        self.packets += count;
        let expected = TrafficCounters {
            packets_from_clients: self.packets,
            bytes_from_clients: self.packets * SEGMENT_LEN,
            flows_started: 1,
            ..TrafficCounters::default()
        };
        assert_eq!(
            node.datapath.stats().service_stats(self.service).unwrap(),
            expected
        );
        assert_eq!(
            node.datapath.stats().backend_stats(self.backend).unwrap(),
            expected
        );
    }

    /// Sends a segment, and returns whether the service counted it in its shared entry.
    fn uses_shared_counter(&mut self, node: &mut TestNode) -> bool {
        let shared: Array<_, TrafficCounters> = node.datapath.open_map("TRAFFIC");
        let id = CounterId::of_service(self.service);
        let before = shared.get(&id.0, 0).unwrap();
        self.send_and_assert_totals(node, 1);
        shared.get(&id.0, 0).unwrap() != before
    }
}

/// Runs rounds of the reassignment of per-CPU counters. Before each, every flow sends its number of
/// packets.
fn run_rounds(
    node: &mut TestNode,
    clock: &mut Instant,
    rounds: u32,
    mut flows: [(&mut CountedFlow, u64); 2],
) {
    for _ in 0..rounds {
        for (flow, count) in &mut flows {
            flow.send_and_assert_totals(node, *count);
        }
        *clock = (*clock).max(Instant::now()) + Duration::from_secs(2);
        node.datapath
            .reassign_per_cpu_traffic_counters(*clock)
            .unwrap();
    }
}

pub(crate) fn register_tests() {
    case("counters: a busy service takes over a per-CPU entry, and all totals stay exact")
        .register_expensive(|| {
            let ports = (0..=FIRST_SHARED_SERVICE).map(|number| 1000 + number);
            let frontends = ports.clone().map(|port| format!("192.168.56.11:{port}"));
            let frontends: Vec<_> = frontends.collect();
            let services = frontends.iter().zip(ports);
            let services = services
                .map(|(frontend, port)| rr_service(&[frontend], &[&format!("10.244.1.2:{port}")]));
            // Otherwise the maps would grow, and later tests would get them from the pool.
            let mut node = TestNode::with_options(&services.collect::<Vec<_>>(), |options| {
                options.preallocated_map_groups = MapGroup::ALL.into();
            });
            let low = &mut CountedFlow::open(&mut node, &frontends, 0);
            let high = &mut CountedFlow::open(&mut node, &frontends, FIRST_SHARED_SERVICE);
            let clock = &mut Instant::now();

            run_rounds(&mut node, clock, 4, [(low, BUSY), (high, BUSY)]);
            assert!(!low.uses_shared_counter(&mut node), "as busy as the other");
            assert!(high.uses_shared_counter(&mut node));

            run_rounds(&mut node, clock, 1, [(low, 10), (high, BUSY)]);
            assert!(low.uses_shared_counter(&mut node), "the entry is closed");
            assert!(high.uses_shared_counter(&mut node), "the entry is closed");

            let mut node = node.restart_agent();
            run_rounds(&mut node, clock, 1, [(low, 10), (high, BUSY)]);
            assert!(low.uses_shared_counter(&mut node));
            assert!(!high.uses_shared_counter(&mut node));

            run_rounds(&mut node, clock, 3, [(low, BUSY), (high, 10)]);
            assert!(!low.uses_shared_counter(&mut node));
            assert!(high.uses_shared_counter(&mut node));
        });
}
