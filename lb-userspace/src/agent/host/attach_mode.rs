//! Where XDP runs on an interface that it would not do on, whatever the driver can.

use lb_node::{
    datapath::{AttachMode, DatapathError},
    net::{Link, LinkKind},
};

use super::discovery::Role;

/// Returns the mode for an interface, given that the operator has `asked` for one. `native` applies to
/// network cards, and to an uplink that stands for cards.
///
/// # Errors
/// [`DatapathError::NoNativeXdp`] for a bond, where native XDP would attach and see no packet.
pub(crate) fn of(asked: AttachMode, link: &Link, role: Role) -> Result<AttachMode, DatapathError> {
    let name = &link.name;
    let is_card = matches!(link.kind, LinkKind::Other | LinkKind::Veth);
    let asked = match asked {
        _ if link.is_tunnel() => AttachMode::Generic,
        AttachMode::Native if !is_card && role != Role::Uplink => AttachMode::Auto,
        asked => asked,
    };
    match (asked, link.kind) {
        // Containers' hosts, such as those of kind and k3d.
        (AttachMode::Auto, LinkKind::Veth) => tracing::info!(
            "{name} is a virtual cable (veth): using generic XDP, because the other end may send \
             packets with unfinished checksums; --attach native overrides this"
        ),
        (AttachMode::Auto, LinkKind::Bond) => tracing::info!(
            "{name} is a bond: using generic XDP, because native XDP would see the ports, \
             including inactive ones, and not the bond"
        ),
        (AttachMode::Native, LinkKind::Bond) => {
            return Err(DatapathError::NoNativeXdp {
                interface: name.to_owned(),
                reason: "it is a bond, and native XDP would see only its ports".to_owned(),
            });
        }
        _ => return Ok(asked),
    }
    Ok(AttachMode::Generic)
}

#[cfg(test)]
mod tests {
    use lb_node::net::Mac;

    use super::*;

    fn link(kind: LinkKind) -> Link {
        Link {
            name: "bond0".to_owned(),
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            kind,
            ..Link::default()
        }
    }

    #[test]
    fn native_is_not_required_of_tunnels_or_of_discovered_virtual_interfaces() {
        use AttachMode::{Auto, Generic, Native};
        let native = |kind, role| of(Native, &link(kind), role).unwrap();
        assert_eq!(native(LinkKind::Tunnel, Role::Uplink), Generic);
        assert_eq!(native(LinkKind::OtherTunnel, Role::Backends), Generic);
        assert_eq!(native(LinkKind::Bond, Role::Backends), Generic);
        assert_eq!(native(LinkKind::Stacked, Role::Subnet), Auto);
        assert_eq!(native(LinkKind::Other, Role::Backends), Native);
    }

    #[test]
    fn cables_and_bonds_take_generic_xdp_unless_native_is_asked_for_which_a_bond_refuses() {
        use AttachMode::{Auto, Generic, Native};
        let of = |asked, kind| of(asked, &link(kind), Role::Uplink);
        for kind in [
            LinkKind::Other,
            LinkKind::Veth,
            LinkKind::Bond,
            LinkKind::Tunnel,
        ] {
            assert_eq!(of(Generic, kind).unwrap(), Generic);
        }
        assert_eq!(of(Auto, LinkKind::Other).unwrap(), Auto);
        assert_eq!(of(Auto, LinkKind::Veth).unwrap(), Generic);
        assert_eq!(of(Auto, LinkKind::Bond).unwrap(), Generic);
        assert_eq!(of(Native, LinkKind::Other).unwrap(), Native);
        assert_eq!(of(Native, LinkKind::Veth).unwrap(), Native);
        let refused = of(Native, LinkKind::Bond).unwrap_err().to_string();
        assert!(
            refused.contains("bond0") && refused.contains("--attach generic"),
            "{refused}"
        );
    }
}
