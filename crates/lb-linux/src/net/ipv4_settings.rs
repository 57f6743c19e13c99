//! Changes the settings below `/proc/sys/net/ipv4/conf` through netlink, which also works where the sysctls
//! are read-only: in a container, and under the package's unit.

use std::io;

use rtnetlink::{
    LinkUnspec,
    packet_core::{DefaultNla, Emitable, NLA_F_NESTED, NLM_F_ACK, NLM_F_REQUEST},
    packet_route::{
        RouteNetlinkMessage,
        link::{AfSpecInet, AfSpecUnspec, LinkAttribute},
    },
    sys::protocols::NETLINK_ROUTE,
};

use super::blocking_request::send_blocking_request;

const IFLA_INET_CONF: u16 = 1;

/// A setting of an interface, with its number among the `IPV4_DEVCONF_*` of `linux/ip.h`.
#[derive(Clone, Copy)]
pub(super) enum Ipv4Setting {
    Forwarding = 1,
    ReversePathFilter = 8,
    PromoteSecondaries = 20,
}

/// Sets `setting` on the interface `ifindex`.
pub(super) fn write_ipv4_setting(ifindex: u32, setting: Ipv4Setting, value: u32) -> io::Result<()> {
    // `AfSpecInet::DevConfRequest` leaves out the settings that are 0, and so can turn nothing off.
    let entry = DefaultNla::new(setting as u16, value.to_ne_bytes().into());
    let mut nested = vec![0; entry.buffer_len()];
    entry.emit(&mut nested);
    let settings = AfSpecInet::Other(DefaultNla::new(IFLA_INET_CONF | NLA_F_NESTED, nested));
    let attribute = LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![settings])]);
    let link = LinkUnspec::new_with_index(ifindex).append_extra_attribute(attribute);
    let request = RouteNetlinkMessage::SetLink(link.build());
    send_blocking_request(NETLINK_ROUTE, NLM_F_REQUEST | NLM_F_ACK, request).map(drop)
}
