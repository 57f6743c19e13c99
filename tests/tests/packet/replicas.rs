//! Tests what keeps connections alive when their VIP moves: replicas of flow entries, the VIP as the
//! SNAT source, and resets that are held back.

use std::{net::SocketAddr, time::Duration};

use lb_common::{Addr, Algorithm, FlowState};
use lb_compile::flow_failures::FlowFailures;
use lb_datapath::{FlowForwardingPath, Replica, ReplicaExporter};
use lb_model::{Service, SnatSourceKind};

use crate::prelude::*;

/// Source MAC address of frames that this node forwards to another node that serves them.
const OWN_FIRST_HOP_MAC: [u8; 6] = [0x6e, 0x61, 0x73, 0, 0, 0x65];

fn with_vip_snat(service: Service) -> Service {
    Service {
        snat_source: Some(SnatSourceKind::Vip),
        ..service
    }
}

fn hold_resets(node: &TestNode, family: &FamilyAddrs, duration: Duration) {
    let vip = Addr::from(parse_addr(family.vip).ip());
    let mut holds = node.datapath.flows().open_reset_suppression_handle();
    holds.suppress_resets_for_vips([vip], duration).unwrap();
}

fn read_changes(exporter: &mut ReplicaExporter) -> Vec<Option<Replica>> {
    let changed = exporter.scan_for_changed_entries(|_| false).unwrap();
    changed
        .iter()
        .map(|index| exporter.read_replica(*index))
        .collect()
}

/// Returns the replicas of all entries, and ends the node.
pub(crate) fn export_all(node: TestNode) -> Vec<Replica> {
    let mut exporter = node.datapath.flows().create_replica_exporter();
    read_changes(&mut exporter).into_iter().flatten().collect()
}

/// Imports replicas that the peer nuc02 has sent. Returns the number that changed the maps.
pub(crate) fn import_all(node: &TestNode, replicas: &[Replica]) -> usize {
    let origin = Some(parse_addr(REMOTE).ip().into());
    let mut importer = node.datapath.flows().create_replica_importer();
    let imported = replicas
        .iter()
        .filter(|replica| importer.import(replica, origin).unwrap());
    imported.count()
}

/// Opens connection `n` through a remote NAT backend. Returns the source that the backend sees.
fn open_nat_connection(node: &mut TestNode, family: &FamilyAddrs, n: u16, backend: &str) -> String {
    let source = node.assert_nat_forward(first_hook(), &family.tcp_to_vip(n, SYN), backend);
    let syn_ack = tcp(backend, &source, SYN | ACK);
    node.assert_nat_reply(syn_ack, family.vip, &family.client_addr(n));
    node.assert_nat_forward(first_hook(), &family.tcp_to_vip(n, ACK), backend);
    source
}

fn check_floating_address_as_source() {
    for family in FAMILIES {
        let (ip, server) = (parse_addr(family.vip).ip(), family.remote_backend);
        let services = [with_vip_snat(rr_service(&[family.vip], &[server]))];
        let mut owner = TestNode::with_floating_address(&services, ip);
        let source = open_nat_connection(&mut owner, &family, 0, server);
        assert_eq!(parse_addr(&source).ip(), ip);
        let replicas = export_all(owner);

        let mut successor = TestNode::with_floating_address(&services, ip);
        let reply = tcp(server, &source, ACK);
        let mut holds = successor.datapath.flows().open_reset_suppression_handle();
        holds.drop_unknown_dnat_replies_briefly().unwrap();
        successor.assert_verdict(first_hook(), &reply, RefusalSuppressed);
        // The host's own connections are not held back.
        let own = SocketAddr::new(ip, parse_addr(&source).port() ^ 1).to_string();
        successor.assert_unchanged(TcEgress, &tcp(&own, server, SYN), NotOurs);
        successor.assert_unchanged(first_hook(), &tcp(server, &own, SYN | ACK), HostPort);
        assert_eq!(import_all(&successor, &replicas), 1);
        successor.assert_nat_reply(reply, family.vip, &family.client_addr(0));
    }
}

fn check_reset_holds_on_floating_address() {
    for family in FAMILIES {
        let services = [rr_service(&[family.vip], &[family.remote_backend])];
        let mut node = TestNode::with_floating_address(&services, parse_addr(family.vip).ip());
        node.assert_unchanged(first_hook(), &family.tcp_to_vip(0, ACK), HostPort);
        hold_resets(&node, &family, Duration::from_secs(30));
        node.assert_verdict(first_hook(), &family.tcp_to_vip(1, ACK), RefusalSuppressed);
    }
}

fn check_hold_of_host_resets() {
    for family in FAMILIES {
        let (floating, client) = (parse_addr(family.vip).ip(), family.client_addr(0));
        let mut node = TestNode::with_floating_address(&[], floating);
        let mut holds = node.datapath.flows().open_reset_suppression_handle();
        let reset = tcp(family.vip, &client, RST);
        hold_resets(&node, &family, Duration::from_secs(30));
        node.assert_unchanged(TcEgress, &reset, NotOurs);
        holds
            .suppress_resets_of_host_stack([floating.into()], Duration::from_secs(30))
            .unwrap();
        node.assert_verdict(TcEgress, &reset, RefusalSuppressed);
        node.assert_unchanged(TcEgress, &tcp(family.vip, &client, RST | ACK), NotOurs);
        node.assert_unchanged(TcEgress, &tcp(family.remote_backend, &client, RST), NotOurs);
    }
}

pub(crate) fn register_tests() {
    case("replicas: a hold drops only the stack's resets of unknown connections to its address")
        .register(check_hold_of_host_resets);
    case("replicas: the stack gets no unknown connection of a held floating address")
        .register(check_reset_holds_on_floating_address);
    case("replicas: connections with a floating address as their source continue on another node")
        .register(check_floating_address_as_source);
    case("replicas: DSR connections with round robin continue on a node with other backend IDs")
        .register(check_dsr_connections);
    case("replicas: NAT connections continue if their source is the VIP")
        .register(check_vip_snat_connections);
    case("replicas: a NAT connection from the VIP continues on its backend's node")
        .register(check_vip_snat_to_local_backend);
    case("replicas: a NAT connection from a node's address is forwarded to that node")
        .register(check_node_snat_connections);
    case("replicas: a UDP flow is forwarded to the node that translates it, unless that node has failed")
        .register(check_node_snat_datagram_flows);
    case("replicas: only open connections are exported, and only when they change")
        .register(check_exported_changes);
    case("replicas: a replica replaces an inferred or older entry, and no other open one")
        .register(check_precedence);
    case("replicas: a replica replaces the entry of an ended connection from the same port")
        .register(check_reused_port);
    case("replicas: a replica replaces the entry of a handshake that the client has completed elsewhere")
        .register(check_abandoned_handshake);
    case("replicas: a handshake that the previous owner completes replaces the flow of its repeated SYN").register(check_repeated_syn_after_move);
    case("replicas: session affinity continues on another node").register(check_affinity);
    case("replicas: a held VIP resets no unknown connection until the hold ends")
        .register(check_reset_holds);
}

fn check_dsr_connections() {
    for family in FAMILIES {
        let service = with_dsr(rr_service(&[family.vip], &family.remote_pods));
        let mut owner = TestNode::new(std::slice::from_ref(&service));
        let backends = send_on_all_flows(&mut owner, &family, SYN);
        send_on_all_flows(&mut owner, &family, ACK);
        let replicas = export_all(owner);
        let other = rr_service(&[family.third_frontend], &family.local_pods);
        let mut successor = TestNode::new(std::slice::from_ref(&other));
        successor.set_services(&[other, service]);
        assert_eq!(import_all(&successor, &replicas), usize::from(FLOW_COUNT));
        assert_eq!(send_on_all_flows(&mut successor, &family, ACK), backends);
        assert_eq!(import_all(&successor, &replicas), 0);
        assert_eq!(export_all(successor).len(), usize::from(FLOW_COUNT));
    }
}

fn check_vip_snat_connections() {
    for family in FAMILIES {
        let backend = family.remote_backend;
        let services = [with_vip_snat(rr_service(&[family.vip], &[backend]))];
        let mut owner = TestNode::new(&services);
        let sources: Vec<String> = (0..FLOW_COUNT)
            .map(|n| open_nat_connection(&mut owner, &family, n, backend))
            .collect();
        for source in sources.iter().map(|source| parse_addr(source)) {
            assert!(source.ip() == parse_addr(family.vip).ip() && source.port() >= 32_768);
        }
        let replicas = export_all(owner);
        let mut successor = TestNode::new(&services);
        assert_eq!(import_all(&successor, &replicas), sources.len());
        // Existing connections outlast the setting.
        successor.set_services(&[rr_service(&[family.vip], &[backend])]);
        for (n, source) in (0..).zip(&sources) {
            for flags in [ACK, ACK, FIN | ACK] {
                let reply = tcp(backend, source, flags);
                successor.assert_nat_reply(reply, family.vip, &family.client_addr(n));
                let request = family.tcp_to_vip(n, flags);
                assert_eq!(
                    &successor.assert_nat_forward(first_hook(), &request, backend),
                    source
                );
            }
        }
        assert_eq!(successor.sweep_flows().orphaned_reply_entries_removed, 0);
    }
}

fn check_vip_snat_to_local_backend() {
    for family in FAMILIES {
        let (remote, pod) = (family.remote_backend, family.local_pods[0]);
        let mut owner = TestNode::new(&[with_vip_snat(rr_service(&[family.vip], &[remote]))]);
        let source = open_nat_connection(&mut owner, &family, 0, remote);
        let mut replicas = export_all(owner);
        let [Replica::Flow(flow)] = &mut replicas[..] else {
            panic!("{replicas:?}");
        };
        flow.backend.0 = parse_addr(pod).ip().into();
        let mut successor = TestNode::new(&[with_vip_snat(rr_service(&[family.vip], &[pod]))]);
        assert_eq!(import_all(&successor, &replicas), 1);
        for flags in [ACK, ACK, FIN | ACK] {
            let request = family.tcp_to_vip(0, flags);
            let translated = request.clone().with_src(&source).with_dst(pod);
            successor.assert_output(first_hook(), &request, ForwardLocal, &translated);
            let reply = tcp(pod, &source, flags);
            successor.assert_reverse_nat_to(&reply, family.vip, &family.client_addr(0));
        }
    }
}

fn check_node_snat_connections() {
    for family in FAMILIES {
        let services = [rr_service(&[family.vip], &[family.remote_backend])];
        let mut owner = TestNode::new(&services);
        open_nat_connection(&mut owner, &family, 0, family.remote_backend);
        let replicas = export_all(owner);
        let mut successor = TestNode::new(&services);
        // The entry takes precedence over the VIP's previous owner, and outlasts it.
        successor.take_over_from(Some("192.168.56.250"));
        let mut importer = successor.datapath.flows().create_replica_importer();
        let [old, new] =
            ["192.168.56.251:0", REMOTE].map(|node| Some(parse_addr(node).ip().into()));
        assert!(importer.import(&replicas[0], old).unwrap());
        assert!(!importer.import(&replicas[0], new).unwrap());
        importer.record_node_address_change(old, new);
        assert!(importer.import(&replicas[0], new).unwrap());
        let packet = family.tcp_to_vip(0, ACK);
        let forwarded = packet.clone().with_macs(OWN_FIRST_HOP_MAC, REMOTE_MAC);
        successor.assert_output(first_hook(), &packet, Returned, &forwarded);
        successor.take_over_from(None);
        assert_eq!(successor.sweep_flows().expired_flows, 0);
        successor.assert_output(first_hook(), &packet, Returned, &forwarded);
        assert_eq!(export_all(successor), []);
    }
}

fn check_node_snat_datagram_flows() {
    for family in FAMILIES {
        let (backend, client) = (family.remote_backend, &family.client_addr(0));
        let mut owner = family.round_robin_node(&[backend]);
        let query = udp(client, family.vip, b"query");
        let source = owner.assert_nat_forward(first_hook(), &query, backend);
        owner.assert_nat_reply(udp(backend, &source, b"answer"), family.vip, client);
        owner.assert_nat_forward(first_hook(), &query, backend);
        let replicas = export_all(owner);
        let mut successor = family.round_robin_node(&[backend]);
        let origin = Addr::from(parse_addr(REMOTE).ip());
        assert_eq!(import_all(&successor, &replicas), 1);
        let forwarded = query.clone().with_macs(OWN_FIRST_HOP_MAC, REMOTE_MAC);
        successor.assert_output(first_hook(), &query, Returned, &forwarded);
        let mut failures = FlowFailures::default();
        failures.dead_ends.failed_nodes.insert(origin);
        let mut importer = successor.datapath.flows().create_replica_importer();
        importer.set_nodes_dropping_datagrams(&failures.dead_ends);
        successor.audit_flows_during(failures);
        assert!(!importer.import(&replicas[0], Some(origin)).unwrap());
        successor.assert_nat_forward(first_hook(), &query, backend);
    }
}

fn check_exported_changes() {
    let mut node = TestNode::new(&[rr_service(&[WEB_VIP], &[REMOTE])]);
    let mut exporter = node.datapath.flows().create_replica_exporter();
    node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(1, SYN), REMOTE);
    assert_eq!(read_changes(&mut exporter), []);
    open_nat_connection(&mut node, &V4, 0, REMOTE);
    let changes = read_changes(&mut exporter);
    assert!(
        matches!(changes[..], [Some(Replica::Flow(flow))] if flow.forwarding_path == FlowForwardingPath::NodeSnat),
        "{changes:?}"
    );
    let packets = exporter.count_forwarded_packets().unwrap();
    node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(0, ACK), REMOTE);
    assert_eq!(exporter.count_forwarded_packets().unwrap(), packets + 1);
    assert_eq!(read_changes(&mut exporter), []);
    node.assert_nat_forward(first_hook(), &V4.tcp_to_vip(0, RST), REMOTE);
    assert_eq!(read_changes(&mut exporter), [None]);
    assert_eq!(
        exporter.scan_for_changed_entries(|_| true).unwrap().len(),
        1,
        "the open handshake"
    );
}

fn check_precedence() {
    let mut owner = TestNode::new(&[with_dsr(rr_service(&[WEB_VIP], &V4.remote_pods))]);
    let backends = send_on_all_flows(&mut owner, &V4, SYN);
    send_on_all_flows(&mut owner, &V4, ACK);
    let replicas = export_all(owner);
    let with_flows_changed = |state: FlowState, idle_ticks: u32| {
        let mut replicas = replicas.clone();
        for replica in &mut replicas {
            if let Replica::Flow(flow) = replica {
                (flow.state.0, flow.idle_ticks) = (flow.state.0 | state.0, idle_ticks);
            }
        }
        replicas
    };
    let services = [maglev_service(&[WEB_VIP], &V4.remote_pods)];
    let count = usize::from(FLOW_COUNT);
    // The entries take effect even in slots that need no flow lookup otherwise.
    let mut node = TestNode::with_shared_vips(&services).after_drain_window();
    assert_ne!(send_on_all_flows(&mut node, &V4, ACK), backends);
    let old = with_flows_changed(FlowState::NEW, 100);
    assert_eq!(import_all(&node, &old), count);
    assert_eq!(
        import_all(&node, &with_flows_changed(FlowState::INFERRED, 0)),
        0
    );
    assert_eq!(import_all(&node, &replicas), count);
    assert_eq!(import_all(&node, &old), 0);
    assert_eq!(send_on_all_flows(&mut node, &V4, ACK), backends);
    drop(node);
    // After a takeover from a node that is gone, the hash decides and entries are created.
    let mut node = TestNode::with_shared_vips(&services);
    node.take_over_from(Some("192.168.56.102"));
    node.take_over_from(None);
    assert_ne!(send_on_all_flows(&mut node, &V4, ACK), backends);
    assert_eq!(node.flow_and_reply_counts().0, count);
    assert_eq!(import_all(&node, &old), count);
    assert_eq!(send_on_all_flows(&mut node, &V4, ACK), backends);
}

fn check_reused_port() {
    let services = [with_dsr(rr_service(&[WEB_VIP], &V4.remote_pods))];
    let segment = |flags| V4.tcp_to_vip(0, flags);
    let mut interim_owner = TestNode::new(&services);
    interim_owner.send_and_get_backend(&V4.tcp_to_vip(1, SYN));
    let [_, backend] = [SYN, ACK].map(|flags| interim_owner.send_and_get_backend(&segment(flags)));
    let replicas = export_all(interim_owner);
    let mut owner = TestNode::new(&services);
    // The last segment belongs to the new connection, and has overtaken its replica.
    for flags in [SYN, ACK, FIN | ACK, ACK] {
        assert_ne!(owner.send_and_get_backend(&segment(flags)), backend);
    }
    assert_eq!(import_all(&owner, &replicas), 1);
    assert_eq!(owner.send_and_get_backend(&segment(FIN | ACK)), backend);
    assert_eq!(
        import_all(&owner, &replicas),
        0,
        "a late replica of the same connection"
    );
}

fn check_abandoned_handshake() {
    let services = [with_dsr(rr_service(&[WEB_VIP], &V4.remote_pods))];
    let segment = |flags| V4.tcp_to_vip(0, flags);
    let mut interim_owner = TestNode::new(&services);
    interim_owner.send_and_get_backend(&V4.tcp_to_vip(1, SYN));
    let [_, backend] = [SYN, ACK].map(|flags| interim_owner.send_and_get_backend(&segment(flags)));
    let replicas = export_all(interim_owner);
    let mut owner = TestNode::new(&services);
    assert_ne!(owner.send_and_get_backend(&segment(SYN)), backend);
    assert_eq!(import_all(&owner, &replicas), 1);
    assert_eq!(owner.send_and_get_backend(&segment(ACK)), backend);
}

fn check_affinity() {
    let services = [with_dsr(Service {
        affinity_timeout: Some(Duration::from_secs(600)),
        ..rr_service(&[WEB_VIP], &V4.remote_pods)
    })];
    let mut owner = TestNode::new(&services);
    let clients = [2, 3].map(|host| tcp(&format!("192.168.56.{host}:40000"), WEB_VIP, SYN));
    let backends = clients
        .each_ref()
        .map(|syn| owner.send_and_get_backend(syn));
    assert_ne!(backends[0], backends[1]);
    let replicas = export_all(owner);
    let mut successor = TestNode::new(&services);
    assert_eq!(import_all(&successor, &replicas), 2);
    for (syn, backend) in clients.iter().zip(backends).rev() {
        assert_eq!(successor.send_and_get_backend(syn), backend);
    }
}

fn check_repeated_syn_after_move() {
    for family in FAMILIES {
        let pod = family.local_pods[0];
        let mut node = TestNode::new(&[rr_service(&[family.vip], &[pod])]);
        node.take_over_from(Some("192.168.56.102"));
        hold_resets(&node, &family, Duration::from_secs(30));
        let syn_ack = |client| tcp(pod, &family.client_addr(client), SYN | ACK);
        node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
        node.assert_verdict(first_hook(), &family.tcp_to_vip(0, ACK), Returned);
        node.assert_verdict(TcEgress, &syn_ack(0), NotOurs);
        node.assert_verdict(first_hook(), &family.tcp_to_vip(0, ACK), Returned);

        node.assert_dnat_to_pod(&family.tcp_to_vip(1, SYN), pod);
        node.assert_reverse_nat(&syn_ack(1), family.vip);
        node.assert_dnat_to_pod(&family.tcp_to_vip(1, ACK), pod);
    }
}

fn check_reset_holds() {
    for family in FAMILIES {
        let (pod, client) = (family.local_pods[0], family.client_addr(0));
        let maglev_nat = Service {
            algorithm: Algorithm::Maglev,
            ..rr_service(&[family.second_frontend], &[family.remote_backend])
        };
        let mut node = TestNode::new(&[
            rr_service(&[family.vip], &[pod]),
            maglev_nat,
            rr_service(&[family.third_frontend], &[family.remote_backend]),
        ]);
        hold_resets(&node, &family, Duration::from_secs(30));
        let unknown = family.tcp_to_vip(1, ACK);
        node.assert_verdict(first_hook(), &unknown, RefusalSuppressed);
        let needs_new_port = tcp(&client, family.second_frontend, ACK);
        node.assert_verdict(first_hook(), &needs_new_port, RefusalSuppressed);
        node.assert_verdict(
            first_hook(),
            &tcp(&client, family.third_frontend, ACK),
            RefusedReset,
        );
        // A backend may still refuse a new connection, but not disown an existing one.
        node.assert_dnat_to_pod(&family.tcp_to_vip(0, SYN), pod);
        node.assert_reverse_nat(&tcp(pod, &client, RST | ACK), family.vip);
        node.assert_verdict(TcEgress, &tcp(pod, &client, RST), RefusalSuppressed);
        hold_resets(&node, &family, Duration::ZERO);
        // The hold lasts until the end of the current tick.
        node.wait(Duration::from_millis(1100));
        node.assert_verdict(first_hook(), &unknown, RefusedReset);
        // A node whose agent has just stopped holds the resets of all VIPs by itself.
        let lease = node.datapath.services.open_arp_deadline_handle();
        lease.renew(Duration::ZERO).unwrap();
        node.assert_verdict(first_hook(), &unknown, RefusalSuppressed);
        node.assert_verdict(TcEgress, &tcp(pod, &client, RST), RefusalSuppressed);
        lease.renew(Duration::from_secs(10)).unwrap();
        node.assert_verdict(first_hook(), &unknown, RefusedReset);
        lease.expire_now();
        node.assert_reverse_nat(&tcp(pod, &client, RST), family.vip);
    }
}
