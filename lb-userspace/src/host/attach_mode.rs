//! Chooses between native XDP and TC for an interface. Performs no I/O.
//!
//! Native XDP costs the host its receive offloads, a reset of the link and the view of tcpdump. It pays
//! only at packet rates that a slow card cannot reach.
//!
//! A bond gets no native XDP. The program would run in the drivers of its ports, with their
//! interface indices, and also see frames that the bond drops. A veth gets it only on request,
//! because its packets may have partial checksums, which XDP cannot detect.

use lb_datapath::AttachMode;
use lb_linux::net::{Link, LinkKind};

/// The lowest speed at which `--attach auto` takes native XDP, in Mbit/s.
const MIN_SPEED_FOR_NATIVE_XDP: u32 = 10_000;

/// The first hook that suits an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WantedHook {
    /// This mode suits it. [`AttachMode::Auto`] is native XDP if the driver accepts the program.
    Mode(AttachMode),
    /// The choice depends on the speed, which the link has not negotiated yet.
    AwaitsSpeed,
    /// The operator requires native XDP, which would not work for this reason.
    Impossible(&'static str),
    /// The operator requires native XDP, which would harm the host for this reason until a setting changes.
    /// TC serves meanwhile.
    Harmful(&'static str),
}

/// The properties of the host and the options that all its interfaces share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HookPolicy {
    /// The value of `--attach`.
    pub(crate) requested: AttachMode,
    /// Whether Calico runs. Its Felix delays every update while it tries to remove a foreign XDP program.
    pub(crate) has_calico: bool,
}

impl HookPolicy {
    /// Returns the hook that suits `link`. A request for native XDP applies to physical cards and veths. It
    /// applies to any other link only if that `must_fulfil_request`, and then fails.
    pub(crate) fn select_hook(self, link: &Link, must_fulfil_request: bool) -> WantedHook {
        use WantedHook::{AwaitsSpeed, Harmful, Impossible, Mode};
        match self.requested {
            AttachMode::Tc => Mode(AttachMode::Tc),
            _ if link.is_tunnel() => Mode(AttachMode::Tc),
            AttachMode::Auto
                if self.has_calico
                    || !lb_datapath::has_fast_xdp_driver(&link.card)
                    || lb_datapath::hides_headers_from_xdp(&link.card, link.mtu) =>
            {
                Mode(AttachMode::Tc)
            }
            AttachMode::Auto => match link.card.speed_mbps {
                Some(MIN_SPEED_FOR_NATIVE_XDP..) => Mode(AttachMode::Auto),
                Some(_) => Mode(AttachMode::Tc),
                None => AwaitsSpeed,
            },
            AttachMode::Native if !is_card(link) && !must_fulfil_request => Mode(AttachMode::Tc),
            AttachMode::Native if link.kind == LinkKind::Bond => {
                Impossible("it is a bond, and native XDP would see only its ports")
            }
            AttachMode::Native if link.card.drops_large_frames_under_xdp => {
                Harmful("it would drop the large frames that its MTU allows")
            }
            AttachMode::Native => Mode(AttachMode::Native),
        }
    }

    /// Returns whether the agent tries native XDP on the uplink `link`.
    pub(crate) fn tries_native_xdp(self, link: &Link) -> bool {
        is_card(link) && self.select_hook(link, true).tries_native_xdp()
    }
}

/// Returns whether `link` is of a kind whose driver may have native XDP.
pub(crate) const fn is_card(link: &Link) -> bool {
    matches!(link.kind, LinkKind::Other | LinkKind::Veth)
}

impl WantedHook {
    pub(crate) const fn tries_native_xdp(self) -> bool {
        matches!(self, Self::Mode(AttachMode::Auto | AttachMode::Native))
    }

    const fn to_mode(self) -> AttachMode {
        match self {
            Self::Mode(mode) => mode,
            Self::AwaitsSpeed | Self::Impossible(_) | Self::Harmful(_) => AttachMode::Tc,
        }
    }
}

/// The mode in which an interface is attached. It differs from the wanted hook only where following that
/// would reset a working link for no more than a gain of speed or of convenience.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HookChoice {
    wanted: WantedHook,
    pub(crate) mode: AttachMode,
}

impl HookChoice {
    /// Makes the choice for an interface that this agent has not attached to yet. `keeps_native_xdp` says
    /// that the previous agent has left native XDP there, and that removing it may reset the link.
    pub(crate) const fn new(wanted: WantedHook, keeps_native_xdp: bool) -> Self {
        let mode = match keeps_native_xdp {
            true => AttachMode::Auto,
            false => wanted.to_mode(),
        };
        Self { wanted, mode }
    }

    /// Returns the choice after the host has changed, so that `wanted` suits the interface.
    pub(crate) fn follow(self, wanted: WantedHook) -> Self {
        use WantedHook::{AwaitsSpeed, Mode};
        let mode = match (self.wanted, wanted) {
            (_, AwaitsSpeed) => return self,
            (before, _) if before == wanted => self.mode,
            (AwaitsSpeed, _) if self.mode == AttachMode::Auto => self.mode,
            (Mode(AttachMode::Tc), Mode(AttachMode::Auto)) => self.mode,
            _ => wanted.to_mode(),
        };
        Self { wanted, mode }
    }
}

#[cfg(test)]
mod tests {
    use AttachMode::{Auto, Native, Tc};
    use WantedHook::{AwaitsSpeed, Harmful, Impossible, Mode};
    use lb_linux::net::Card;
    use lb_model::Mac;

    use super::*;

    fn build_link(kind: LinkKind) -> Link {
        Link {
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            kind,
            ..Link::default()
        }
    }

    fn build_card(driver: &str, speed_mbps: Option<u32>) -> Link {
        Link {
            card: Card {
                driver: driver.to_owned(),
                speed_mbps,
                ..Card::default()
            },
            ..build_link(LinkKind::Other)
        }
    }

    const fn build_policy(requested: AttachMode) -> HookPolicy {
        HookPolicy {
            requested,
            has_calico: false,
        }
    }

    #[test]
    fn auto_takes_native_xdp_only_on_known_fast_cards_without_calico() {
        let select =
            |driver, speed| build_policy(Auto).select_hook(&build_card(driver, speed), true);
        assert_eq!(select("ixgbe", Some(10_000)), Mode(Auto));
        assert_eq!(select("mlx5_core", Some(100_000)), Mode(Auto));
        assert_eq!(select("ixgbe", Some(1000)), Mode(Tc));
        assert_eq!(select("ixgbe", None), AwaitsSpeed);
        for driver in ["igb", "igc", "virtio_net", "vmxnet3", "ixgbevf", ""] {
            assert_eq!(select(driver, Some(10_000)), Mode(Tc), "{driver}");
            assert_eq!(select(driver, None), Mode(Tc), "{driver}");
        }
        for kind in [LinkKind::Veth, LinkKind::Bond, LinkKind::Bridge] {
            assert_eq!(
                build_policy(Auto).select_hook(&build_link(kind), true),
                Mode(Tc)
            );
        }
        let beside_calico = HookPolicy {
            has_calico: true,
            ..build_policy(Auto)
        };
        assert!(!beside_calico.tries_native_xdp(&build_card("ice", Some(25_000))));
    }

    #[test]
    fn auto_takes_tc_on_a_mellanox_card_with_jumbo_frames() {
        for (driver, mtu, mode) in [
            ("mlx5_core", 3498, Auto),
            ("mlx5_core", 3499, Tc),
            ("ice", 9000, Auto),
        ] {
            let card = Link {
                mtu,
                ..build_card(driver, Some(25_000))
            };
            let hook = build_policy(Auto).select_hook(&card, true);
            assert_eq!(hook, Mode(mode), "{driver} {mtu}");
        }
    }

    #[test]
    fn native_applies_to_cards_and_uplinks_and_is_impossible_where_it_loses_packets() {
        let select =
            |kind, is_uplink| build_policy(Native).select_hook(&build_link(kind), is_uplink);
        assert_eq!(select(LinkKind::UdpTunnel, true), Mode(Tc));
        assert_eq!(select(LinkKind::Bond, false), Mode(Tc));
        assert_eq!(select(LinkKind::Stacked, false), Mode(Tc));
        assert_eq!(select(LinkKind::Other, false), Mode(Native));
        assert_eq!(select(LinkKind::Veth, true), Mode(Native));
        assert!(matches!(select(LinkKind::Bond, true), Impossible(_)));
        let mut jumbo = build_card("virtio_net", None);
        jumbo.card.drops_large_frames_under_xdp = true;
        assert!(matches!(
            build_policy(Native).select_hook(&jumbo, true),
            Harmful(_)
        ));
        assert_eq!(build_policy(Tc).select_hook(&jumbo, true), Mode(Tc));
    }

    #[test]
    fn a_link_is_reset_only_for_its_first_speed_or_because_native_xdp_harms() {
        let follow = |first, keeps_native_xdp, later: &[WantedHook]| {
            let choice = HookChoice::new(first, keeps_native_xdp);
            later
                .iter()
                .fold(choice, |choice, wanted| choice.follow(*wanted))
                .mode
        };
        assert_eq!(follow(AwaitsSpeed, false, &[]), Tc);
        // Attaching resets the link, which then has no speed for a while.
        assert_eq!(follow(AwaitsSpeed, false, &[Mode(Auto), AwaitsSpeed]), Auto);
        assert_eq!(follow(Mode(Auto), false, &[Mode(Tc)]), Tc);
        assert_eq!(
            follow(Mode(Auto), false, &[Mode(Tc), AwaitsSpeed, Mode(Auto)]),
            Tc
        );
        assert_eq!(follow(Mode(Native), false, &[Harmful("")]), Tc);
        assert_eq!(
            follow(Mode(Native), false, &[Harmful(""), Mode(Native)]),
            Native
        );
        // An upgrade finds native XDP on a slow card.
        assert_eq!(follow(Mode(Tc), true, &[Mode(Tc)]), Auto);
        assert_eq!(follow(AwaitsSpeed, true, &[Mode(Tc), Mode(Tc)]), Auto);
    }
}
