//! Two nodes with small flow tables, and what their agents would do.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddrV4},
    path::PathBuf,
    thread,
    time::Duration,
};

use etherparse::PacketBuilder;
use lb_common::{Hook, Protocol};
use lb_datapath::{Datapath, Options, PreloadedPrograms};
use lb_model::{
    DesiredState, DeviceFacts, Endpoint, EndpointCondition, Frontend, NodeFacts, Service,
    ServiceName, Snat, SnatSourceKind,
};
use nix::{
    net::if_::if_nametoindex,
    sched::{CloneFlags, unshare},
};

/// The address that moves between the nodes. It is the SNAT source of its flows, so they can follow it.
const MOVING_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 11);
/// The address that stays on the second node, whose table is therefore full before a takeover.
const FIXED_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 12);
pub(crate) const RESOLVERS: [SocketAddrV4; 2] = [
    SocketAddrV4::new(MOVING_VIP, 53),
    SocketAddrV4::new(FIXED_VIP, 53),
];
pub(crate) const SYSLOG: SocketAddrV4 = SocketAddrV4::new(FIXED_VIP, 514);
pub(crate) const VPN: SocketAddrV4 = SocketAddrV4::new(MOVING_VIP, 1194);
pub(crate) const WEB: SocketAddrV4 = SocketAddrV4::new(MOVING_VIP, 80);
const SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 1, 0, 1), Ipv4Addr::new(10, 1, 0, 2)];
const ROUTER_MAC: [u8; 6] = [2, 0, 0, 0, 9, 9];
const XDP_TX: u32 = 3;

/// The protocol of a packet, with the flags that it needs for TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Datagram,
    Syn,
    SynAck,
    Ack,
}

/// The source and the destination of a packet.
pub(crate) type Addresses = (SocketAddrV4, SocketAddrV4);

struct Node {
    addr: Ipv4Addr,
    mac: [u8; 6],
    datapath: Datapath,
    /// Dropped after the datapath, which locks the directory.
    _pins: Pins,
}

struct Pins(PathBuf);

pub(crate) struct Lan {
    nodes: [Node; 2],
    owner_of_moving_vip: usize,
    uplink: u32,
    pub(crate) now: Duration,
    pub(crate) is_growing: bool,
}

impl Lan {
    /// Moves the thread into a new network namespace, in which a router leads to all clients and servers.
    pub(crate) fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace needs root");
        for line in [
            "link add uplink type veth peer name far",
            "addr add 192.168.56.250/24 dev uplink",
            "link set uplink up",
            "link set far up",
            "neigh add 192.168.56.254 lladdr 02:00:00:00:09:09 dev uplink nud permanent",
            "route add default via 192.168.56.254",
        ] {
            naru_tests::ip(line);
        }
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("cannot enable forwarding");
        let now = Duration::from_secs(1000);
        let mut lan = Self {
            nodes: [1, 2].map(|number| Node::new(number, now)),
            owner_of_moving_vip: 0,
            uplink: if_nametoindex("uplink").expect("the uplink does not exist"),
            now,
            is_growing: false,
        };
        lan.set_health_of_resolver(true);
        lan
    }

    /// Writes the services to both nodes. The health concerns the first server of the resolvers.
    pub(crate) fn set_health_of_resolver(&mut self, is_healthy: bool) {
        let frontends = [RESOLVERS[0], RESOLVERS[1], SYSLOG, VPN, WEB];
        let services = frontends.map(|frontend| {
            let has_failed = !is_healthy && RESOLVERS.contains(&frontend);
            (
                ServiceName(format!("crowding/{frontend}")),
                build_service(frontend, has_failed),
            )
        });
        let desired = DesiredState {
            services: services.into(),
            ..DesiredState::default()
        };
        for node in &mut self.nodes {
            let uplink = DeviceFacts {
                snat_v4: Some(Snat::on_host_address(node.addr.into(), 61_000..=61_127)),
                mac: node.mac,
                has_native_xdp: true,
                ..DeviceFacts::default()
            };
            let facts = NodeFacts {
                vips_can_move_between_nodes: true,
                host_addresses: BTreeSet::from([node.addr.into()]),
                devices: BTreeMap::from([(self.uplink, uplink)]),
                ..NodeFacts::default()
            };
            let live = node.datapath.services.snapshot_live_map_state();
            let image = lb_compile::compile(&desired, &facts, &live).unwrap();
            node.datapath.apply(&image).unwrap();
        }
    }

    pub(crate) fn wait(&mut self, time: Duration) {
        self.now += time;
        for node in &self.nodes {
            node.datapath.set_simulated_time(self.now);
        }
    }

    pub(crate) fn sweep_flows(&self) {
        for node in &self.nodes {
            node.datapath
                .flows()
                .create_flow_garbage_collector()
                .sweep()
                .unwrap();
        }
    }

    pub(crate) fn start_growth(&mut self) {
        for node in &mut self.nodes {
            node.datapath.resize_maps_if_needed();
            assert!(node.datapath.is_resizing_maps());
        }
        self.is_growing = true;
    }

    pub(crate) fn finish_growth(&mut self) {
        for node in &mut self.nodes {
            while node.datapath.is_resizing_maps() {
                let delay = node.datapath.resize_maps_if_needed().unwrap_or_default();
                thread::sleep(delay.min(Duration::from_millis(20)));
            }
            assert_eq!(node.datapath.last_resize_failure(), None);
        }
        self.is_growing = false;
    }

    /// Lets the other node take over the moving address, with the flows that its owner replicates.
    pub(crate) fn move_vip(&mut self) {
        let mut exporter = self.nodes[self.owner_of_moving_vip]
            .datapath
            .flows()
            .create_replica_exporter();
        self.owner_of_moving_vip = 1 - self.owner_of_moving_vip;
        let heir = &mut self.nodes[self.owner_of_moving_vip].datapath;
        heir.set_previous_vip_owners(&BTreeMap::new(), &[MOVING_VIP.into()].into())
            .unwrap();
        let mut importer = heir.flows().create_replica_importer();
        let indices = exporter.scan_for_changed_entries(|_| false).unwrap();
        let replicas = indices
            .into_iter()
            .filter_map(|index| exporter.read_replica(index));
        for replica in replicas.filter(|replica| replica.vip() == MOVING_VIP.into()) {
            importer.import(&replica, None).unwrap();
        }
    }

    pub(crate) fn count_evictions(&self) -> u64 {
        let counts = self.nodes.iter().map(|node| {
            node.datapath
                .stats()
                .flow_eviction_counts_by_state()
                .unwrap()
        });
        counts.flat_map(BTreeMap::into_values).sum()
    }

    /// Sends a packet to the node that has its destination. Returns the addresses with which that node sends a packet on.
    pub(crate) fn send(
        &mut self,
        kind: Kind,
        (source, destination): Addresses,
    ) -> Option<Addresses> {
        let node = &mut self.nodes[match *destination.ip() {
            MOVING_VIP => self.owner_of_moving_vip,
            _ => 1,
        }];
        let ip = PacketBuilder::ethernet2(ROUTER_MAC, node.mac).ipv4(
            source.ip().octets(),
            destination.ip().octets(),
            64,
        );
        let (from, to, mut frame) = (source.port(), destination.port(), Vec::new());
        let written = match kind {
            Kind::Datagram => ip.udp(from, to).write(&mut frame, b"data"),
            Kind::Syn => ip.tcp(from, to, 1, 1024).syn().write(&mut frame, &[]),
            Kind::SynAck => ip
                .tcp(from, to, 1, 1024)
                .syn()
                .ack(2)
                .write(&mut frame, &[]),
            Kind::Ack => ip.tcp(from, to, 2, 1024).ack(2).write(&mut frame, &[]),
        };
        written.unwrap();
        let output = node
            .datapath
            .links
            .test_run(Hook::Xdp, &frame, self.uplink)
            .unwrap();
        let frame = &output.output_frame;
        let read_address = |ip: usize, port: usize| {
            let octets: [u8; 4] = frame[ip..ip + 4].try_into().unwrap();
            SocketAddrV4::new(
                octets.into(),
                u16::from_be_bytes([frame[port], frame[port + 1]]),
            )
        };
        let is_refusal = read_address(30, 36) == source || frame[23] == 1;
        (output.return_code == XDP_TX && !is_refusal)
            .then(|| (read_address(26, 34), read_address(30, 36)))
    }
}

fn build_service(frontend: SocketAddrV4, has_first_server_failed: bool) -> Service {
    let protocol = if frontend == WEB {
        Protocol::Tcp
    } else {
        Protocol::Udp
    };
    let endpoints = SERVERS.map(|server| {
        let condition = match has_first_server_failed && server == SERVERS[0] {
            true => EndpointCondition::Unhealthy,
            false => EndpointCondition::Ready,
        };
        (
            SocketAddrV4::new(server, frontend.port()).into(),
            Endpoint {
                condition,
                ..Endpoint::default()
            },
        )
    });
    Service {
        frontends: [Frontend::new(frontend.into(), protocol)].into(),
        endpoints: endpoints.into(),
        snat_source: (*frontend.ip() == MOVING_VIP).then_some(SnatSourceKind::Vip),
        ..Service::default()
    }
}

impl Node {
    fn new(number: u8, now: Duration) -> Self {
        let pins =
            Pins(format!("/sys/fs/bpf/naru-crowding-{}-{number}", std::process::id()).into());
        lb_datapath::check_bpf_prerequisites(&pins.0).expect("this kernel cannot load the program");
        let options = Options {
            pin_dir: pins.0.clone(),
            initial_flows: 700,
            max_flows: 1_400,
            preallocated_map_groups: [].into(),
            preloaded_programs: PreloadedPrograms::None,
            simulated_start_time: Some(now),
            ..Options::default()
        };
        Self {
            addr: Ipv4Addr::new(192, 168, 56, number),
            mac: [2, 0, 0, 0, 1, number],
            datapath: Datapath::open(lb_object::COMPRESSED_OBJECT, options)
                .expect("cannot load the program"),
            _pins: pins,
        }
    }
}

impl Drop for Pins {
    fn drop(&mut self) {
        if let Err(error) = lb_datapath::detach_and_unpin_all(&self.0) {
            eprintln!("{}: {error}", self.0.display());
        }
    }
}
