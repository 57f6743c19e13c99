//! Configures how the BPF programs route packets.

use std::collections::BTreeSet;

use imbl::OrdMap;
use lb_common::{Family, Setting, tunnel};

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
    pub fn set_interfaces_with_own_routing(
        &mut self,
        interfaces: &BTreeSet<(u32, Family)>,
    ) -> Result<()> {
        let mut entries: OrdMap<u32, u8> = OrdMap::new();
        for &(index, family) in interfaces {
            *entries.entry(index).or_default() |= 1 << family as u8;
        }
        let map = &mut self.mirrored_maps.own_routing;
        map.apply_diff(&map.entries.clone(), &entries)?;
        self.maps
            .write_setting(Setting::RulesMatchIngress, entries.len() as u64);
        Ok(())
    }
}
