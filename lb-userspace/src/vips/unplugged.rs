//! Finds the VIPs whose backends are all behind an interface without a carrier. Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use lb_group::election::{MemberElectionState, VipGroup};

/// The VIPs of which this node reaches no backend.
#[derive(Debug, Default)]
pub(crate) struct UnpluggedVips {
    /// Every such VIP. Elections prefer other nodes for it, but it stays if no node reaches a backend.
    pub(crate) all: BTreeSet<IpAddr>,
    /// The unplugged VIPs that another node serves, where a client's new connection would succeed.
    pub(crate) served_elsewhere: BTreeSet<IpAddr>,
}

pub(super) fn find_unplugged_vips<'a>(
    groups: &BTreeMap<IpAddr, VipGroup<'_>>,
    unplugged_backends: &BTreeSet<IpAddr>,
    peers: impl Iterator<Item = &'a MemberElectionState>,
) -> UnpluggedVips {
    let unplugged = groups.iter().filter(|(_, group)| {
        group.serving_endpoints_exist_and_all_match(|backend, _| {
            unplugged_backends.contains(&backend.ip())
        })
    });
    let all = BTreeSet::from_iter(unplugged.map(|(ip, _)| *ip));
    let served = peers.flat_map(|peer| {
        let announced = all.intersection(&peer.announced_vips).copied();
        announced.filter(|ip| {
            !peer.vips_failing_self_test.contains(ip) && !peer.unservable_vips.contains(ip)
        })
    });
    let served_elsewhere = served.collect();
    UnpluggedVips {
        all,
        served_elsewhere,
    }
}

#[cfg(test)]
mod tests {
    use lb_model::{DesiredState, Endpoint, Frontend, Service, ServiceName};

    use super::*;

    #[test]
    fn a_vip_is_given_up_only_without_any_backend_and_for_an_owner_that_has_one() {
        let [vip, first, second] = [1, 2, 3].map(|host| IpAddr::from([192, 0, 2, host]));
        let service = Service {
            frontends: [Frontend::new((vip, 80).into(), lb_common::Protocol::Tcp)].into(),
            endpoints: [first, second]
                .map(|ip| ((ip, 80).into(), Endpoint::default()))
                .into(),
            ..Service::default()
        };
        let mut desired = DesiredState::default();
        desired
            .services
            .insert(ServiceName("-/web:80".to_owned()), service);
        let groups = lb_group::election::vip_groups(&desired);
        for (unplugged, does_owner_fail, expected) in [
            ([first, first], false, (0, 0)),
            ([first, second], true, (1, 0)),
            ([first, second], false, (1, 1)),
        ] {
            let owner = MemberElectionState {
                announced_vips: [vip].into(),
                vips_failing_self_test: BTreeSet::from_iter(does_owner_fail.then_some(vip)),
                ..MemberElectionState::default()
            };
            let found = find_unplugged_vips(&groups, &unplugged.into(), [&owner].into_iter());
            assert_eq!((found.all.len(), found.served_elsewhere.len()), expected);
        }
    }
}
