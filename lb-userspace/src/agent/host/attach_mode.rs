//! Chooses between native XDP and TC for an interface. On some kinds of interface native XDP does
//! not work correctly even if the driver supports it.

use lb_node::{
    datapath::{AttachMode, DatapathError},
    net::{Link, LinkKind},
};

use super::discovery::InterfaceRole;

/// Returns whether the agent tries native XDP on an interface, given the mode that the operator
/// `requested`.
pub(crate) fn tries_native_xdp(requested: AttachMode, link: &Link) -> bool {
    link.mac.is_some()
        && matches!(
            (requested, link.kind),
            (AttachMode::Auto, LinkKind::Other)
                | (AttachMode::Native, LinkKind::Other | LinkKind::Veth)
        )
}

/// Returns the attach mode for an interface, given the mode that the operator `requested`. A
/// request for native XDP applies only to physical NICs, veths and uplinks.
///
/// # Errors
///
/// Returns [`DatapathError::NoNativeXdp`] if native XDP is required on a bond, where it would
/// attach but see no packets.
pub(crate) fn select_xdp_mode(
    requested: AttachMode,
    link: &Link,
    role: InterfaceRole,
) -> Result<AttachMode, DatapathError> {
    let name = &link.name;
    let is_nic = matches!(link.kind, LinkKind::Other | LinkKind::Veth);
    let requested = match requested {
        AttachMode::Generic | AttachMode::Tc => return Ok(requested),
        _ if link.is_tunnel() => AttachMode::Tc,
        AttachMode::Native if !is_nic && role != InterfaceRole::Uplink => AttachMode::Auto,
        requested => requested,
    };
    match (requested, link.kind) {
        // The node is itself a container, as with kind and k3d.
        (AttachMode::Auto, LinkKind::Veth) => tracing::info!(
            "{name} is a veth device: using TC alone, because the other end may send \
             packets with unfinished checksums; --attach native overrides this"
        ),
        (AttachMode::Auto, LinkKind::Bond) => tracing::info!(
            "{name} is a bond: using TC alone, because native XDP would see the ports, \
             including inactive ones, and not the bond"
        ),
        // A bridge has no native XDP, and trying it would verify a program for nothing.
        (AttachMode::Auto, LinkKind::Bridge) => {}
        (AttachMode::Native, LinkKind::Bond) => {
            return Err(DatapathError::NoNativeXdp {
                interface: name.to_owned(),
                reason: "it is a bond, and native XDP would see only its ports".to_owned(),
            });
        }
        _ => return Ok(requested),
    }
    Ok(AttachMode::Tc)
}

#[cfg(test)]
mod tests {
    use lb_node::net::Mac;

    use super::*;

    fn link_of_kind(kind: LinkKind) -> Link {
        Link {
            name: "bond0".to_owned(),
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            kind,
            ..Link::default()
        }
    }

    #[test]
    fn request_for_native_xdp_is_ignored_on_tunnels_and_on_virtual_interfaces_that_are_not_uplinks()
    {
        use AttachMode::{Auto, Native, Tc};
        let native = |kind, role| select_xdp_mode(Native, &link_of_kind(kind), role).unwrap();
        assert_eq!(native(LinkKind::UdpTunnel, InterfaceRole::Uplink), Tc);
        assert_eq!(
            native(LinkKind::OtherTunnel, InterfaceRole::BackendsOnly),
            Tc
        );
        assert_eq!(native(LinkKind::Bond, InterfaceRole::BackendsOnly), Tc);
        assert_eq!(native(LinkKind::Stacked, InterfaceRole::ClientSubnet), Auto);
        assert_eq!(native(LinkKind::Other, InterfaceRole::BackendsOnly), Native);
    }

    #[test]
    fn veths_and_bonds_default_to_tc_and_bonds_reject_native_xdp() {
        use AttachMode::{Auto, Generic, Native, Tc};
        let mode_for = |requested, kind| {
            select_xdp_mode(requested, &link_of_kind(kind), InterfaceRole::Uplink)
        };
        for kind in [
            LinkKind::Other,
            LinkKind::Veth,
            LinkKind::Bond,
            LinkKind::UdpTunnel,
        ] {
            assert_eq!(mode_for(Generic, kind).unwrap(), Generic);
            assert_eq!(mode_for(Tc, kind).unwrap(), Tc);
        }
        assert_eq!(mode_for(Auto, LinkKind::Other).unwrap(), Auto);
        assert_eq!(mode_for(Auto, LinkKind::Veth).unwrap(), Tc);
        assert_eq!(mode_for(Auto, LinkKind::Bridge).unwrap(), Tc);
        assert_eq!(mode_for(Auto, LinkKind::Bond).unwrap(), Tc);
        assert_eq!(mode_for(Native, LinkKind::Other).unwrap(), Native);
        assert_eq!(mode_for(Native, LinkKind::Veth).unwrap(), Native);
        let error = mode_for(Native, LinkKind::Bond).unwrap_err().to_string();
        assert!(
            error.contains("bond0") && error.contains("--attach tc"),
            "{error}"
        );
    }
}
