//! Loads Naru's datapath with generated services into a candidate's network namespace.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use lb_common::{Algorithm, Family, ForwardingMode, Protocol, Tuple, config, maglev};
use lb_compile::compile;
use lb_datapath::{AttachMode, Datapath, FlowTables, Options};
use lb_model::{
    DesiredState, DeviceFacts, Endpoint, EndpointCondition, Frontend, NodeFacts, Service,
    ServiceName, Snat,
};

use super::{
    net::{
        self, IDLE_VIP_SUBNET, LOCAL_POD_SUBNET, NODE_MAC, POD_PORT, REMOTE_POD_SUBNET,
        SERVICE_PORT, count_services_with_traffic,
    },
    netns::{NodeNamespace, UPLINK},
};
use crate::{args::ServiceAndBackendCounts, card::Card};

/// The bpffs mount point under which each benchmark node pins its maps.
const BPFFS_ROOT: &str = "/sys/fs/bpf";
/// Prefix of the pin directory names. The benchmark's PID follows it.
const PIN_DIR_PREFIX: &str = "naru-bench-";

/// The card, services and flow table capacity with which Naru's datapath is set up.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeSpec {
    /// The algorithm of the services that receive traffic. Idle services use round robin, because
    /// the slot map cannot hold ten thousand Maglev tables.
    pub(crate) algorithm: Algorithm,
    pub(crate) mode: ForwardingMode,
    pub(crate) card: Card,
    pub(crate) family: Family,
    pub(crate) size: ServiceAndBackendCounts,
    pub(crate) max_flows: u32,
}

/// Naru's datapath, configured with services and attached to the uplink.
pub(crate) struct NaruNode {
    datapath: Datapath,
    pin_dir: PathBuf,
}

impl NaruNode {
    /// Loads, configures and attaches the datapath. `name` becomes part of the pin directory and
    /// must be unique among the nodes that exist at the same time.
    pub(crate) fn new(namespace: &NodeNamespace, name: &str, spec: NodeSpec) -> Result<Self> {
        let pin_dir =
            Path::new(BPFFS_ROOT).join(format!("{PIN_DIR_PREFIX}{}-{name}", std::process::id()));
        lb_datapath::check_bpf_prerequisites(&pin_dir)?;
        let datapath = Datapath::open(
            lb_object::COMPRESSED_OBJECT,
            Options {
                pin_dir: pin_dir.clone(),
                max_flows: spec.max_flows,
                connection_drain_period: Duration::ZERO,
                // The package and the DaemonSet give `--cgroup`, which keeps more code in the programs.
                serves_internal_clients: true,
                ..Options::default()
            },
        )?;
        // From here on, `Drop` removes the pin directory if a step fails.
        let mut node = Self { datapath, pin_dir };
        let services = (0..spec.size.services).map(|number| {
            let name = ServiceName(format!("bench/web-{number:05}:80"));
            (name, generate_service(&spec, number))
        });
        let desired = DesiredState {
            services: services.collect(),
            ..DesiredState::default()
        };
        let facts = node_facts(namespace.uplink_ifindex, &spec);
        let image = compile(
            &desired,
            &facts,
            &node.datapath.services.snapshot_live_map_state(),
        )?;
        node.datapath.apply(&image)?;
        // The drain window is zero, so the backends are stable at once and their replies need no
        // flow entries.
        node.datapath.services.apply_expired_drain_timers()?;
        // Run the initial sweep, as an agent does, to establish that no flow entries of an earlier
        // agent exist.
        node.datapath
            .flows()
            .create_flow_garbage_collector()
            .sweep()?;
        let mode = match spec.card {
            Card::NativeXdp => AttachMode::Native,
            Card::Ordinary => AttachMode::Tc,
        };
        node.datapath
            .attach(UPLINK, namespace.uplink_ifindex, Some(mode))?;
        Ok(node)
    }

    /// Removes the entries of these flows, as the agent does once they have expired.
    pub(crate) fn remove_flows(&self, clients: impl Iterator<Item = Tuple>) -> Result<()> {
        let tables = FlowTables::open(&self.pin_dir)?;
        for flow in clients.filter_map(|client| tables.get(&client)) {
            ensure!(tables.remove(&flow), "an idle flow has changed");
        }
        Ok(())
    }
}

impl Drop for NaruNode {
    fn drop(&mut self) {
        // Removing the pins is enough: the kernel frees maps and programs with their last file
        // descriptor and the namespace.
        if let Err(error) = std::fs::remove_dir_all(&self.pin_dir) {
            eprintln!(
                "naru-bench: cannot remove {}: {error}",
                self.pin_dir.display()
            );
        }
    }
}

/// Removes the pin directories left behind by benchmark processes that were killed.
pub(crate) fn remove_stale_pin_dirs() -> Result<()> {
    // If the bpffs directory does not exist, there is nothing to remove.
    for entry in std::fs::read_dir(BPFFS_ROOT).into_iter().flatten() {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let rest = name
            .strip_prefix(PIN_DIR_PREFIX)
            .and_then(|rest| rest.split_once('-'));
        let owner_has_exited = rest.is_some_and(|(pid, _)| !Path::new("/proc").join(pid).exists());
        if owner_has_exited {
            std::fs::remove_dir_all(&path).with_context(|| path.display().to_string())?;
        }
    }
    Ok(())
}

fn generate_service(spec: &NodeSpec, number: u32) -> Service {
    let NodeSpec { family, size, .. } = *spec;
    let is_active = number < count_services_with_traffic(size);
    // A node holds only a limited number of pods, so the backends of idle services are always
    // remote.
    let (pods, node) = match spec.mode {
        ForwardingMode::Local if is_active => (LOCAL_POD_SUBNET, "nuc01"),
        ForwardingMode::Local | ForwardingMode::Nat | ForwardingMode::Dsr => {
            (REMOTE_POD_SUBNET, "nuc02")
        }
    };
    // Pods start at host number 2, as in `Subnet::first_pod_address`.
    let first = 2 + number * size.backends_per_service;
    let endpoints = (first..first + size.backends_per_service).map(|n| {
        let endpoint = Endpoint {
            weight: 1,
            condition: EndpointCondition::Ready,
            node: Some(node.to_owned()),
            name: None,
            hints: None,
        };
        (
            SocketAddr::new(pods.host_address(family, n), POD_PORT),
            endpoint,
        )
    });
    let addr = if is_active {
        net::vip_of_service(family, number)
    } else {
        IDLE_VIP_SUBNET.host_address(family, number)
    };
    Service {
        frontends: BTreeSet::from([Frontend {
            addr: SocketAddr::new(addr, SERVICE_PORT),
            protocol: Protocol::Tcp,
            last_port: None,
        }]),
        algorithm: if is_active {
            spec.algorithm
        } else {
            Algorithm::RoundRobin
        },
        maglev_slots: maglev::DEFAULT_SLOTS,
        endpoints: endpoints.collect(),
        remote_forwarding_mode: if spec.mode == ForwardingMode::Dsr {
            ForwardingMode::Dsr
        } else {
            ForwardingMode::Nat
        },
        ..Service::default()
    }
}

fn node_facts(uplink_ifindex: u32, spec: &NodeSpec) -> NodeFacts {
    let snat = |family| {
        let address = net::node_address(family);
        Some(Snat::on_host_address(address, config::DEFAULT_SNAT_PORTS))
    };
    let uplink_facts = DeviceFacts {
        name: UPLINK.to_owned(),
        snat_v4: snat(Family::V4),
        snat_v6: snat(Family::V6),
        mac: NODE_MAC,
        has_native_xdp: spec.card == Card::NativeXdp,
        ..DeviceFacts::default()
    };
    let node_addresses = [Family::V4, Family::V6].map(net::node_address);
    NodeFacts {
        node_name: "nuc01".to_owned(),
        host_addresses: BTreeSet::<IpAddr>::from(node_addresses),
        on_link_peer_addresses: BTreeMap::from([(
            "nuc02".to_owned(),
            net::peer_node_address(spec.family),
        )]),
        devices: BTreeMap::from([(uplink_ifindex, uplink_facts)]),
        ..NodeFacts::default()
    }
}
