//! Tests the flow tables when they are full, after an agent crash, and under concurrent access.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::fd::{AsFd, AsRawFd},
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    thread,
    time::Duration,
};

use aya::maps::Array;
use lb_common::{
    FlowBucket, PackedTableEntry, ReplyBucket, ReverseNatData,
    eviction::{DATAGRAM_ACTIVE_TICKS, TCP_ACTIVE_TICKS},
    flow_table::{BucketLayout, WAYS, flow_bucket_count},
};
use lb_datapath::FlowTables;
use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    unistd::Pid,
};

use crate::{
    common::clear_maps::bpf_syscall, nat_fast_path::establish_nat_flow, prelude::*,
    replicas::export_all,
};

/// The `max_flows` setting of these tests, small enough to fill the tables quickly.
const MAX_FLOWS: u32 = 200;
/// Size of a `FLOWS` bucket in 64-bit words.
const FLOW_BUCKET_WORDS: usize = FlowBucket::WORDS;
const REPLY_BUCKET_WORDS: usize = ReplyBucket::WORDS;
/// Number of entries that the `FLOWS` table has when it is sized for `MAX_FLOWS`.
const TABLE_CAPACITY: usize = (flow_bucket_count(MAX_FLOWS) * WAYS) as usize;

/// Returns a node with small flow tables and one round-robin service.
fn node_with_small_tables(backends: &[&str]) -> TestNode {
    TestNode::with_max_flows(&[rr_service(&[WEB_VIP], backends)], MAX_FLOWS)
}

/// Returns the SYN of flood client `n`, whose address differs from that of [`FamilyAddrs::client`].
fn flood_syn(n: u32) -> Packet {
    let client = format!("192.168.56.{}:{}", 2 + n % 7, 1_024 + n);
    tcp(&client, WEB_VIP, SYN)
}

pub(crate) fn register_tests() {
    case("flow table: established local and NAT flows survive a SYN flood").register(|| {
        assert_flows_survive_syn_flood(POD, ForwardLocal, TcEgress);
        assert_flows_survive_syn_flood(REMOTE, ForwardNat, first_hook());
    });
    case("flow table: when full, it keeps active connections and evicts idle ones").register(
        || {
            assert_only_idle_flows_are_evicted(true, TCP_ACTIVE_TICKS, "established");
            assert_only_idle_flows_are_evicted(false, DATAGRAM_ACTIVE_TICKS, "replied");
        },
    );
    case("flow table: an imported flow evicts as a new one does, and is counted if it is lost")
        .register(|| {
            let service = lb_model::Service {
                snat_source: Some(lb_model::SnatSourceKind::Vip),
                ..rr_service(&[WEB_VIP], &[REMOTE])
            };
            let services = [service, rr_service(&[&format!("{WEB_VIP}/udp")], &[REMOTE])];
            let mut owner = TestNode::new(&services);
            (0..40).for_each(|n| drop(establish_nat_flow(&mut owner, n)));
            let replicas = export_all(owner);
            let count_imported_and_lost = |heir: &TestNode| {
                let mut importer = heir.datapath.flows().create_replica_importer();
                let imported = replicas
                    .iter()
                    .filter(|replica| importer.import(replica, None).unwrap());
                (imported.count(), importer.take_lost_flows().len())
            };
            let mut heir = TestNode::with_max_flows(&services, MAX_FLOWS);
            for n in 0..1_000 {
                let (source, _) =
                    src_and_dst(&heir.send_unchecked(&udp(&V4.client_addr(n), WEB_VIP, b"?")));
                heir.send_unchecked(&udp(REMOTE, &source, b"!"));
            }
            assert_eq!(count_imported_and_lost(&heir), (40, 0));
            drop(heir);
            let mut heir = TestNode::with_max_flows(&services, MAX_FLOWS);
            fill_with_established_flows(&mut heir, false);
            assert_eq!(count_imported_and_lost(&heir), (0, 40));
            heir.wait(TICK * DATAGRAM_ACTIVE_TICKS);
            assert_eq!(count_imported_and_lost(&heir), (40, 40));
        });
    case("flow table: when full, it still forwards Maglev flows by DSR").register(|| {
        let mut node = node_with_small_tables(&[REMOTE]);
        let nat_service = rr_service(&[WEB_VIP], &[REMOTE]);
        let dsr_vip = "192.168.56.12:80";
        let dsr_service = lb_model::Service {
            algorithm: lb_common::Algorithm::Maglev,
            // Session affinity makes every flow ask for an entry.
            affinity_timeout: Some(Duration::from_secs(60)),
            ..with_dsr(rr_service(&[dsr_vip], &[REMOTE]))
        };
        node.set_services(&[nat_service, dsr_service]);
        fill_with_established_flows(&mut node, true);
        for flags in [SYN, ACK] {
            let segment = tcp(&V4.client_addr(0), dsr_vip, flags);
            node.assert_verdict(first_hook(), &segment, ForwardDsr);
        }
        assert!(evictions(&node).is_empty());
    });
    case("flow table: two CPUs racing with a sweep leak no entry and duplicate no flow")
        .register_expensive(race_two_cpus_against_sweep);
    case("flow table: FINs of both directions count although two CPUs see them at once")
        .register_expensive(race_fins_on_two_cpus);
    case("flow table: entries locked by a killed agent are freed by sweeps").register(|| {
        let mut node = node_with_small_tables(&[POD]);
        let clients = 0..40;
        clients
            .clone()
            .for_each(|n| drop(node.send_and_get_pod(&V4.tcp_to_vip(n, SYN))));
        assert_eq!(node.flow_and_reply_counts(), (40, 40));
        // Simulate agents that were killed while removing a flow entry and a reply entry.
        lock_first_entry::<FlowBucket, FLOW_BUCKET_WORDS>(
            &node,
            "FLOWS",
            0,
            PackedTableEntry::BUSY,
        );
        lock_first_entry::<ReplyBucket, REPLY_BUCKET_WORDS>(
            &node,
            "REPLIES",
            1,
            ReverseNatData::RELEASED,
        );
        let mut sweeper = node.datapath.flows().create_flow_garbage_collector();
        // The sweeps detect the locked entries, free them, and then remove the orphaned reply
        // entry.
        for _ in 0..3 {
            sweeper.sweep().unwrap();
        }
        assert_eq!(
            count_locked_entries::<FlowBucket, FLOW_BUCKET_WORDS>(&node, "FLOWS"),
            0
        );
        assert_eq!(
            count_locked_entries::<ReplyBucket, REPLY_BUCKET_WORDS>(&node, "REPLIES"),
            0
        );
        assert_eq!(node.datapath.open_flow_tables().iter().count(), 39);
        // The affected clients can connect again.
        clients.for_each(|n| drop(node.send_and_get_pod(&V4.tcp_to_vip(n, SYN))));
        assert_eq!(node.datapath.open_flow_tables().iter().count(), 40);
    });
    case("flow table: partly created tables are recreated at the new size").register(|| {
        let mut node = node_with_small_tables(&[POD]).restart_agent_after(|maps, options| {
            // Simulate an agent that was killed, or ran out of memory, between creating two maps.
            fs::remove_file(maps.join("FLOWS")).unwrap();
            options.max_flows = 10 * MAX_FLOWS;
        });
        node.set_services(&[rr_service(&[WEB_VIP], &[POD])]);
        (0..10 * MAX_FLOWS).for_each(|n| drop(node.send_unchecked(&flood_syn(n))));
        let expected = (10 * MAX_FLOWS) as usize;
        assert_eq!(node.flow_and_reply_counts(), (expected, expected));
    });
}

fn assert_flows_survive_syn_flood(backend: &str, verdict: Verdict, reply_hook: Hook) {
    let mut node = node_with_small_tables(&[backend]);
    let ingress = node.ingress_ifindex;
    let send_segment = |node: &mut TestNode, n, flags| {
        node.send_and_get_addrs(&V4.tcp_to_vip(n, flags), verdict).0
    };
    let is_reply_translated = |node: &mut TestNode, to: &str| {
        let reply = tcp(backend, to, SYN | ACK).to_bytes();
        let output = node
            .datapath
            .links
            .test_run(reply_hook, &reply, ingress)
            .unwrap();
        output.output_frame != reply
    };
    let sources: Vec<_> = (0..60).map(|n| send_segment(&mut node, n, SYN)).collect();
    for (n, source) in (0..).zip(&sources) {
        assert!(
            is_reply_translated(&mut node, source),
            "the reply matched no flow"
        );
        assert_eq!(send_segment(&mut node, n, ACK), *source);
    }
    let mut refused = 0;
    for syn in (0..3_000).map(flood_syn) {
        let output = node.send_unchecked(&syn);
        if output == syn.to_bytes() {
            // The reply table had no room for this flow, which happens once in several hundred
            // thousand flows.
            refused += 1;
            continue;
        }
        // The backend answers every SYN, but the handshake is never completed. (In NAT mode XDP
        // leaves the reply to TC, because the client's MAC address is unresolved.)
        is_reply_translated(&mut node, &src_and_dst(&output).0);
    }
    assert!(refused < 3, "{refused} refused");
    let (flows, replies) = node.flow_and_reply_counts();
    assert!(
        flows > TABLE_CAPACITY * 9 / 10 && flows <= TABLE_CAPACITY,
        "{flows} flows"
    );
    assert_eq!(flows, replies);
    assert_eq!(
        evictions(&node).values().sum::<u64>(),
        (3_060 - flows) as u64 - refused,
        "every missing flow is counted"
    );
    assert!(!evictions(&node).contains_key("established"));
    assert_eq!(
        node.datapath
            .open_flow_tables()
            .remove_reply_entries_without_flow(),
        0
    );
    for (n, source) in (0..).zip(&sources) {
        assert_eq!(send_segment(&mut node, n, ACK), *source, "connection {n}");
    }
}

/// Returns the eviction counters that are not zero, by state.
fn evictions(node: &TestNode) -> BTreeMap<&'static str, u64> {
    let mut counts = node
        .datapath
        .stats()
        .flow_eviction_counts_by_state()
        .unwrap();
    counts.retain(|_, count| *count > 0);
    counts
}

/// Establishes NAT flows until no entry is free. Returns a further packet of each flow, with the
/// SNAT source that the backend must see.
fn fill_with_established_flows(node: &mut TestNode, is_tcp: bool) -> Vec<(Packet, String)> {
    let packet = |src: &str, dst: &str, flags| match is_tcp {
        true => tcp(src, dst, flags),
        false => udp(src, dst, b"data"),
    };
    let mut flows = Vec::new();
    for port in 1_024..u16::MAX {
        let client = format!("192.168.56.2:{port}");
        let (source, _) = src_and_dst(&node.send_unchecked(&packet(&client, WEB_VIP, SYN)));
        if source != client {
            node.send_unchecked(&packet(REMOTE, &source, SYN | ACK));
            node.send_unchecked(&packet(&client, WEB_VIP, ACK));
            flows.push((packet(&client, WEB_VIP, ACK), source));
        }
        if flows.len() == TABLE_CAPACITY {
            return flows;
        }
    }
    panic!("only {} flows fit", flows.len());
}

fn assert_only_idle_flows_are_evicted(is_tcp: bool, active_ticks: u32, state: &str) {
    let frontends = [WEB_VIP, &format!("{WEB_VIP}/udp")];
    let services = frontends.map(|frontend| rr_service(&[frontend], &[REMOTE]));
    let mut node = TestNode::with_max_flows(&services, MAX_FLOWS);
    let flows = fill_with_established_flows(&mut node, is_tcp);
    let usage = node
        .datapath
        .flows()
        .open_flow_reader()
        .measure_usage()
        .unwrap();
    let capacity = TABLE_CAPACITY as u32;
    assert_eq!(
        (usage.unexpired_flow_count, usage.established_flow_count),
        (capacity, capacity)
    );
    assert_eq!(
        Vec::from_iter(usage.used_snat_port_count_by_pool.into_values()),
        [capacity]
    );
    let assert_forwarded = |node: &mut TestNode, flows: &[(Packet, String)]| {
        for (packet, source) in flows {
            assert_eq!(src_and_dst(&node.send_unchecked(packet)).0, *source);
        }
    };
    let is_syn_dropped = |node: &mut TestNode, n| {
        let syn = V4.tcp_to_vip(n, SYN);
        node.send_unchecked(&syn) == syn.to_bytes()
    };

    assert_forwarded(&mut node, &flows);
    node.wait(TICK * (active_ticks / 2));
    let drops = |node: &TestNode| {
        node.datapath
            .stats()
            .count_packets_with_verdict(TableFull)
            .unwrap()
    };
    let drops_before = drops(&node);
    assert!((0..50).all(|n| is_syn_dropped(&mut node, n)));
    assert_eq!(drops(&node), drops_before + 50);
    assert!(evictions(&node).is_empty());

    // A tenth of the flows send again, and the others become idle.
    let active = &flows[..flows.len() / 10];
    assert_forwarded(&mut node, active);
    node.wait(TICK * (active_ticks / 2));
    assert!(!is_syn_dropped(&mut node, 0));
    assert_eq!(evictions(&node), [(state, 1)].into());
    (1..500).for_each(|n| _ = is_syn_dropped(&mut node, n));
    assert_forwarded(&mut node, active);
}

/// Makes this thread run on the `number`th of its CPUs. A QEMU guest has one CPU online, and a container
/// may be confined to any.
fn pin_thread_to_cpu(number: usize) {
    let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap();
    let cpus = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu).unwrap());
    let mut set = CpuSet::new();
    set.set(cpus.cycle().nth(number).unwrap()).unwrap();
    sched_setaffinity(Pid::from_raw(0), &set).unwrap();
}

fn race_fins_on_two_cpus() {
    const FLOWS: u16 = 4000;
    let mut node = TestNode::with_max_flows(&[rr_service(&[WEB_VIP], &[REMOTE])], 16_384);
    let (hook, ingress) = (first_hook(), node.ingress_ifindex);
    let fd = node.datapath.links.program_fd(hook).unwrap();
    let fins = (0..FLOWS).map(|n| {
        let (source, _) = src_and_dst(&node.send_unchecked(&V4.tcp_to_vip(n, SYN)));
        [V4.tcp_to_vip(n, FIN | ACK), tcp(REMOTE, &source, FIN | ACK)]
    });
    let (fins, sent) = (Vec::from_iter(fins), AtomicU32::new(0));
    let send = |side: usize| {
        pin_thread_to_cpu(side);
        for (round, pair) in (1..).zip(&fins) {
            sent.fetch_add(1, Ordering::AcqRel);
            while sent.load(Ordering::Acquire) < 2 * round {
                thread::yield_now();
            }
            run_on_this_cpu(hook, &fd, &pair[side], ingress);
        }
    };
    thread::scope(|scope| _ = [0, 1].map(|side| scope.spawn(move || send(side))));
    let (flows, _) = node
        .datapath
        .flows()
        .open_flow_reader()
        .list_flows(usize::MAX)
        .unwrap();
    // On a busy host the first closed flows have expired by now. One that lost a FIN stays for an hour.
    let is_closed = Vec::from_iter(flows.iter().map(|entry| entry.flow.state.is_closed()));
    assert!(is_closed.contains(&true) && !is_closed.contains(&false));
}

fn race_two_cpus_against_sweep() {
    let mut node = node_with_small_tables(&[REMOTE, POD]);
    let hook = first_hook();
    let fd = node.datapath.links.program_fd(hook).unwrap();
    let ingress = node.ingress_ifindex;
    let records = node.datapath.open_flow_tables();
    let done = AtomicBool::new(false);
    let (sent, translated_replies) = (AtomicU32::new(0), AtomicU32::new(0));
    // Both CPUs send the same packets in lockstep, from more clients than the table can hold.
    let send = |cpu: usize| {
        pin_thread_to_cpu(cpu);
        for n in 0..5_000_u32 {
            sent.fetch_add(1, Ordering::AcqRel);
            while sent.load(Ordering::Acquire) < 2 * (n + 1) {
                thread::yield_now();
            }
            let port = 1_024 + n.wrapping_mul(2_654_435_761) % 600;
            let flags = if n % 3 == 0 { ACK } else { SYN };
            let segment = tcp(&format!("192.168.56.1:{port}"), WEB_VIP, flags);
            let (source, to) = src_and_dst(&run_on_this_cpu(hook, &fd, &segment, ingress));
            if to == REMOTE {
                // The backend replies while other flows are being inserted, removed and evicted.
                let reply = tcp(REMOTE, &source, ACK);
                let output = run_on_this_cpu(hook, &fd, &reply, ingress);
                if output != reply.to_bytes() {
                    let (source, to) = src_and_dst(&output);
                    assert_eq!(source, WEB_VIP);
                    assert!(to.starts_with("192.168.56.1:"), "{to}");
                    assert!((1_024..1_624).contains(&parse_addr(&to).port()), "{to}");
                    translated_replies.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    };
    thread::scope(|scope| {
        let sweeper = scope.spawn(|| {
            let mut removed = 0;
            while !done.load(Ordering::Relaxed) {
                let sample = records.iter().step_by(17);
                removed += sample.filter(|record| records.remove(record)).count();
                removed += records.remove_reply_entries_without_flow();
                // Sleep so that the senders have their two CPUs to themselves most of the time.
                thread::sleep(Duration::from_millis(1));
            }
            removed
        });
        let senders = [0, 1].map(|cpu| scope.spawn(move || send(cpu)));
        while !senders.iter().any(|sender| sender.is_finished()) {
            thread::sleep(Duration::from_millis(10));
        }
        // If one sender has panicked, the other threads must not wait for it.
        sent.store(u32::MAX / 2, Ordering::Release);
        done.store(true, Ordering::Relaxed);
        for sender in senders {
            sender.join().unwrap();
        }
        assert!(
            sweeper.join().unwrap() > 100,
            "the sweep did not overlap with the senders"
        );
    });
    let translated_replies = translated_replies.into_inner();
    assert!(
        translated_replies > 250,
        "{translated_replies} replies reached a client"
    );
    assert_tables_consistent(&records);
    // No entry may have stayed locked: new flows must be able to fill the whole table.
    (0..5_000).for_each(|n| drop(run_on_this_cpu(hook, &fd, &flood_syn(n), ingress)));
    assert_tables_consistent(&records);
    assert_eq!(
        records.iter().count(),
        TABLE_CAPACITY,
        "entries have leaked"
    );
}

/// Simulates a locked entry: overwrites word 0 or 1 of the first occupied entry of `map`.
fn lock_first_entry<B: BucketLayout, const WORDS: usize>(
    node: &TestNode,
    map: &str,
    word: usize,
    value: u64,
) {
    let mut table: Array<_, [u64; WORDS]> = node.datapath.open_map(map);
    let (index, mut bucket, way) = (0..table.len())
        .find_map(|index| {
            let bucket = table.get(&index, 0).unwrap();
            let is_occupied =
                |way: &usize| bucket[way * B::WORD0_STRIDE] & PackedTableEntry::OCCUPIED != 0;
            Some((index, bucket, (0..WAYS as usize).find(is_occupied)?))
        })
        .expect("an occupied entry");
    let offsets = [
        way * B::WORD0_STRIDE,
        B::WORD1_OFFSET + way * B::WORD1_STRIDE,
    ];
    bucket[offsets[word]] = value;
    table.set(index, &bucket, 0).unwrap();
}

/// Returns the number of entries in `map` that are locked for insertion or removal.
fn count_locked_entries<B: BucketLayout, const WORDS: usize>(node: &TestNode, map: &str) -> usize {
    let buckets: Array<_, [u64; WORDS]> = node.datapath.open_map(map);
    let entries = buckets.iter().map(Result::unwrap).flat_map(|bucket| {
        let first = move |way| bucket[way * B::WORD0_STRIDE];
        let second = move |way| bucket[B::WORD1_OFFSET + way * B::WORD1_STRIDE];
        (0..WAYS as usize).map(move |way| (first(way), second(way)))
    });
    let is_locked = |(first, second): &(u64, u64)| {
        *first == PackedTableEntry::BUSY
            || *first != PackedTableEntry::FREE && *second == ReverseNatData::RELEASED
    };
    entries.filter(is_locked).count()
}

/// Asserts that no flow tuple or reply tuple is stored twice, and that no reply entry is orphaned.
#[track_caller]
fn assert_tables_consistent(records: &FlowTables) {
    let entries: Vec<_> = records.iter().collect();
    let flows: BTreeSet<_> = entries.iter().map(|record| record.tuple).collect();
    assert_eq!(flows.len(), entries.len(), "duplicate flow entries");
    let replies: BTreeSet<_> = entries
        .iter()
        .filter_map(|record| record.reply_tuple)
        .collect();
    assert_eq!(
        replies.len(),
        entries.len(),
        "flows that share a reply tuple"
    );
    assert_eq!(
        records.remove_reply_entries_without_flow(),
        0,
        "orphaned reply entries"
    );
}

/// The layout of `union bpf_attr` for BPF_PROG_TEST_RUN.
#[repr(C)]
#[derive(Default)]
struct TestRunAttr {
    prog_fd: u32,
    retval: u32,
    data_size_in: u32,
    data_size_out: u32,
    data_in: u64,
    data_out: u64,
    repeat: u32,
    duration: u32,
    ctx_size_in: u32,
    ctx_size_out: u32,
    ctx_in: u64,
    ctx_out: u64,
    unused_fields: [u32; 4],
}

/// Runs the program of `hook` on this thread's CPU, with a packet from the interface `ingress`. Returns
/// the output frame.
fn run_on_this_cpu(hook: Hook, program: &impl AsFd, packet: &Packet, ingress: u32) -> Vec<u8> {
    const BPF_PROG_TEST_RUN: i64 = 10;
    let frame = packet.to_bytes();
    // The context has the layout of `struct xdp_md`, or of `struct __sk_buff` up to its `ifindex`.
    let context: &[u32] = match hook {
        Xdp => &[0, frame.len() as u32, 0, ingress, 0, 0],
        _ => &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, ingress],
    };
    let mut out = vec![0_u8; frame.len() + 256];
    let mut attributes = TestRunAttr {
        prog_fd: program.as_fd().as_raw_fd().cast_unsigned(),
        data_size_in: frame.len() as u32,
        data_size_out: out.len() as u32,
        data_in: frame.as_ptr() as u64,
        data_out: out.as_mut_ptr() as u64,
        ctx_size_in: size_of_val(context) as u32,
        ctx_in: context.as_ptr() as u64,
        ..TestRunAttr::default()
    };
    bpf_syscall(BPF_PROG_TEST_RUN, &mut attributes).unwrap();
    out.truncate(attributes.data_size_out as usize);
    out
}
