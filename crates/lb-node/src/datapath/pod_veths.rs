//! Attaches the programs to the veths of pods and to the node veth, see [`lb_common::internal`].

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use aya::programs::{SchedClassifier, tc::TcAttachType};
use imbl::OrdMap;
use lb_common::{
    Addr, AddressRoles, Frontend, PodVeth,
    internal::{NodeVeth, PodCoverage},
};
use nix::net::if_::if_indextoname;

use super::{
    Datapath, DatapathError, Result,
    clsact::{self, FILTER_PIN_SUFFIX},
    load::{LINKS_DIR, TC_FROM_POD, TC_TO_POD, find_program, load_error},
    pins::POD_FILTER_INDEX_PREFIX,
    read::monotonic_now_ns,
    tc::{TcMechanism, attach_tcx_link},
    unpin,
};
use crate::net;

/// The programs for a veth, in attach order. Reverse NAT must work before the first DNAT.
pub(super) const VETH_PROGRAMS: [(&str, TcAttachType); 2] = [
    (TC_TO_POD, TcAttachType::Egress),
    (TC_FROM_POD, TcAttachType::Ingress),
];

/// Returns whether a link pin of this kind belongs to a program on a pod's veth or the node veth.
pub(super) fn is_pod_veth_link_kind(kind: &str) -> bool {
    let program = kind.strip_suffix(FILTER_PIN_SUFFIX).unwrap_or(kind);
    VETH_PROGRAMS.iter().any(|(name, _)| *name == program)
}

/// Returns the node veth if the programs pinned below `pin_dir` are attached to it.
pub(super) fn find_own_node_veth(pin_dir: &Path) -> Option<NodeVeth> {
    net::find_node_veth().filter(|veth| {
        [TcMechanism::Tcx, TcMechanism::Clsact]
            .map(|mechanism| veth_pin_path(pin_dir, TC_FROM_POD, veth.translating_end, mechanism))
            .iter()
            .any(|pin| pin.exists())
    })
}

/// Deletes the node veth. Sockets that are connected to an alias then stop working.
pub(super) fn delete_node_veth(veth: NodeVeth) -> Result<()> {
    net::delete_node_veth(veth).map_err(DatapathError::NodeVeth)
}

fn veth_pin_path(pin_dir: &Path, program: &str, ifindex: u32, mechanism: TcMechanism) -> PathBuf {
    pin_dir.join(LINKS_DIR).join(match mechanism {
        TcMechanism::Tcx => format!("{program}@{ifindex}"),
        TcMechanism::Clsact => {
            format!("{program}{FILTER_PIN_SUFFIX}@{POD_FILTER_INDEX_PREFIX}{ifindex}")
        }
    })
}

impl Datapath {
    /// Returns the mechanism by which the TC programs are attached on this kernel.
    pub fn tc_mechanism(&self) -> TcMechanism {
        self.options.tc_attach_mode.resolve_for_kernel()
    }

    /// Creates the node veth with these routes, or repairs it, and attaches the programs to it.
    pub fn set_up_node_veth(&mut self, routes: &[net::AliasRoute]) -> Result<()> {
        let veth = net::configure_node_veth().map_err(DatapathError::NodeVeth)?;
        self.attach_to_veth(veth.stack_end, &VETH_PROGRAMS[..1])?;
        self.attach_to_veth(veth.translating_end, &VETH_PROGRAMS[1..])?;
        self.maps.node_veth.set(0, veth.to_word());
        // The IPv4 route comes first, so that it exists even if IPv6 is disabled on new interfaces.
        let mut routes = routes.iter();
        routes
            .try_for_each(|route| net::replace_alias_route(route, veth))
            .map_err(DatapathError::NodeVeth)
    }

    /// Deletes the node veth that an earlier agent has left, if any.
    pub fn remove_node_veth(&mut self) -> Result<()> {
        self.maps.node_veth.set(0, NodeVeth::default().to_word());
        find_own_node_veth(&self.options.pin_dir).map_or(Ok(()), delete_node_veth)
    }

    /// Attaches the programs to the host ends of the given pod veths, by interface index, and
    /// detaches them from all other pods. Returns the error of each veth that exists but could not
    /// get the programs.
    pub fn attach_to_pod_veths(
        &mut self,
        veths: &BTreeMap<u32, PodVeth>,
    ) -> Result<Vec<DatapathError>> {
        let node_veth = NodeVeth::from_word(self.maps.node_veth.get(0));
        let node_veth_ends = [node_veth.stack_end, node_veth.translating_end];
        let mut kept: BTreeSet<u32> = veths.keys().copied().collect();
        kept.extend(node_veth_ends);
        self.detach_matching_links(|kind, index| {
            is_pod_veth_link_kind(kind) && !kept.contains(&index)
        })?;
        self.veths_with_own_programs
            .retain(|index| kept.contains(index));
        let mut entries: OrdMap<u32, PodVeth> = veths.clone().into();
        let bridges = veths.values().filter(|veth| veth.bridge != 0);
        entries.extend(bridges.map(|veth| (veth.bridge, PodVeth::default())));
        let before = self.maps.pod_veths.entries.clone();
        self.maps.pod_veths.apply_diff(&before, &entries)?;
        let failures = veths.keys().filter_map(|&index| {
            let failure = self.attach_to_veth(index, &VETH_PROGRAMS).err();
            failure.filter(|_| if_indextoname(index).is_ok())
        });
        let failures = failures.collect();
        let bypassing = veths.values().filter(|veth| veth.may_bypass_stack != 0);
        self.maps
            .attached_pod_count
            .set(0, bypassing.count() as u64);
        Ok(failures)
    }

    /// Attaches `programs` to a veth, or replaces those of a previous agent.
    fn attach_to_veth(
        &mut self,
        ifindex: u32,
        programs: &[(&'static str, TcAttachType)],
    ) -> Result<()> {
        let (mechanism, pin_dir) = (self.tc_mechanism(), &self.options.pin_dir);
        for &(program, direction) in programs {
            let pin = veth_pin_path(pin_dir, program, ifindex, mechanism);
            if self.veths_with_own_programs.contains(&ifindex) && pin.exists() {
                continue;
            }
            let interface = if_indextoname(ifindex).unwrap_or_default();
            let interface = interface.to_string_lossy();
            let classifier: &mut SchedClassifier = find_program(&mut self.ebpf, program)?;
            if classifier.fd().is_err() {
                classifier.load().map_err(load_error(program))?;
            }
            match mechanism {
                // DNAT comes first, so that a CNI's programs see the backend's address.
                TcMechanism::Tcx => {
                    let runs_first = direction == TcAttachType::Ingress;
                    attach_tcx_link(classifier, &interface, (direction, runs_first), &pin)
                }
                TcMechanism::Clsact => {
                    clsact::attach_filter(classifier, &interface, direction, &pin)
                }
            }
            .map_err(|reason| DatapathError::Attach {
                interface: interface.into_owned(),
                program,
                reason,
            })?;
            let other_mechanism = mechanism.other_mechanism();
            unpin::detach_and_remove(&veth_pin_path(pin_dir, program, ifindex, other_mechanism))?;
        }
        self.veths_with_own_programs.insert(ifindex);
        Ok(())
    }

    /// Reports to the socket programs that pods get the TC programs at most `attach_delay` after
    /// their veth appears, or with `None` that some pod lacks them. Call it every second.
    pub fn report_pod_coverage(&self, attach_delay: Option<Duration>) -> Result<()> {
        let now = Duration::from_nanos(monotonic_now_ns()?);
        let coverage = attach_delay.map_or(PodCoverage::NONE, |delay| {
            PodCoverage::new(now.saturating_sub(delay).as_nanos() as u64, delay.is_zero())
        });
        self.maps.pod_coverage.set(0, coverage.0);
        Ok(())
    }

    /// Leaves the pods that start from now on to the socket programs. Call it when the agent exits.
    pub fn stop_covering_new_pods(&self) {
        let coverage = PodCoverage(self.maps.pod_coverage.get(0));
        self.maps.pod_coverage.set(0, coverage.without_new_pods().0);
    }

    /// Rewrites the `CLUSTER_IPS` map from the current frontends and addresses.
    pub(super) fn sync_cluster_ips(&mut self) -> Result<()> {
        let is_cluster_ip = |frontend: &&Frontend| {
            let roles = self.maps.addresses.entries.get(&frontend.addr);
            frontend.addr != Addr::loopback(frontend.addr.family())
                && (!self.maps.frontends.entries.contains_key(*frontend)
                    || roles.is_some_and(|roles| roles.contains(AddressRoles::CLUSTER_IP)))
        };
        let frontends = self.maps.socket_lb_frontends.entries.keys();
        let cluster_ips = frontends
            .filter(is_cluster_ip)
            .map(|frontend| (frontend.addr, 1_u8));
        let cluster_ips: OrdMap<Addr, u8> = cluster_ips.collect();
        let before = self.maps.cluster_ips.entries.clone();
        self.maps.cluster_ips.apply_diff(&before, &cluster_ips)?;
        Ok(())
    }
}
