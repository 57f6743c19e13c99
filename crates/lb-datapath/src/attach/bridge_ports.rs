//! Attaches TC ingress to the ports of the attached bridges, where it runs before `br_netfilter`.

use std::collections::BTreeMap;

use lb_common::{BridgePort, LinkProperty, link_property::LinkPropertyKind};

use super::tc::{AttachRole, Direction};
use crate::{
    Datapath,
    error::{DatapathError, Result},
};

impl Datapath {
    /// Attaches the TC ingress program to the given bridge ports, by interface index, and detaches it
    /// from all other ports. Returns the error of each port that exists but could not get the program.
    pub fn attach_to_bridge_ports(
        &mut self,
        ports: &BTreeMap<u32, BridgePort>,
    ) -> Result<Vec<DatapathError>> {
        // The program must never run on a port without its entry, or it takes the port for an
        // interface.
        self.links.detach_devices_of_role_except(
            AttachRole::BridgePort,
            &ports.keys().copied().collect(),
        )?;
        let properties = ports
            .iter()
            .map(|(&index, &port)| (LinkProperty::bridge_port(index), port));
        let map = &mut self.services.mirrored_maps.link_properties;
        map.replace_properties(LinkPropertyKind::BridgePort, properties)?;
        let failures = ports.keys().filter_map(|&index| {
            self.links.attach_to_transient_device(
                AttachRole::BridgePort,
                index,
                &[Direction::Ingress],
            )
        });
        Ok(failures.collect())
    }
}
