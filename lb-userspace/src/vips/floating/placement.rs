//! Selects the interface and the prefix length of a floating address. Performs no I/O.

use lb_group::candidacy::{Placement, PlacementFault};
use lb_linux::net::{Link, NetworkSnapshot};
use lb_model::FloatingAddressConfig;

use crate::{
    host::links::{HostInterfaces, LinkFault},
    options::{Options, interfaces::suggest_flags_to_add_interface},
};

/// Places an address on an interface whose subnet contains it, or else on the configured interface.
///
/// # Errors
///
/// Returns the reason why no interface of this host can have the address now.
pub(super) fn select_interface_for_address(
    configured: &FloatingAddressConfig,
    snapshot: &NetworkSnapshot,
    links: &HostInterfaces,
    options: &Options,
) -> Result<Placement, PlacementFault> {
    use PlacementFault::{LinkDown, NoInterface};

    let (address, configured_interface) = (configured.address, configured.interface.as_deref());
    let ip = address.addr();
    if let Some(reason) = snapshot.network_and_broadcast_addresses().get(&ip) {
        return Err(NoInterface(format!(
            "no host can have {ip}: {reason}; choose another"
        )));
    }
    let is_on_link = |link: &Link| {
        let mut subnets = snapshot.subnets(link.index);
        !configured.is_link_local()
            && !link.is_host_only()
            && subnets.any(|subnet| subnet.contains(&ip))
    };
    let attached = links.client_facing_interfaces();
    let find_fault = |link: &Link| match attached.contains(&link.index) {
        true => links
            .find_link_fault(ip, [link.index].into())
            .map(|fault| match fault {
                LinkFault::Down(_) => LinkDown(fault.to_string()),
                _ => NoInterface(fault.to_string()),
            }),
        false => Some(NoInterface(format!(
            "{ip} belongs on {}, where Naru does not expect clients; add {}",
            link.name,
            suggest_flags_to_add_interface(&options.interfaces, &link.name)
        ))),
    };
    let on_link = snapshot.links.values().filter(|link| is_on_link(link));
    let on_link = on_link.min_by_key(|link| {
        let is_configured = configured_interface == Some(&link.name);
        (find_fault(link).is_some(), !is_configured)
    });
    let (link, address) = match (on_link, configured_interface) {
        // With the prefix, the address would share its lifetime with the host's own on-link route.
        (Some(link), _) => (link, ip.into()),
        (None, Some(name)) => {
            let link = snapshot.link_named(name);
            let link =
                link.map_err(|error| NoInterface(format!("{error}; correct `interface`")))?;
            (link, address)
        }
        (None, None) => {
            return Err(NoInterface(format!(
                "no interface is in the subnet of {ip}; add `interface` to its entry in \
                 floating_addresses"
            )));
        }
    };
    let ifindex = link.index;
    find_fault(link).map_or(Ok(Placement { address, ifindex }), Err)
}
