//! The step of a reconcile that selects the interfaces and attaches to them. It runs before the maps are
//! written, so a new backend's interface is attached before the backend gets a connection.

use std::collections::{BTreeMap, BTreeSet};

use kube_core::{Selector, SelectorExt};
use lb_common::Mode;
use lb_model::{Desired, Node};
use lb_node::{
    datapath::AttachMode,
    net::{NetError, Snapshot},
};

use crate::agent::{
    host::{discovery::Evidence, interfaces},
    state::{State, announceable},
};

impl State {
    /// Selects the interfaces for a starting agent. Returns those to write into the maps before anything is
    /// attached, each with whether it runs native XDP. For a new interface that is known only after attaching.
    pub(crate) async fn select_first_interfaces(
        &mut self,
        snapshot: &Snapshot,
    ) -> anyhow::Result<BTreeMap<u32, bool>> {
        let inherited = self.datapath.attached_interfaces()?;
        if interfaces::is_auto(&self.options.interfaces) {
            let mut announced = BTreeSet::new();
            if self.survey.defaults(&self.network).await?.is_empty() {
                announced.extend(self.datapath.claims().into_values().flatten());
            }
            self.links
                .discovery
                .inherit(&inherited, &announced, snapshot);
        }
        for (&index, device) in &self.in_force.image.devices {
            for source in [device.snat_v4, device.snat_v6] {
                self.links.note_source(index, source.addr.to_ip(), snapshot);
            }
        }
        self.select_interfaces(snapshot).await?;
        let mut first: BTreeSet<u32> = self.links.selected().collect();
        // Traffic is flowing, so an additional interface must wait until it is attached.
        if !first.is_disjoint(&inherited) {
            first.retain(|index| inherited.contains(index));
        }
        // A native program stays native. If the maps said otherwise for a moment, TC ingress would process
        // packets that XDP has already rewritten.
        let keeps_native = |index: u32| {
            let device = self.in_force.image.devices.get(&index);
            self.options.attach != AttachMode::Generic
                && inherited.contains(&index)
                && device.is_some_and(|device| device.xdp_redirect != 0)
        };
        Ok(first
            .into_iter()
            .map(|index| (index, keeps_native(index)))
            .collect())
    }

    /// Brings the selection of interfaces up to date with the services and the routes.
    pub(crate) async fn select_interfaces(&mut self, snapshot: &Snapshot) -> Result<(), NetError> {
        let (survey, network) = (&mut self.survey, &self.network);
        let assigned = self.addresses.assigned();
        if let Some(desired) = assigned {
            let backends = &mut survey.backends;
            backends
                .update(&desired.services, &self.options.node, network)
                .await?;
        } else {
            // The source is invalid, and the previous agent's backends stay in force.
            let backends = self.in_force.image.backends.values();
            let remote = backends.filter(|backend| backend.mode() == Mode::Nat);
            let remote = remote.map(|backend| backend.addr.to_ip()).collect();
            survey.backends.insert(remote, true, network).await?;
            let announceable = announceable(&self.datapath);
            survey.backends.frontends.extend(announceable);
        }

        let unknown = Node::default();
        let node = assigned.and_then(|desired| desired.nodes.get(&self.options.node));
        let node = node.unwrap_or(&unknown);
        let selects = |selectors: &[Selector]| {
            selectors.is_empty() || selectors.iter().any(|one| one.matches(&node.labels))
        };
        let mut bgp_interfaces = BTreeSet::new();
        let routers = assigned.iter().flat_map(|desired| desired.routers.values());
        for router in routers.filter(|router| selects(&router.node_selectors)) {
            if let Some(name) = &router.interface {
                let link = snapshot.links.values().find(|link| link.name == *name);
                bgp_interfaces.extend(link.map(|link| link.index));
            } else if router.vrf.is_none() {
                let route = survey.nodes.to(network, router.address.ip()).await?;
                bgp_interfaces.extend(route.egress);
            }
        }
        let advertised = assigned
            .iter()
            .flat_map(|desired| desired.advertisements.values())
            .filter(|advertisement| selects(&advertisement.node_selectors))
            .flat_map(|advertisement| advertisement.interfaces.iter().map(String::as_str));

        let defaults = survey.defaults(network).await?;
        let evidence = Evidence {
            defaults: &defaults,
            backends: &survey.backends,
            node_addresses: node.addresses.clone(),
            bgp_interfaces,
            advertised: advertised.collect(),
        };
        self.links
            .select(&self.options.interfaces, snapshot, &evidence);
        Ok(())
    }

    /// Keeps new flows away from backends that none of the `attached` interfaces leads to.
    pub(crate) fn exclude_unreachable(&self, desired: &mut Desired, attached: &BTreeSet<u32>) {
        let peers = &self.peers;
        let is_dsr_peer = |node: &str| {
            peers.tunnels.contains_key(node) || peers.addresses().any(|(name, _)| name == node)
        };
        self.survey.backends.exclude_unreachable(
            desired,
            &self.options.node,
            attached,
            is_dsr_peer,
        );
    }
}
