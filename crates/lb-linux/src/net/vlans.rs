//! Finds the VLANs below and above an interface.

use std::collections::BTreeSet;

use super::snapshot::{Link, LinkKind, NetworkSnapshot};

impl NetworkSnapshot {
    /// Returns the VLANs whose frames reach one of `interfaces`, each as the parent's index and the
    /// VLAN ID. A VLAN counts if its device is one of `interfaces`, or is a lower device of one, such
    /// as a port of a bridge or bond.
    pub fn find_vlans_at_or_below_interfaces(
        &self,
        interfaces: impl Iterator<Item = u32>,
    ) -> BTreeSet<(u32, u16)> {
        let mut pending: Vec<u32> = interfaces.collect();
        let (mut visited, mut vlans) = (BTreeSet::new(), BTreeSet::new());
        while let Some(index) = pending.pop() {
            let Some(link) = self.links.get(&index).filter(|_| visited.insert(index)) else {
                continue;
            };
            vlans.extend(link.parent.zip(link.vlan_id));
            pending.extend(link.parent);
            let ports = self
                .links
                .values()
                .filter(|port| port.master == Some(index));
            pending.extend(ports.map(|port| port.index));
        }
        vlans
    }

    /// Whether the host expects tagged frames on an interface: it has a VLAN device, or is a port of
    /// a bridge.
    pub fn carries_vlans(&self, link: &Link) -> bool {
        let master = link.master.and_then(|index| self.links.get(&index));
        let is_own_vlan =
            |upper: &Link| upper.parent == Some(link.index) && upper.vlan_id.is_some();
        master.is_some_and(|master| master.kind == LinkKind::Bridge)
            || self.links.values().any(is_own_vlan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CARD: u32 = 1;
    const VLAN_10: u32 = 2;
    const VLAN_20: u32 = 3;
    const BRIDGE_ON_VLAN_20: u32 = 4;
    const VLAN_30_IN_VLAN_10: u32 = 5;
    const CARD_WITH_MACVLAN: u32 = 6;
    const BRIDGE_PORT: u32 = 8;

    fn snapshot() -> NetworkSnapshot {
        use LinkKind::{Bridge, Other, Stacked};
        let links = [
            (CARD, Other, None, None, None),
            (VLAN_10, Stacked, Some(CARD), Some(10), None),
            (
                VLAN_20,
                Stacked,
                Some(CARD),
                Some(20),
                Some(BRIDGE_ON_VLAN_20),
            ),
            (BRIDGE_ON_VLAN_20, Bridge, None, None, None),
            (VLAN_30_IN_VLAN_10, Stacked, Some(VLAN_10), Some(30), None),
            (CARD_WITH_MACVLAN, Other, None, None, None),
            (7, Stacked, Some(CARD_WITH_MACVLAN), None, None),
            (BRIDGE_PORT, Other, None, None, Some(BRIDGE_ON_VLAN_20)),
        ];
        let links = links.map(|(index, kind, parent, vlan_id, master)| Link {
            index,
            kind,
            parent,
            vlan_id,
            master,
            ..Link::default()
        });
        NetworkSnapshot {
            links: links.map(|link| (link.index, link)).into(),
            addresses: Vec::new(),
        }
    }

    #[test]
    fn vlans_are_found_below_bridges_and_other_vlans() {
        let find = |index| {
            Vec::from_iter(snapshot().find_vlans_at_or_below_interfaces([index].into_iter()))
        };
        assert_eq!(find(CARD), []);
        assert_eq!(find(VLAN_10), [(CARD, 10)]);
        assert_eq!(find(BRIDGE_ON_VLAN_20), [(CARD, 20)]);
        assert_eq!(find(VLAN_30_IN_VLAN_10), [(CARD, 10), (VLAN_10, 30)]);
    }

    #[test]
    fn only_parents_of_vlans_and_bridge_ports_carry_vlans() {
        let snapshot = snapshot();
        let cards = [CARD, BRIDGE_PORT, CARD_WITH_MACVLAN];
        let carries = cards.map(|index| snapshot.carries_vlans(&snapshot.links[&index]));
        assert_eq!(carries, [true, true, false]);
    }
}
