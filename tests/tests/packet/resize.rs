//! Tests the resizing of the maps, and an agent that dies in the middle of it.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    sync::atomic::{AtomicU32, Ordering},
    thread::sleep,
    time::{Duration, Instant},
};

use aya::maps::{Array, HashMap, Map, MapData};
use lb_common::{
    ServiceClient, SessionAffinityEntry, Setting,
    config::MAX_AFFINITY_CLIENTS,
    flow_table::{WAYS, flow_bucket_count},
    hash::reduce_to_range,
};
use lb_datapath::MapGroup;

use crate::prelude::*;

const SMALL: u32 = 300;
const LARGE: u32 = 5_000;
const FLOW_TABLE_PINS: [&str; 3] = ["FLOWS", "ENDS", "REPLIES"];

/// The source and destination after NAT of each open connection, by the number of its client.
type Connections = BTreeMap<u16, (String, String)>;

fn start_node(max_flows: u32) -> TestNode {
    let service = rr_service(&[WEB_VIP], &[REMOTE, "192.168.56.102:3001"]);
    TestNode::with_max_flows(&[service], max_flows)
}

fn client_address(client: u16) -> String {
    format!("192.168.56.1:{}", 2_000 + client)
}

fn send_segment(node: &mut TestNode, client: u16, flags: u8) -> (String, String) {
    src_and_dst(&node.send_unchecked(&tcp(&client_address(client), WEB_VIP, flags)))
}

fn open_connection(node: &mut TestNode, connections: &mut Connections, client: u16) {
    connections.insert(client, send_segment(node, client, SYN));
}

/// Asserts that each connection is translated as before in both directions, and that there is no
/// other flow.
fn assert_connections_continue(node: &mut TestNode, connections: &Connections) {
    let count = connections.len();
    assert_eq!(node.flow_and_reply_counts(), (count, count));
    for (&client, (source, backend)) in connections {
        let reply = tcp(backend, source, SYN | ACK);
        let translated = src_and_dst(&node.send_unchecked(&reply));
        assert_eq!(translated, (WEB_VIP.to_owned(), client_address(client)));
        assert_eq!(send_segment(node, client, ACK), connections[&client]);
    }
    // This also compares the verdict with that of a dry run, which must know the flow.
    let segment = tcp(&client_address(0), WEB_VIP, ACK);
    assert_eq!(
        node.send_and_get_addrs(&segment, ForwardNat),
        connections[&0]
    );
}

fn has_size(node: &TestNode, max_flows: u32) -> bool {
    node.datapath.open_flow_tables().capacity() == flow_bucket_count(max_flows) * WAYS
}

fn check_removed_affinity() {
    const SUCCESSOR: &str = "192.168.56.102:3001";
    /// A size that no datapath of the pool has, because those may have grown their maps already.
    static UNUSED_SIZE: AtomicU32 = AtomicU32::new(2 * SMALL + 1);
    let build_services = |backend| {
        let mut sticky = rr_service(&[WEB_VIP], &[backend]);
        sticky.affinity_timeout = Some(Duration::from_secs(600));
        // The second service keeps the first backend open for new flows.
        [sticky, rr_service(&[V4.third_frontend], &[REMOTE])]
    };
    let node = TestNode::with_max_flows(&[], UNUSED_SIZE.fetch_add(1, Ordering::Relaxed));
    let mut staged_pin = PathBuf::new();
    let mut node = node.restart_agent_after(|_, options| {
        staged_pin = options.pin_dir.join("v2/AFFINITY");
    });
    node.set_services(&build_services(REMOTE));
    assert_eq!(send_segment(&mut node, 0, SYN).1, REMOTE);

    let importer = node.datapath.flows().create_replica_importer();
    importer.reserve_room_for_replicas(MAX_AFFINITY_CLIENTS);
    node.datapath.resize_maps_if_needed();
    assert!(node.datapath.is_resizing_maps());
    let find_copied_affinity = || {
        let map = Map::LruHashMap(MapData::from_pin(&staged_pin).ok()?);
        let map: HashMap<_, ServiceClient, SessionAffinityEntry> = map.try_into().unwrap();
        map.keys().next()?.ok()
    };
    // The build for arm64 guests has no lab, and thus none of its waits.
    let deadline = Instant::now() + Duration::from_secs(120);
    while find_copied_affinity().is_none() {
        assert!(Instant::now() < deadline, "the affinity is not copied");
        sleep(Duration::from_millis(5));
    }
    node.set_services(&build_services(SUCCESSOR));
    while node.datapath.is_resizing_maps() {
        sleep(node.datapath.resize_maps_if_needed().unwrap_or_default());
    }
    assert_eq!(node.datapath.last_resize_failure(), None);
    assert_eq!(send_segment(&mut node, 1, SYN).1, SUCCESSOR);
}

fn check_death_after_commit() {
    let mut node = start_node(SMALL).restart_agent_after(|maps, options| {
        let empty_tables = options.pin_dir.join("empty");
        fs::create_dir(&empty_tables).unwrap();
        for name in FLOW_TABLE_PINS {
            fs::rename(maps.join(name), empty_tables.join(name)).unwrap();
        }
    });
    let mut connections = Connections::new();
    (0..50).for_each(|client| open_connection(&mut node, &mut connections, client));
    let mut node = node.restart_agent_after(|_, options| {
        fs::rename(options.pin_dir.join("empty"), options.pin_dir.join("v3")).unwrap();
    });
    assert_eq!(node.flow_and_reply_counts(), (0, 0));
    node.datapath.copy_flows_of_interrupted_resize().unwrap();
    assert_connections_continue(&mut node, &connections);
}

fn check_eviction_before_growth() {
    let mut node = start_node(SMALL);
    node.stop_recording_outputs();
    let establish = |node: &mut TestNode, client| {
        let (source, backend) = send_segment(node, client, SYN);
        node.send_unchecked(&tcp(&backend, &source, SYN | ACK));
        send_segment(node, client, ACK);
    };
    (0..100).for_each(|client| establish(&mut node, client));
    node.wait(TICK * 3_600);
    for (may_grow, clients) in [(true, 100..700), (false, 700..750)] {
        node.datapath
            .write_setting(Setting::FlowTableMayGrow, may_grow.into());
        clients.for_each(|client| establish(&mut node, client));
        let evictions = node
            .datapath
            .stats()
            .flow_eviction_counts_by_state()
            .unwrap();
        assert_eq!(
            evictions.values().sum::<u64>() == 0,
            may_grow,
            "{evictions:?}"
        );
    }
}

fn check_dropped_syns_after_growth() {
    let mut pin = PathBuf::new();
    let mut node = start_node(SMALL).restart_agent_after(|maps, options| {
        for name in FLOW_TABLE_PINS {
            fs::remove_file(maps.join(name)).unwrap();
        }
        options.preallocated_map_groups.remove(&MapGroup::Flows);
        options.max_flows = 50_000;
        options.max_half_open_flow_growth_per_tick = 1_000;
        pin = options.pin_dir.join("v1/DROPPED_SYNS");
    });
    let open_buckets =
        || Array::<_, u64>::try_from(Map::Array(MapData::from_pin(&pin).unwrap())).unwrap();
    let hashes = (1..=100).map(|step| u64::MAX / 100 * step);
    let mut small = open_buckets();
    for hash in hashes.clone() {
        small
            .set(reduce_to_range(hash, small.len()), &hash, 0)
            .unwrap();
    }
    let importer = node.datapath.flows().create_replica_importer();
    importer.reserve_room_for_replicas(10_000);
    node.datapath.resize_maps_if_needed();
    while node.datapath.is_resizing_maps() {
        sleep(node.datapath.resize_maps_if_needed().unwrap_or_default());
    }
    let grown = open_buckets();
    assert!(grown.len() > small.len());
    for hash in hashes {
        assert_eq!(
            grown.get(&reduce_to_range(hash, grown.len()), 0).unwrap(),
            hash
        );
    }
}

pub(crate) fn register_tests() {
    case("resize: the flood defence remembers the SYNs that it has dropped")
        .register_expensive(check_dropped_syns_after_growth);
    case("resize: a full table that can still grow evicts no idle connection")
        .register_expensive(check_eviction_before_growth);
    case("resize: a session affinity that is removed during the copy stays removed")
        .register_expensive(check_removed_affinity);
    case("resize: during the switch, only new connections are dropped").register(|| {
        let mut node = V4.round_robin_node(&[REMOTE]);
        let translated = send_segment(&mut node, 0, SYN);
        node.datapath
            .write_setting(Setting::InsertsPausedUntil, u32::MAX.into());
        assert_eq!(send_segment(&mut node, 0, ACK), translated);
        send_segment(&mut node, 1, SYN);
        assert_eq!(
            node.datapath
                .stats()
                .count_packets_with_verdict(TupleClash)
                .unwrap(),
            1
        );
        assert_eq!(node.flow_and_reply_counts(), (1, 1));
        let client = &client_address(2);
        let source = node.assert_nat_forward(first_hook(), &udp(client, WEB_VIP, b"query"), REMOTE);
        node.assert_nat_reply(udp(REMOTE, &source, b"answer"), WEB_VIP, client);
        node.datapath.write_setting(Setting::InsertsPausedUntil, 1);
        send_segment(&mut node, 1, SYN);
        assert_eq!(node.flow_and_reply_counts(), (3, 3));
    });
    case("resize: the next agent takes over the flows that began after an unfinished switch")
        .register_expensive(check_death_after_commit);
    case("resize: flows that start, restart or end during the copy arrive as they are")
        .register_expensive(|| {
            let (mut node, mut connections) = (start_node(SMALL), Connections::new());
            (0..50).for_each(|client| open_connection(&mut node, &mut connections, client));
            let mut node = node.restart_agent_after(|_, options| {
                options.max_flows = LARGE;
                options.preallocated_map_groups.remove(&MapGroup::Flows);
            });
            let mut sweeper = node.datapath.flows().create_flow_garbage_collector();
            let mut exporter = node.datapath.flows().create_replica_exporter();
            node.datapath.resize_maps_if_needed();
            assert!(!node.datapath.is_resizing_maps());
            // With the flows of other nodes, the table would be more than a quarter full.
            let importer = node.datapath.flows().create_replica_importer();
            importer.reserve_room_for_replicas(50);
            node.datapath.resize_maps_if_needed();
            assert!(node.datapath.is_resizing_maps() && has_size(&node, SMALL));
            node.stop_recording_outputs();
            for client in (0..50).cycle() {
                // A new connection from the same port gets another backend or SNAT port.
                send_segment(&mut node, client, RST);
                open_connection(&mut node, &mut connections, client);
                if !connections.contains_key(&(100 + client)) {
                    open_connection(&mut node, &mut connections, 100 + client);
                }
                node.datapath.resize_maps_if_needed();
                if !node.datapath.is_resizing_maps() {
                    break;
                }
                sleep(Duration::from_millis(10));
            }
            assert_eq!(node.datapath.last_resize_failure(), None);
            assert!(has_size(&node, LARGE));
            (200..1_000).for_each(|client| open_connection(&mut node, &mut connections, client));
            assert_connections_continue(&mut node, &connections);

            // The exporter and the collector were created for the old tables.
            assert_eq!(
                exporter.scan_for_changed_entries(|_| true).unwrap().len(),
                connections.len()
            );
            node.set_services(&[]);
            assert_eq!(sweeper.sweep().unwrap().expired_flows, connections.len());
        });
    case("resize: a table that is too full stays, and a half-done switch is completed")
        .register_expensive(|| {
            let (mut node, mut connections) = (start_node(LARGE), Connections::new());
            (0..1_000).for_each(|client| open_connection(&mut node, &mut connections, client));
            let mut node = node.restart_agent_after(|maps, options| {
                // The agent was killed after it had moved FLOWS out of the committed directory.
                let committed = options.pin_dir.join("v3");
                fs::create_dir(&committed).unwrap();
                for name in ["ENDS", "REPLIES"] {
                    fs::rename(maps.join(name), committed.join(name)).unwrap();
                }
                options.max_flows = SMALL;
            });
            node.datapath.resize_maps_if_needed();
            assert!(!node.datapath.is_resizing_maps() && has_size(&node, LARGE));
            assert_connections_continue(&mut node, &connections);
            // The pool must not hand out this datapath as a small one.
            drop(node.restart_agent_after(|_, options| options.max_flows = LARGE));
        });
}
