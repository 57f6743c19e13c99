//! Builds the path probes that pose as a client.

use std::net::{IpAddr, SocketAddr};

use lb_common::{Backend, Protocol};
use lb_model::Mac;
use lb_node::{
    datapath::{Datapath, TestPacket},
    path_probe::PathProbe,
};

use crate::agent::local_node::LocalNode;

/// The source of the probes' frames, which never leave the host. A sample lacks the client's own.
const CLIENT_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

/// Returns a probe from `client` to `frontend`, or `None` if no interface leads to clients.
pub(super) fn build_probe_posing_as(
    client: IpAddr,
    frontend: SocketAddr,
    node: &LocalNode,
) -> Option<PathProbe> {
    let links = node.host.links();
    let (_, ifindex) = links
        .interfaces_allowed_to_announce_vip(frontend.ip())
        .min_by_key(|(_, index)| {
            let is_on_link = links
                .list_subnets_of(*index)
                .any(|subnet| subnet.contains(&client));
            !is_on_link
        })?;
    let link = links.by_index.get(&ifindex)?;
    Some(PathProbe {
        ingress_index_name_and_mac: (ifindex, link.name.clone(), link.mac?),
        spoofed_client: (client, CLIENT_MAC),
        source_port: 1,
        frontend,
    })
}

/// Returns the backend that a dry run selects for `probe`.
pub(super) fn predict_backend(probe: &PathProbe, datapath: &mut Datapath) -> Option<Backend> {
    let (ifindex, _, mac) = probe.ingress_index_name_and_mac;
    let result = datapath.dry_run_packet(&TestPacket {
        client: (probe.spoofed_client.0, probe.source_port).into(),
        frontend: probe.frontend,
        protocol: Protocol::Tcp,
        ifindex,
        ingress_mac: mac.0,
    });
    // The periodic dry runs report why one fails.
    result.ok()?.backend
}
