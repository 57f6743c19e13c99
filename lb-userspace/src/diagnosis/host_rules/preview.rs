//! Finds the frontends of a plain configuration that this host's firewall shuts, before an agent runs it.

use lb_datapath::read_legacy_tables;
use lb_findings::Finding;
use lb_linux::net::{
    NetlinkClient,
    nftables::{self, FilterTracer},
};
use lb_model::{DesiredState, NodeFacts};

use super::{bypassed, paths::Host, shut};

/// Returns a finding for each frontend whose clients would all be kept out.
pub(crate) async fn preview_shut_frontends(desired: &DesiredState) -> anyhow::Result<Vec<Finding>> {
    let generation = nftables::read_generation();
    if let Err(error) = &generation {
        anyhow::ensure!(
            error.kind() != std::io::ErrorKind::PermissionDenied,
            "only root can read them"
        );
    }
    let tracer = &mut FilterTracer::open(generation.is_ok(), &read_legacy_tables()?)?;
    let snapshot = NetlinkClient::open()?.snapshot().await?;
    let facts = NodeFacts {
        host_addresses: snapshot.host_addresses(),
        client_facing_addresses: snapshot.global_addresses(&[]),
        ..NodeFacts::default()
    };
    let host = Host::describe_plain_host(&snapshot);
    let frontends = bypassed::list_forwarded_frontends(desired, &facts);
    let entrances = Vec::from_iter(host.served_interfaces.iter().copied());
    let shut = shut::report_shut_frontends(&frontends, &entrances, &host, tracer)?;
    Ok(shut.into_iter().map(|(_, finding)| finding).collect())
}
