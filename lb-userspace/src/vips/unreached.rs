//! Finds addresses that clients probably cannot reach for a reason outside this node. The node cannot
//! test its routers, so the first client of such an address ends the finding.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use lb_common::AddressRoles;
use lb_findings::{Finding, FindingId};
use lb_model::DesiredState;

use crate::{
    addresses::ServiceAddresses, diagnosis::attempts::ConnectionAttemptMonitor,
    host::links::HostInterfaces, options::Options, state::apply::AppliedState, vips::Vips,
};

/// Seconds for which a BGP session must be up before the lack of clients is worth a hint.
const ROUTE_HINT_DELAY_SECS: u64 = 10;

/// Returns a finding for each address that this node announces only by ARP or NDP, although no host of
/// its subnets would ask for it.
pub(crate) fn report_addresses_outside_subnets(
    options: &Options,
    links: &HostInterfaces,
    applied: &AppliedState,
    vips: &Vips,
    attempts: &ConnectionAttemptMonitor,
) -> Vec<Finding> {
    let bgp = vips.bgp();
    let is_routed = |ip| {
        let mut advertisements = applied.desired.bgp_advertisements_for(ip);
        advertisements.next().is_some()
    };
    let announced = vips.ownership().announced_addresses().iter();
    let unreached = announced.filter(|&(&ip, _)| {
        !bgp.is_on_link(ip)
            && !is_routed(ip)
            && !attempts.has_seen_client_of(ip)
            && !options.snat.dedicated_addresses.contains(&ip)
    });
    let findings = unreached.filter_map(|(ip, interfaces)| {
        let subnets = interfaces
            .iter()
            .flat_map(|index| links.list_subnets_of(*index));
        report_address_outside(*ip, &applied.desired, subnets)
    });
    findings.collect()
}

/// Returns the finding for `ip`, which suggests the first of the `subnets` that has its family. Returns `None` if a
/// floating address brings a subnet that contains `ip`.
fn report_address_outside(
    ip: IpAddr,
    desired: &DesiredState,
    mut subnets: impl Iterator<Item = IpNet>,
) -> Option<Finding> {
    if desired.find_subnet_containing(ip, &[]).is_some() {
        return None;
    }
    let report = |cause: String| Finding::new(FindingId::AddressOutsideSubnets, ip, cause);
    let finding = match desired.floating_ips().any(|floating| floating == ip) {
        // The host's stack serves the clients of a floating address, so the agent does not see them.
        true => report(format!(
            "{ip} is in no subnet of this node, so its clients need a route to it"
        ))
        .into_hint(),
        false => report(format!(
            "{ip} is in no subnet of this node, and no client has reached it"
        )),
    };
    Some(
        match subnets.find(|subnet| subnet.addr().is_ipv4() == ip.is_ipv4()) {
            Some(subnet) => finding.with_remedy(format!(
                "use a free address of {}, or give the clients' router an on-link route to {ip}",
                subnet.trunc()
            )),
            None => finding,
        },
    )
}

/// Returns a finding for each external IP for which the hosts of a LAN would ask in vain. Kubernetes leaves it to
/// the user to bring such an address to a node, which another program may do.
pub(crate) fn report_unannounced_external_ips(
    addresses: &ServiceAddresses,
    applied: &AppliedState,
    vips: &Vips,
    attempts: &ConnectionAttemptMonitor,
) -> Vec<Finding> {
    let desired = &applied.desired;
    let external = desired.services.iter().flat_map(|(name, service)| {
        service
            .external_ip_frontends
            .iter()
            .map(move |frontend| (frontend.addr.ip(), name))
    });
    let mut unreached = BTreeMap::from_iter(external.filter(|&(ip, _)| {
        vips.bgp().is_on_link(ip)
            && !attempts.has_seen_client_of(ip)
            && !applied.has_role(ip, AddressRoles::HOST)
    }));
    if !unreached.is_empty() {
        let announced = addresses.assigner().build_vip_groups();
        for ip in desired
            .nodes
            .values()
            .flat_map(|object| &object.addresses)
            .chain(announced.keys())
        {
            unreached.remove(ip);
        }
    }
    let findings = unreached.into_iter().map(|(ip, name)| {
        let cause = format!("{name} has {ip} in externalIPs, which Naru does not announce, and no client has reached it");
        let finding = Finding::new(FindingId::ExternalIpUnannounced, ip, cause);
        match desired.pools.values().any(|pool| pool.contains(ip)) {
            true => finding,
            false => finding.into_hint(),
        }
    });
    findings.collect()
}

/// Returns a hint for each router to which this node advertises routes that no client has ever used. Floating
/// addresses do not count, because the agent does not see the clients of the host's own servers.
pub(crate) fn report_unused_routes(
    vips: &Vips,
    attempts: &ConnectionAttemptMonitor,
) -> Vec<Finding> {
    let bgp = vips.bgp();
    let sessions = bgp.session_statuses().into_iter();
    let sessions = sessions
        .filter(|session| session.established && session.state_age_secs >= ROUTE_HINT_DELAY_SECS);
    let hints = sessions.filter_map(|session| {
        let advertised = bgp.advertised_vips.iter();
        let routed =
            advertised.filter(|(ip, peers)| peers.contains(&session.name) && !bgp.is_on_link(**ip));
        let routed: Vec<IpAddr> = routed.map(|(ip, _)| *ip).collect();
        let floating = &vips.eligibility().candidacy_by_floating_address;
        let cause = format!(
            "no client has come by the routes that this node advertises to {}, such as {}",
            session.name,
            routed.iter().find(|ip| !floating.contains_key(ip))?
        );
        (!routed.iter().any(|ip| attempts.has_seen_client_of(*ip)))
            .then(|| Finding::new(FindingId::RoutesUnused, &session.name, cause))
    });
    hints.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::{VIP, parse_state};

    #[test]
    fn an_address_outside_the_subnets_gets_the_advice_of_a_subnet_of_its_family() {
        let subnets = ["fd00::101/64", "192.168.56.101/24"].map(|subnet| subnet.parse().unwrap());
        let finding = report_address_outside(VIP, &DesiredState::default(), subnets.into_iter());
        let text = finding.unwrap().to_string();
        assert!(text.contains("a free address of 192.168.56.0/24"), "{text}");
    }

    #[test]
    fn a_floating_address_is_never_said_to_lack_clients_and_its_prefix_counts_as_a_subnet() {
        let desired = parse_state(
            "floating_addresses: [{addresses: [203.0.113.5/29, 'fd00:7::5/64', 10.99.7.1], interface: eth1}]",
        );
        let report =
            |ip: &str| report_address_outside(ip.parse().unwrap(), &desired, [].into_iter());
        assert_eq!(
            ["203.0.113.5", "203.0.113.6", "fd00:7::5"].map(report),
            [None, None, None]
        );
        let single = report("10.99.7.1").unwrap();
        assert_eq!(single, single.clone().into_hint());
        assert!(single.to_string().contains("need a route"), "{single}");
        let vip = report("203.0.113.9").unwrap();
        assert!(
            vip.to_string().contains("no client has reached it"),
            "{vip}"
        );
    }
}
