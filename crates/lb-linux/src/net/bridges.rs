//! Finds the bridge ports whose untagged frames reach the host through an attached interface.
//!
//! On a VLAN-aware bridge, a port belongs to the interface of its PVID.

use std::collections::{BTreeMap, BTreeSet};

use lb_common::BridgePort;
use rtnetlink::packet_route::{
    AddressFamily,
    link::{AfSpecBridge, BridgeVlanInfo, BridgeVlanInfoFlags, LinkAttribute, LinkExtentMask},
};

use super::{
    NetlinkClient, Result,
    snapshot::{Link, LinkKind, NetworkSnapshot},
};

/// The VLANs of each port of a VLAN-aware bridge and of the bridge itself, by interface index.
type BridgeVlans = BTreeMap<u32, Vec<BridgeVlanInfo>>;

impl NetlinkClient {
    /// Returns the bridge ports whose untagged frames reach the host through one of the `attached`
    /// interfaces, by index. A port that is itself attached is left out.
    ///
    /// # Errors
    ///
    /// Fails if the kernel does not answer.
    pub async fn find_bridge_ports_of_attached_interfaces(
        &self,
        snapshot: &NetworkSnapshot,
        attached: &BTreeSet<u32>,
    ) -> Result<BTreeMap<u32, BridgePort>> {
        let vlans = match snapshot.links.values().any(|link| link.filters_vlans) {
            true => self.dump_bridge_vlans().await?,
            false => BridgeVlans::new(),
        };
        Ok(select_bridge_ports_of_attached_interfaces(
            snapshot, attached, &vlans,
        ))
    }

    async fn dump_bridge_vlans(&self) -> Result<BridgeVlans> {
        let dump = self.connection.dump("bridge VLANs", |handle| {
            let request = handle.link().get();
            let mask = vec![LinkExtentMask::Brvlan];
            request
                .set_filter_mask(AddressFamily::Bridge, mask)
                .execute()
        });
        let mut vlans = BridgeVlans::new();
        for message in dump.await? {
            for attribute in message.attributes {
                let LinkAttribute::AfSpecBridge(entries) = attribute else {
                    continue;
                };
                let infos = entries.into_iter().filter_map(|entry| match entry {
                    AfSpecBridge::VlanInfo(info) => Some(info),
                    _ => None,
                });
                vlans.entry(message.header.index).or_default().extend(infos);
            }
        }
        Ok(vlans)
    }
}

fn select_bridge_ports_of_attached_interfaces(
    snapshot: &NetworkSnapshot,
    attached: &BTreeSet<u32>,
    vlans: &BridgeVlans,
) -> BTreeMap<u32, BridgePort> {
    let ports = snapshot.links.values().filter_map(|port| {
        let interface = find_interface_receiving_untagged_frames(snapshot, port, vlans)?;
        let entry = BridgePort::new(interface.index, interface.mac?.0);
        (attached.contains(&interface.index) && !attached.contains(&port.index))
            .then_some((port.index, entry))
    });
    ports.collect()
}

/// Returns the interface on which the host receives the untagged frames of a bridge port: the bridge,
/// or the VLAN device for the port's PVID if the bridge tags that VLAN.
fn find_interface_receiving_untagged_frames<'a>(
    snapshot: &'a NetworkSnapshot,
    port: &Link,
    vlans: &BridgeVlans,
) -> Option<&'a Link> {
    let master = snapshot.links.get(&port.master?);
    let bridge = master.filter(|master| master.kind == LinkKind::Bridge)?;
    if !bridge.filters_vlans {
        return Some(bridge);
    }
    let mut port_vlans = vlans.get(&port.index)?.iter();
    let pvid = port_vlans
        .find(|vlan| vlan.flags.contains(BridgeVlanInfoFlags::Pvid))?
        .vid;
    let own_vlan = vlans
        .get(&bridge.index)?
        .iter()
        .find(|vlan| vlan.vid == pvid)?;
    if own_vlan.flags.contains(BridgeVlanInfoFlags::Untagged) {
        return Some(bridge);
    }
    let mut links = snapshot.links.values();
    links.find(|link| link.parent == Some(bridge.index) && link.vlan_id == Some(pvid))
}

#[cfg(test)]
mod tests {
    use lb_model::Mac;

    use super::*;

    const BRIDGE: u32 = 1;
    const VLAN_10: u32 = 2;
    const PORTS: [u32; 3] = [11, 12, 13];

    /// Returns the selected ports with their interfaces. The ports have the PVIDs 1, 10 and 20. The
    /// bridge has VLAN 1 untagged and VLAN 10 tagged.
    fn select(filters_vlans: bool, attached: &[u32]) -> Vec<(u32, u32)> {
        let link = |index, kind| Link {
            index,
            kind,
            mac: Some(Mac([2, 0, 0, 0, 0, index as u8])),
            ..Link::default()
        };
        let bridge = Link {
            filters_vlans,
            ..link(BRIDGE, LinkKind::Bridge)
        };
        let vlan_device = Link {
            parent: Some(BRIDGE),
            vlan_id: Some(10),
            ..link(VLAN_10, LinkKind::Stacked)
        };
        let ports = PORTS.map(|index| Link {
            master: Some(BRIDGE),
            ..link(index, LinkKind::Other)
        });
        let links = ports.into_iter().chain([bridge, vlan_device]);
        let snapshot = NetworkSnapshot {
            links: links.map(|link| (link.index, link)).collect(),
            addresses: Vec::new(),
        };
        let native = |vid| BridgeVlanInfo {
            flags: BridgeVlanInfoFlags::Pvid | BridgeVlanInfoFlags::Untagged,
            vid,
        };
        let tagged = BridgeVlanInfo {
            flags: BridgeVlanInfoFlags::empty(),
            vid: 10,
        };
        let port_vlans = PORTS
            .into_iter()
            .zip([1, 10, 20].map(|vid| vec![native(vid)]));
        let vlans = port_vlans
            .chain([(BRIDGE, vec![native(1), tagged])])
            .collect();
        let ports = select_bridge_ports_of_attached_interfaces(
            &snapshot,
            &attached.iter().copied().collect(),
            &vlans,
        );
        ports
            .into_iter()
            .map(|(index, port)| (index, port.untagged_frames_ifindex))
            .collect()
    }

    #[test]
    fn all_ports_of_an_attached_bridge_are_selected_except_attached_ones() {
        assert_eq!(select(false, &[BRIDGE, 12]), [(11, BRIDGE), (13, BRIDGE)]);
        assert_eq!(select(false, &[VLAN_10]), []);
    }

    #[test]
    fn a_port_of_a_vlan_aware_bridge_belongs_to_the_interface_of_its_pvid() {
        assert_eq!(select(true, &[BRIDGE]), [(11, BRIDGE)]);
        assert_eq!(
            select(true, &[BRIDGE, VLAN_10]),
            [(11, BRIDGE), (12, VLAN_10)]
        );
    }
}
