//! Runs a sender and a receiver against each other over a lossy channel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use lb_common::{Addr, FlowState, Frontend, Port, Tuple};
use lb_datapath::{AffinityReplica, FlowForwardingPath, FlowReplica, Replica};
use lb_findings::FindingId;
use lb_gossip::MAX_PEER_PAYLOAD_LEN;
use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

use super::{
    protocol::{self, Datagram},
    store::ReplicaStore,
    stream::OutboundStream,
};

const PEER: &str = "nuc01";
const VIPS: [&str; 2] = ["192.168.56.11", "fd00::11"];

fn parse_addr(text: &str) -> Addr {
    text.parse::<IpAddr>().unwrap().into()
}

/// Returns a replica that differs for every `number`, of each kind and family in turn.
fn build_replica(number: u16) -> Replica {
    let vip = parse_addr(VIPS[usize::from(number % 2)]);
    let port = Port::new(number);
    let route = match number % 5 {
        0 => FlowForwardingPath::Local,
        1 => FlowForwardingPath::Dsr(parse_addr("fd00::66")),
        2 => FlowForwardingPath::VipSnat(port),
        3 => FlowForwardingPath::NodeSnat,
        _ => {
            return Replica::Affinity(AffinityReplica {
                frontend: Frontend::new(vip, Port::new(80), 6),
                client: vip,
                backend: (vip, port),
                ticks_left: 10_800,
            });
        }
    };
    Replica::Flow(FlowReplica {
        tuple: Tuple::new(vip, port, vip, Port::new(80), 6),
        backend: (vip, Port::new(3000)),
        forwarding_path: route,
        state: FlowState(FlowState::REPLIED.0 | FlowState::CONFIRMED.0),
        idle_ticks: 7,
    })
}

struct Pair {
    table: BTreeMap<u32, Replica>,
    stream: OutboundStream,
    store: ReplicaStore,
    now: Instant,
    next_id: u64,
}

impl Pair {
    fn new(capacity: usize) -> Self {
        Self {
            table: BTreeMap::new(),
            stream: OutboundStream::new(0),
            store: ReplicaStore::new(capacity),
            now: Instant::now(),
            next_id: 1,
        }
    }

    fn set_entry(&mut self, index: u32, replica: Option<Replica>) {
        match replica {
            Some(replica) => self.table.insert(index, replica),
            None => self.table.remove(&index),
        };
        self.stream.record_change(index, replica.is_some());
    }

    /// Lets 100 ms pass and sends what is due. Two bits of `losses` per datagram say whether it and
    /// its acknowledgement are lost. Returns the number of datagrams.
    fn exchange_datagrams(&mut self, mut losses: u64) -> usize {
        self.now += Duration::from_millis(100);
        let mut count = 0;
        while let Some(datagram) = self
            .stream
            .next_datagram(self.now, |index| self.table.get(&index).copied())
        {
            assert!(datagram.len() <= MAX_PEER_PAYLOAD_LEN);
            let Some(Datagram::Updates(id, updates)) = protocol::decode_datagram(&datagram) else {
                panic!("{datagram:?}");
            };
            self.next_id += 1;
            if losses & 1 == 0 {
                let receipt =
                    self.store
                        .apply_updates((PEER, id.session), &updates, self.now, self.next_id);
                let ack = protocol::decode_datagram(&protocol::encode_ack(id, receipt.epoch));
                if let (Some(Datagram::Ack(id, epoch)), 0) = (ack, losses & 2) {
                    self.stream.on_ack(id, epoch, self.now);
                }
            }
            (losses, count) = (losses.rotate_right(2), count + 1);
        }
        count
    }

    /// Returns the number that each stored replica was made from, in the order of the indices.
    fn stored_numbers(&self) -> Vec<u16> {
        let vips: BTreeSet<Addr> = VIPS.map(parse_addr).into();
        let (replicas, _) = self
            .store
            .read_batch(PEER, &vips, (0, usize::MAX), self.now);
        replicas.iter().map(number_of).collect()
    }
}

fn number_of(replica: &Replica) -> u16 {
    match replica {
        Replica::Flow(flow) => flow.tuple.src_port.get(),
        Replica::Affinity(affinity) => affinity.backend.1.get(),
    }
}

#[derive(Clone, Debug)]
enum Event {
    Set(Vec<(u32, Option<u16>)>),
    Exchange { losses: u64 },
    RestartSender,
    RestartReceiver,
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => vec((0..100_u32, any::<Option<u16>>()), 0..80).prop_map(Event::Set),
        6 => any::<u64>().prop_map(|losses| Event::Exchange { losses }),
        1 => Just(Event::RestartSender),
        1 => Just(Event::RestartReceiver),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 128,
        rng_seed: RngSeed::Fixed(45),
        ..ProptestConfig::default()
    })]

    #[test]
    fn receiver_ends_with_the_senders_entries_after_losses_and_restarts(events in vec(any_event(), 0..30)) {
        let mut pair = Pair::new(1000);
        for event in events {
            match event {
                Event::Set(changes) => {
                    for (index, number) in changes {
                        pair.set_entry(index, number.map(build_replica));
                    }
                }
                Event::Exchange { losses } => drop(pair.exchange_datagrams(losses)),
                Event::RestartSender => {
                    pair.next_id += 1;
                    pair.stream = OutboundStream::new(pair.next_id);
                    pair.table.retain(|index, _| index % 2 == 0);
                    for &index in pair.table.keys() {
                        pair.stream.set_whether_peer_needs_entry(index, true);
                    }
                }
                Event::RestartReceiver => pair.store = ReplicaStore::new(1000),
            }
        }
        for _ in 0..25 {
            pair.exchange_datagrams(0);
        }
        let expected: Vec<u16> = pair.table.values().map(number_of).collect();
        prop_assert_eq!(pair.stored_numbers(), expected);
    }

    #[test]
    fn arbitrary_datagrams_do_not_panic_the_decoder(kind in 0..4_u8, rest in vec(0..20_u8, 0..120)) {
        protocol::decode_datagram(&[&[kind], &rest[..]].concat());
    }
}

#[test]
fn a_load_has_a_type_that_older_nodes_ignore() {
    let datagram = protocol::encode_load(70_000);
    assert_eq!(datagram, [3, 0, 1, 0x11, 0x70]);
    assert_eq!(
        protocol::decode_datagram(&datagram),
        Some(Datagram::Load(70_000))
    );
}

#[test]
fn every_kind_of_replica_survives_encoding() {
    let id = protocol::DatagramId {
        session: 1,
        sequence: 2,
    };
    let updates = (0..10).map(|number| (u32::from(number), Some(build_replica(number))));
    let updates: Vec<_> = updates.chain([(10, None)]).collect();
    let mut datagram = protocol::encode_updates_header(id);
    for update in &updates {
        let before = datagram.len();
        protocol::append_update(&mut datagram, update);
        assert!(datagram.len() - before <= protocol::MAX_UPDATE_LEN);
    }
    assert_eq!(
        protocol::decode_datagram(&datagram),
        Some(Datagram::Updates(id, updates))
    );
    assert_eq!(
        protocol::decode_datagram(&datagram[..datagram.len() - 1]),
        None
    );
}

#[test]
fn unchanged_entries_cost_one_datagram_a_second_and_no_entries_cost_none() {
    let mut pair = Pair::new(1000);
    let count_in_ten_seconds =
        |pair: &mut Pair| (0..100).map(|_| pair.exchange_datagrams(0)).sum::<usize>();
    assert_eq!(count_in_ten_seconds(&mut pair), 1);
    assert_eq!(count_in_ten_seconds(&mut pair), 0);
    (0..500).for_each(|number| pair.set_entry(number.into(), Some(build_replica(number))));
    pair.exchange_datagrams(0);
    assert_eq!(count_in_ten_seconds(&mut pair), 10);
}

#[test]
fn a_peer_that_does_not_answer_gets_one_datagram_at_a_time() {
    let mut pair = Pair::new(1000);
    (0..5000).for_each(|number| pair.set_entry(number.into(), Some(build_replica(number))));
    assert_eq!(pair.exchange_datagrams(u64::MAX), 32);
    assert_eq!(
        (0..10)
            .map(|_| pair.exchange_datagrams(u64::MAX))
            .sum::<usize>(),
        5
    );
}

#[test]
fn the_store_is_bounded_and_forgets_a_silent_peer() {
    let mut pair = Pair::new(10);
    (0..50).for_each(|number| pair.set_entry(number.into(), Some(build_replica(number))));
    pair.exchange_datagrams(0);
    assert_eq!(pair.stored_numbers().len(), 10);
    pair.store
        .remove_silent_peers(pair.now + Duration::from_secs(60));
    assert!(pair.stored_numbers().is_empty());
}

#[test]
fn a_full_store_is_a_finding_until_30_s_after_the_last_replica_that_found_no_room() {
    let mut pair = Pair::new(1);
    let find_id = |pair: &Pair, seconds| {
        let finding = pair
            .store
            .report_overflow(pair.now + Duration::from_secs(seconds));
        finding.map(|finding| finding.id())
    };
    pair.set_entry(0, Some(build_replica(0)));
    pair.exchange_datagrams(0);
    assert_eq!(find_id(&pair, 0), None);
    pair.set_entry(1, Some(build_replica(1)));
    pair.exchange_datagrams(0);
    assert_eq!(find_id(&pair, 29), Some(FindingId::ReplicaStoreFull));
    assert_eq!(find_id(&pair, 30), None);
}

#[test]
fn replication_completes_over_a_path_with_a_long_round_trip() {
    let mut pair = Pair::new(1000);
    (0..500).for_each(|number| pair.set_entry(number.into(), Some(build_replica(number))));
    let mut acks = BTreeMap::new();
    for _ in 0..100 {
        pair.now += Duration::from_millis(50);
        for id in acks.remove(&pair.now).unwrap_or_default() {
            pair.stream.on_ack(id, 1, pair.now);
        }
        let read = |index| pair.table.get(&index).copied();
        while let Some(datagram) = pair.stream.next_datagram(pair.now, read) {
            let Some(Datagram::Updates(id, _)) = protocol::decode_datagram(&datagram) else {
                panic!("{datagram:?}");
            };
            let due: &mut Vec<_> = acks
                .entry(pair.now + Duration::from_millis(400))
                .or_default();
            due.push(id);
        }
    }
    assert!(pair.stream.is_in_sync());
}

#[test]
fn a_stream_is_stalled_only_while_its_peer_acknowledges_nothing() {
    let mut pair = Pair::new(1000);
    pair.set_entry(0, Some(build_replica(0)));
    for (losses, expected) in [
        (0, None),
        (u64::MAX, Some(FindingId::ReplicationStalled)),
        (0, None),
    ] {
        for _ in 0..70 {
            pair.exchange_datagrams(losses);
        }
        let finding = pair.stream.report_stall(PEER, pair.now);
        assert_eq!(finding.map(|finding| finding.id()), expected);
    }
}
