//! Attaches TC ingress to the ports of the attached bridges, where it runs before `br_netfilter`.

use std::collections::BTreeMap;

use imbl::OrdMap;
use lb_common::BridgePort;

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
        let entries: OrdMap<u32, BridgePort> = ports.clone().into();
        let before = self.services.mirrored_maps.bridge_ports.entries.clone();
        self.services
            .mirrored_maps
            .bridge_ports
            .apply_diff(&before, &entries)?;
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
