//! Attaches programs to the host side of pod veth pairs, so that pod traffic can bypass the host's
//! network stack.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use lb_node::{datapath::Datapath, net::NetlinkClient};

use super::links::HostInterfaces;

/// Interval between scans of the pod veths. Polling is needed because no notification arrives when
/// another program attaches beside Naru's.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// The host-side veths of the local pods, as of the last scan.
#[derive(Default)]
pub(crate) struct PodVeths {
    /// For each veth by name, the reason why its packets cannot bypass the host's stack, or `None`
    /// if they can.
    pub(crate) host_stack_bypass_blockers: BTreeMap<String, Option<&'static str>>,
    last_scan_at: Option<Instant>,
}

impl PodVeths {
    pub(crate) fn is_scan_due(&self) -> bool {
        self.last_scan_at
            .is_none_or(|last_scan_at| last_scan_at.elapsed() >= SCAN_INTERVAL)
    }

    /// Attaches to the pod veths the BPF programs that let pod traffic bypass the host's network
    /// stack, except where a qdisc, a TC filter or another BPF program needs to see every packet.
    pub(crate) async fn sync_attachments(
        &mut self,
        links: &HostInterfaces,
        network: &NetlinkClient,
        datapath: &mut Datapath,
    ) {
        self.last_scan_at = Some(Instant::now());
        match scan_and_attach_pod_veths(links, network, datapath).await {
            Ok(bypass_blockers) => self.host_stack_bypass_blockers = bypass_blockers,
            // A veth may have disappeared during the scan. The kernel reports that, which triggers
            // another scan.
            Err(error) => tracing::debug!("attaching to pod veths: {error}"),
        }
    }
}

async fn scan_and_attach_pod_veths(
    links: &HostInterfaces,
    network: &NetlinkClient,
    datapath: &mut Datapath,
) -> anyhow::Result<BTreeMap<String, Option<&'static str>>> {
    let attached = links.attached_interfaces();
    let pods = links.by_index.values();
    let pods = pods
        .filter(|link| link.is_veth_to_other_netns && link.up && !attached.contains(&link.index));
    let pods: Vec<_> = pods.collect();
    let with_tc_filters = match pods.is_empty() {
        true => BTreeSet::new(),
        false => network.interfaces_with_tc_hooks().await?,
    };
    let mut bypass_blockers = BTreeMap::new();
    let mut eligible = BTreeMap::new();
    for link in pods {
        let reason = if datapath.bypasses_stack_despite_foreign_tc() {
            None
        } else if link.has_qdisc {
            Some("a queue limits its rate")
        } else if with_tc_filters.contains(&link.index) {
            Some("other TC filters are attached")
        } else {
            None
        };
        if reason.is_none() {
            eligible.insert(link.index, link.name.clone());
        }
        bypass_blockers.insert(link.name.clone(), reason);
    }
    for index in datapath.attach_to_pod_veths(&eligible)? {
        if let Some(name) = eligible.get(&index) {
            bypass_blockers.insert(name.clone(), Some("other BPF programs are attached"));
        }
    }
    Ok(bypass_blockers)
}
