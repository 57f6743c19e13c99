//! All that the agent knows, in parts. A part knows its own matter and those that its methods are
//! given; what takes several of them stands in [`super::reconcile`] and [`super::report`].

use std::{collections::BTreeSet, net::IpAddr};

use lb_common::AddressUse;
use lb_model::Prefixes;
use lb_node::{
    announce::Announcer,
    datapath::{Datapath, Lease},
    net::Network,
};
use lb_source::Source;

use super::{
    Options,
    address::{assign::Addresses, dhcp::Leases},
    apply::InForce,
    health::Health,
    host::{links::Links, netlink_cache::Survey, pods::Pods},
    monitor::{
        health_node_port::Probes, health_ports::HealthPorts, healthz::Healthz, notify::Hook,
        warnings::Warnings,
    },
    peer::{members::Cluster, reachability::Peers},
    persist::Memory,
    selftest::path_probe::Trips,
    source::Wanted,
    vip::{bgp::Routers, conflicts::Acd, election_state::Ownership},
};
use crate::{health::Checker, k8s::status::StatusWriter};

/// The agent's state, in the order of the pipeline.
pub(super) struct State {
    pub(super) options: Options,
    /// What the source wants.
    pub(super) wanted: Wanted,
    /// Who has which address of the pools.
    pub(super) addresses: Addresses,
    /// Addresses that DHCP servers have granted.
    pub(super) leases: Leases,
    /// The IPv6 prefixes of this node.
    pub(super) prefixes: Prefixes,
    /// Who answers its health check.
    pub(super) health: Health,
    /// The other nodes.
    pub(super) cluster: Cluster,
    /// Those of them that frames can be handed over to.
    pub(super) peers: Peers,
    /// The host's ends of pods' cables.
    pub(super) pods: Pods,
    /// The interfaces.
    pub(super) links: Links,
    /// What the kernel said of the network.
    pub(super) survey: Survey,
    /// What the maps hold.
    pub(super) in_force: InForce,
    /// Who else on the LAN has addresses.
    pub(super) acd: Acd,
    /// What this node announces.
    pub(super) ownership: Ownership,
    /// Whom it tells of it by BGP.
    pub(super) routers: Routers,
    /// Whether clients are served by it.
    pub(super) trips: Trips,
    /// What is in the way.
    pub(super) warnings: Warnings,
    /// What outlives the agent beside the kernel side.
    pub(super) memory: Memory,
    pub(super) network: Network,
    pub(super) datapath: Datapath,
    /// Until when the program answers for what is claimed.
    pub(super) lease: Lease,
    pub(super) announcer: Announcer,
    pub(super) probes: Probes,
    /// What is answered in kube-proxy's place.
    pub(super) healthz: Healthz,
    /// Writes into a cluster what this node announces.
    pub(super) cluster_status: Option<StatusWriter>,
    /// Tells the administrator's program of it.
    pub(super) hook: Option<Hook>,
}

/// The addresses that a node may announce as far as its maps say.
pub(super) fn announceable(datapath: &Datapath) -> BTreeSet<IpAddr> {
    let all = datapath.addresses();
    all.filter(|(_, usage)| usage.contains(AddressUse::ANNOUNCED))
        .map(|(addr, _)| addr.to_ip())
        .collect()
}

impl State {
    /// Of an agent that has done nothing yet.
    pub(super) fn new(
        options: Options,
        mut datapath: Datapath,
        lease: Lease,
        network: Network,
        announcer: Announcer,
        memory: Memory,
        checker: Checker,
    ) -> Self {
        let cluster_status = match &options.source {
            Source::Cluster(cluster) => {
                Some(StatusWriter::start(cluster.clone(), options.node.clone()))
            }
            _ => None,
        };
        let hook = options.notify.clone().map(|program| {
            let left = datapath.claims().into_keys().collect();
            Hook::start(program, options.node.clone(), left)
        });
        let health_ports = HealthPorts::new(options.kube_proxy.as_ref(), &mut datapath);
        Self {
            wanted: Wanted::new(&options.source),
            addresses: Addresses::default(),
            leases: Leases::new(memory.leases.clone()),
            prefixes: Prefixes::new(),
            health: Health::new(checker),
            cluster: Cluster::new(&options, &memory),
            peers: Peers::default(),
            pods: Pods::default(),
            links: Links::default(),
            survey: Survey::default(),
            in_force: InForce::inherited(&datapath),
            acd: Acd::new(&datapath.claims()),
            ownership: Ownership::default(),
            routers: Routers::new(announceable(&datapath)),
            trips: Trips::default(),
            warnings: Warnings::default(),
            memory,
            network,
            datapath,
            lease,
            announcer,
            probes: Probes::new(health_ports.clone()),
            healthz: Healthz::new(health_ports, options.kube_proxy.clone()),
            cluster_status,
            hook,
            options,
        }
    }
}
