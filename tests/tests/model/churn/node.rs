//! A node with a loaded datapath, and the operations that its agent would perform on that datapath.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    time::Duration,
};

use lb_common::{Hook, config::DEFAULT_SNAT_PORTS};
use lb_compile::{compile, image::MapImage};
use lb_datapath::{Datapath, Options, ProgTestRunOutput};
use lb_model::{DesiredState, DeviceFacts, NodeFacts, Snat};

use crate::lan;

pub(crate) struct Node {
    pub(crate) name: &'static str,
    pub(crate) addr: Ipv4Addr,
    pub(crate) mac: [u8; 6],
    // `None` only while the agent restarts.
    datapath: Option<Datapath>,
    pub(crate) image: MapImage,
    pin_dir: PathBuf,
    /// The time of the simulated clock.
    now: Duration,
}

impl Node {
    pub(crate) fn new(name: &'static str, addr: Ipv4Addr, mac: [u8; 6]) -> Self {
        let pins = format!("/sys/fs/bpf/naru-churn-{}-{name}", std::process::id());
        let mut node = Self {
            name,
            addr,
            mac,
            datapath: None,
            image: MapImage::default(),
            pin_dir: pins.into(),
            now: Duration::from_secs(1000),
        };
        lb_datapath::check_bpf_prerequisites(&node.pin_dir)
            .expect("this kernel cannot load the program");
        node.restart_agent();
        node
    }

    /// Closes the datapath and reopens it from its pins, as an agent does after it was killed.
    pub(crate) fn restart_agent(&mut self) {
        self.datapath = None;
        let options = Options {
            pin_dir: self.pin_dir.clone(),
            max_flows: 1 << 19,
            connection_drain_period: Duration::ZERO,
            simulated_start_time: Some(self.now),
            ..Options::default()
        };
        self.datapath = Some(
            Datapath::open(lb_object::COMPRESSED_OBJECT, options).expect("cannot load the program"),
        );
    }

    fn datapath(&mut self) -> &mut Datapath {
        self.datapath.as_mut().expect("the datapath is not open")
    }

    pub(crate) fn apply_desired_state(&mut self, desired: &DesiredState) {
        let facts = self.node_facts();
        let in_use = self.datapath().services.snapshot_live_map_state();
        self.image =
            compile(desired, &facts, &in_use).expect("the service does not fit into the maps");
        let image = self.image.clone();
        self.datapath()
            .apply(&image)
            .expect("cannot write the maps");
    }

    /// Takes over `vip` from its previous owner.
    pub(crate) fn take_over_vip(&mut self, vip: Ipv4Addr, previous_owner: Ipv4Addr) {
        let previous_owners = BTreeMap::from([(vip.into(), previous_owner.into())]);
        let gained = BTreeSet::from([vip.into()]);
        let result = self
            .datapath()
            .set_previous_vip_owners(&previous_owners, &gained);
        result.expect("cannot write the maps");
    }

    /// Clears the previous owner of every VIP.
    pub(crate) fn forget_previous_owners(&mut self) {
        let result = self
            .datapath()
            .set_previous_vip_owners(&BTreeMap::new(), &BTreeSet::new());
        result.expect("cannot write the maps");
    }

    /// Does the agent's periodic work at the end of a drain window: ends the windows of changed
    /// slots and sweeps the flow table.
    pub(crate) fn end_drain_window(&mut self) {
        // The timers count in tenths of a second, and freed indices are reused after two seconds.
        self.now += Duration::from_millis(750);
        let now = self.now;
        let datapath = self.datapath();
        datapath.set_simulated_time(now);
        datapath
            .services
            .apply_expired_drain_timers()
            .expect("cannot write the maps");
        let swept = datapath
            .flows()
            .create_flow_garbage_collector()
            .sweep()
            .expect("tables");
        datapath
            .services
            .disable_flow_lookups_for_drained_slots(&swept.drained_slots);
    }

    pub(crate) fn run_program(&mut self, hook: Hook, frame: &[u8]) -> ProgTestRunOutput {
        let uplink = lan::uplink_ifindex();
        let output = self.datapath().links.test_run(hook, frame, uplink);
        output.expect("BPF_PROG_TEST_RUN rejected the frame")
    }

    /// Describes this node's flow entry for the connection from `ip` and `port`.
    pub(crate) fn describe_flow_entry(&mut self, ip: IpAddr, port: u16) -> String {
        let (flows, _) = self
            .datapath()
            .flows()
            .open_flow_reader()
            .list_flows(usize::MAX)
            .expect("cannot read the flow table");
        let entry = flows
            .iter()
            .find(|flow| flow.tuple.src.to_ip() == ip && flow.tuple.src_port.get() == port);
        match entry {
            None => "no flow entry".to_owned(),
            Some(flow) => format!(
                "backend {} is {:?}",
                flow.flow.backend,
                flow.backend.map(|backend| backend.addr)
            ),
        }
    }

    pub(crate) fn flow_entry_count(&mut self) -> usize {
        let (flows, _) = self
            .datapath()
            .flows()
            .open_flow_reader()
            .list_flows(usize::MAX)
            .expect("cannot read the flow table");
        flows.len()
    }

    /// Returns the number of stateless slots and the total number of slots.
    pub(crate) fn stateless_slot_counts(&mut self) -> (usize, usize) {
        self.datapath().services.count_stateless_slots()
    }

    fn node_facts(&self) -> NodeFacts {
        let uplink = DeviceFacts {
            name: "uplink".into(),
            snat_v4: Some(Snat::on_host_address(self.addr.into(), DEFAULT_SNAT_PORTS)),
            mac: self.mac,
            has_native_xdp: true,
            ..DeviceFacts::default()
        };
        let peers = lan::all_nodes().filter(|(name, _)| name != self.name);
        NodeFacts {
            node_name: self.name.to_owned(),
            vips_can_move_between_nodes: true,
            host_addresses: BTreeSet::from([self.addr.into()]),
            on_link_peer_addresses: peers.map(|(name, addr)| (name, addr.into())).collect(),
            devices: BTreeMap::from([(lan::uplink_ifindex(), uplink)]),
            ..NodeFacts::default()
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.datapath = None;
        if let Err(error) = lb_datapath::detach_and_unpin_all(&self.pin_dir) {
            eprintln!("{}: {error}", self.pin_dir.display());
        }
    }
}
