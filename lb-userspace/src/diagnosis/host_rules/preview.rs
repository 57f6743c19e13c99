//! Finds the rules that a plain configuration would pass by, before an agent runs it.

use std::collections::BTreeSet;

use lb_datapath::read_legacy_tables;
use lb_findings::Finding;
use lb_linux::net::{
    NetlinkClient,
    nftables::{self, FilterTracer},
};
use lb_model::{DesiredState, NodeFacts};

use super::{bypassed, paths::Host};

/// Returns a finding for each service and chain of this host that would no longer filter its clients.
pub(crate) async fn preview_bypassed_rules(desired: &DesiredState) -> anyhow::Result<Vec<Finding>> {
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
    let (mut findings, mut reported) = (Vec::new(), BTreeSet::new());
    for forwarded in bypassed::list_forwarded_frontends(desired, &facts) {
        let ip = forwarded.frontend.addr.ip();
        let mut entrances = Vec::from_iter(host.served_interfaces.iter().copied());
        entrances.sort_by_key(|index| !snapshot.is_on_link(*index, ip));
        for ingress in entrances {
            if let Some((finding, packet)) = forwarded.report_bypassed_chain(
                &host,
                ingress,
                snapshot.is_on_link(ingress, ip),
                tracer,
            )? && reported.insert((
                forwarded.service.clone(),
                ip.is_ipv4(),
                finding.subject().map(str::to_owned),
            )) {
                findings.push(bypassed::offer_source_ranges(finding, &packet, tracer)?);
            }
        }
    }
    Ok(findings)
}
