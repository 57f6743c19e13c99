//! Configures how the BPF programs route packets.

use std::collections::{BTreeMap, BTreeSet};

use lb_common::{
    BridgePort, Family, LinkProperty, Setting, link_property::LinkPropertyKind, tunnel,
};

use crate::{ServiceMaps, error::Result};

impl ServiceMaps {
    /// Selects the source address for routing the replies of local pods: the VIP if `by_vip` is
    /// true, otherwise the pod's own address, as the kernel's stack does.
    pub fn set_reply_routing_uses_vip_as_source(&self, by_vip: bool) {
        self.maps
            .write_setting(Setting::PolicyRouting, by_vip.into());
    }

    /// Sets the MSS clamp so that clients' TCP segments still fit into `mtu` bytes after GUE
    /// encapsulation. `None` disables clamping, for when no packets are encapsulated.
    pub fn set_mss_clamp(&self, mtu: Option<u32>) {
        let limits = mtu.map_or(0, tunnel::pack_ipv4_and_ipv6_max_mss);
        self.maps.write_setting(Setting::TunnelMss, limits);
    }

    /// Sets whether frames that are forwarded to a VIP's previous owner node get the interface's own
    /// MAC address as their source.
    pub fn set_own_source_mac_for_forwarding(&self, is_needed: bool) {
        self.maps
            .write_setting(Setting::OwnSourceMac, is_needed.into());
    }

    /// Sets whether packets for on-link peers are encapsulated in GUE too.
    pub fn set_on_link_encapsulation(&self, is_needed: bool) {
        self.maps
            .write_setting(Setting::EncapsulateOnLink, is_needed.into());
    }

    /// Sets the ingress interfaces, by address family, for which a routing rule or a VRF selects another table.
    /// The FIB lookup for a packet from such an interface needs forwarding to be enabled on that interface.
    pub(crate) fn set_interfaces_with_own_routing(
        &mut self,
        interfaces: &BTreeSet<(u32, Family)>,
    ) -> Result<()> {
        let properties = interfaces.iter().map(|&(index, family)| {
            (
                LinkProperty::own_routing(index, family),
                BridgePort::default(),
            )
        });
        let map = &mut self.mirrored_maps.link_properties;
        map.replace_properties(LinkPropertyKind::OwnRouting, properties)?;
        self.maps
            .write_setting(Setting::RulesMatchIngress, interfaces.len() as u64);
        Ok(())
    }

    /// Returns whether [`Self::set_interfaces_with_own_routing`] has named the interface for `family`.
    pub fn has_own_routing(&self, ifindex: u32, family: Family) -> bool {
        let property = LinkProperty::own_routing(ifindex, family);
        self.mirrored_maps
            .link_properties
            .entries
            .contains_key(&property)
    }

    /// Writes the ports of the attached bridges, by index. TC ingress takes a port without its entry for an interface.
    pub(crate) fn set_bridge_ports(&mut self, ports: &BTreeMap<u32, BridgePort>) -> Result<()> {
        let ports = ports.iter();
        let properties = ports.map(|(&index, &port)| (LinkProperty::bridge_port(index), port));
        let map = &mut self.mirrored_maps.link_properties;
        map.replace_properties(LinkPropertyKind::BridgePort, properties)
    }
}
