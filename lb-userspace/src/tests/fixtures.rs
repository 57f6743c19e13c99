//! Builds the desired states and hosts on which the tests of the agent's decisions run.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::LazyLock,
};

use ipnet::IpNet;
use lb_linux::net::{Address, NetworkSnapshot};
use lb_model::{AddressRange, DesiredState, Pool, Service};

pub(crate) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 99, 7, 1));
pub(crate) static NODES: LazyLock<[String; 3]> =
    LazyLock::new(|| ["a", "b", "c"].map(String::from));

pub(crate) fn parse_state(config: &str) -> DesiredState {
    let loaded = lb_source::config::parse_config("naru.yaml", config);
    loaded.unwrap().desired
}

pub(crate) fn find_node_address(name: &str) -> IpAddr {
    [192, 168, 56, name.as_bytes()[0]].into()
}

/// Returns a state with one service at [`VIP`] that only BGP leads to, and a backend on each of `nodes`.
pub(crate) fn build_routed_state(nodes: &[&str]) -> DesiredState {
    let backends = nodes.iter().map(|name| {
        format!(
            "{{address: '{}:80', node: {name}}}",
            find_node_address(name)
        )
    });
    let mut desired = parse_state(&format!(
        "services: [{{frontend: '{VIP}:80', backends: [{}]}}]\n\
         bgp: {{asn: 64512, routers: [{{address: 192.168.56.1, asn: 64513}}]}}",
        Vec::from_iter(backends).join(", ")
    ));
    // No L2Advertisement selects this pool.
    let pool = Pool {
        ranges: vec![AddressRange {
            first: VIP,
            last: VIP,
        }],
        ..Pool::default()
    };
    desired.pools.insert("routed".to_owned(), pool);
    for advertisement in desired.bgp_advertisements.values_mut() {
        advertisement.pools.insert("routed".to_owned());
    }
    desired
}

pub(crate) fn edit_services(desired: &mut DesiredState, edit: impl Fn(&mut Service)) {
    desired
        .services
        .update_where(|_, _| true, |_, service| edit(service));
}

/// Returns a host whose interface 2 has these addresses. The newest comes first.
pub(crate) fn build_snapshot(addresses: &[&str]) -> NetworkSnapshot {
    let addresses = addresses
        .iter()
        .zip((0..100).rev())
        .map(|(text, created_at)| {
            let address: IpNet = text.parse().unwrap();
            Address {
                interface: 2,
                addr: address.addr(),
                prefix_len: address.prefix_len(),
                global: true,
                secondary: false,
                is_usable_as_source: true,
                created_at_uptime_centisecs: created_at,
                is_abandoned_by_router: false,
            }
        });
    NetworkSnapshot {
        addresses: addresses.collect(),
        ..NetworkSnapshot::default()
    }
}
