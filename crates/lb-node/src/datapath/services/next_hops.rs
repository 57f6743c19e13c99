//! Configures how the BPF programs route packets.

use lb_common::{Setting, tunnel};

use crate::datapath::Datapath;

impl Datapath {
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

    /// Sets whether routing rules or VRFs select routes by the ingress interface. Packets are then
    /// forwarded only from the interfaces that have forwarding enabled.
    pub fn set_rules_match_ingress(&self, has_such_rules: bool) {
        self.maps
            .write_setting(Setting::RulesMatchIngress, has_such_rules.into());
    }
}
