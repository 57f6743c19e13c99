//! Turns a frontend such as `:80` into a node port, which follows the host's addresses.
//!
//! A floating address also becomes an ordinary frontend, so that every host is ready for it before it arrives.

use std::{collections::BTreeSet, net::IpAddr};

use lb_common::{Family, ForwardingMode};
use lb_model::{DesiredState, Frontend, NodePort, Service, SnatSourceKind};

use crate::rules::ValidationError;

/// Makes `service` serve `wildcard`.
pub(crate) fn add_wildcard(
    service: &mut Service,
    wildcard: Frontend,
) -> Result<(), ValidationError> {
    if service.remote_forwarding_mode == ForwardingMode::Dsr
        || service.snat_source == Some(SnatSourceKind::Vip)
    {
        return Err(ValidationError::new(
            "the modes dsr and direct, and `snat_source: vip`, need an address that other machines know, and a wildcard has none",
            "write the address before the colon, or remove that setting",
        ));
    }
    service.set_by_user.forwarding_mode_is_set = true;
    service.node_port = Some(NodePort {
        port: wildcard.addr.port(),
        protocol: wildcard.protocol,
        families: [Family::of(wildcard.addr.ip())].into(),
        left_to_kube_proxy: false,
        is_wildcard: true,
    });
    Ok(())
}

/// Joins the wildcards of both families for one port. Returns false if the two services are anything else.
pub(crate) fn try_merge_families(service: &mut Service, other: Service) -> bool {
    let (Some(own), Some(others)) = (&mut service.node_port, other.node_port) else {
        return false;
    };
    own.families.extend(others.families);
    service.endpoints.extend(other.endpoints);
    true
}

/// Gives each wildcard its port on the floating addresses, unless a service or one of its backends is there.
pub(crate) fn add_floating_frontends(desired: &mut DesiredState) {
    let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let floating = Vec::from_iter(desired.floating_ips().filter(|ip| !is_link_local(ip)));
    let taken: BTreeSet<Frontend> = desired
        .services
        .values()
        .flat_map(|service| &service.frontends)
        .copied()
        .collect();
    desired.services.update_where(
        |_, service| service.has_wildcard(),
        |_, service| {
            let frontends = service.list_wildcards().flat_map(|wildcard| {
                let addresses = floating
                    .iter()
                    .filter(move |ip| ip.is_ipv4() == wildcard.addr.is_ipv4());
                addresses.map(move |ip| wildcard.ports().to_frontend_at(*ip))
            });
            let is_free = |frontend: &Frontend| {
                !taken.contains(frontend) && !service.endpoints.contains_key(&frontend.addr)
            };
            service.frontends = frontends.filter(is_free).collect();
        },
    );
}
