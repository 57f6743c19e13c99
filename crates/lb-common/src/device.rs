//! Map values for the interfaces that Naru is attached to, and the source MAC markers that identify
//! frames forwarded between nodes.
//!
//! A list of the peers' MAC addresses could differ between nodes and cause forwarding loops. One in
//! four million random MAC addresses has the DSR marker by chance. Its frames are delivered on this
//! node or dropped.

use crate::{Addr, Family};

/// An interface that Naru is attached to: the value of the `DEVICES` map (key: ifindex as `u32`),
/// 52 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Device {
    /// SNAT address and port range for IPv4 `nat` flows that leave through this interface.
    pub snat_v4: SnatSource,
    /// SNAT address and port range for IPv6 `nat` flows that leave through this interface.
    pub snat_v6: SnatSource,
    /// 1 if the interface runs Naru's XDP program in native mode; otherwise 0.
    pub has_native_xdp: u32,
    /// The interface's MAC address. XDP handles only frames addressed to it, because a flooding
    /// switch also delivers frames meant for other nodes.
    pub mac: [u8; 6],
    /// 1 if the interface is an encapsulating tunnel, whose outer packets the kernel fragments when
    /// they exceed the MTU; otherwise 0.
    pub is_tunnel: u8,
    /// The exceptions that apply to the interface.
    pub flags: DeviceFlags,
}

/// The exceptions that apply to an attached interface.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceFlags(u8);

impl DeviceFlags {
    /// The driver has native XDP, but cannot send the frames that XDP redirects to it.
    pub const NO_XDP_REDIRECT: Self = Self(1);
    /// The interface leads to clients that only this node may have a route to. They are served like those of
    /// a side interface.
    pub const SIDE: Self = Self(1 << 1);
    /// The side network is a VPN that has the default route.
    pub const DEFAULT_ROUTE: Self = Self(1 << 2);
    /// The backend of the packet's flow is behind the same interface. The program sets this flag in its copy
    /// for one packet, and no entry of `DEVICES` has it.
    pub const HAIRPIN: Self = Self(1 << 3);

    /// Returns these flags, with `flag` added if `is_set`.
    #[must_use]
    pub const fn with(self, flag: Self, is_set: bool) -> Self {
        Self(self.0 | (flag.0 * is_set as u8))
    }

    /// Returns whether `flag` is set.
    #[inline(always)]
    pub const fn contains(self, flag: Self) -> bool {
        self.0 & flag.0 != 0
    }
}

/// The interface data that the fast path needs, packed into one word: an entry of the direct-mapped
/// device cache `DEVICE_CACHE`, indexed by ifindex modulo [`Self::LEN`].
///
/// Bits 0–47 hold the MAC address, first byte lowest. Bit 48 is set if the interface runs native
/// XDP. Bits 49–63 hold the ifindex without its lowest eight bits. If two interfaces map to the
/// same index, only one is cached.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachedDevice(pub u64);

impl CachedDevice {
    /// Number of entries in the device cache.
    pub const LEN: usize = 256;
    const NATIVE_XDP: u64 = 1 << 48;

    /// Creates the cache entry for an interface. The entry is empty if the interface has no MAC
    /// address or its ifindex does not fit into 23 bits.
    pub const fn new(ifindex: u32, device: &Device) -> Self {
        let mac = pack_mac(device.mac);
        if mac == 0 || ifindex >> 23 != 0 {
            return Self(0);
        }
        let native = (device.has_native_xdp != 0) as u64 * Self::NATIVE_XDP;
        Self(mac | native | (ifindex as u64 >> 8) << 49)
    }

    /// Returns the MAC address of interface `ifindex`, packed by [`pack_mac`], or `None` if this
    /// entry does not describe that interface.
    #[inline(always)]
    pub const fn mac_of_interface(self, ifindex: u32) -> Option<u64> {
        match self.0 != 0 && self.0 >> 49 == ifindex as u64 >> 8 {
            true => Some(self.0 & (Self::NATIVE_XDP - 1)),
            false => None,
        }
    }

    /// Returns whether this cache entry is for interface `ifindex`, and that interface runs native XDP
    /// and has the MAC address `mac`. If so, the fast path may rewrite a frame that is addressed to
    /// `mac` in place.
    #[inline(always)]
    pub const fn is_native_xdp_with_mac(self, ifindex: u32, mac: u64) -> bool {
        self.0 == mac | Self::NATIVE_XDP | (ifindex as u64 >> 8) << 49
    }
}

/// A port of a bridge that Naru is attached to: the value of the `LINK_PROPERTIES` map (key: the port's
/// ifindex as `u32`), 12 bytes.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BridgePort {
    /// The interface through which the port's untagged frames reach the host: the bridge, or a VLAN
    /// device on it.
    pub untagged_frames_ifindex: u32,
    /// The MAC address of that interface.
    pub mac: [u8; 6],
    pad: u16,
}

impl BridgePort {
    /// Creates an entry with zeroed padding.
    pub const fn new(interface: u32, mac: [u8; 6]) -> Self {
        Self {
            untagged_frames_ifindex: interface,
            mac,
            pad: 0,
        }
    }
}

/// Packs a MAC address into a `u64`, with the first byte in the lowest bits.
#[inline(always)]
pub const fn pack_mac([a, b, c, d, e, f]: [u8; 6]) -> u64 {
    u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
}

/// Reverses [`pack_mac`].
#[inline(always)]
pub const fn unpack_mac(mac: u64) -> [u8; 6] {
    let [a, b, c, d, e, f, ..] = mac.to_le_bytes();
    [a, b, c, d, e, f]
}

/// Returns whether a source MAC address, packed by [`pack_mac`], marks its frame as forwarded by
/// another node with DSR.
#[inline(always)]
pub const fn packed_mac_has_dsr_prefix(mac: u64) -> bool {
    mac & MARKER_MASK == pack_mac([DSR_MARKER[0], DSR_MARKER[1], DSR_MARKER[2], 0, 0, 0])
}

/// Returns the source MAC for frames forwarded by DSR: `mac` with its first three bytes replaced by
/// the DSR marker. Both addresses are packed by [`pack_mac`]. See [`Device::dsr_source_mac`].
#[inline(always)]
pub const fn packed_dsr_source_mac(mac: u64) -> u64 {
    mac & !MARKER_MASK | pack_mac([DSR_MARKER[0], DSR_MARKER[1], DSR_MARKER[2], 0, 0, 0])
}

/// Mask of the first three bytes of a MAC address packed into a `u64`. A Naru node that forwards a
/// frame to another node writes a fixed prefix into these bytes of the source MAC.
const MARKER_MASK: u64 = 0xff_ffff;

/// The source address and port range that SNAT uses for flows that leave through an interface.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnatSource {
    /// The SNAT address. Unspecified if the interface has none in this address family.
    pub addr: Addr,
    /// The first port of the SNAT port range, in host byte order.
    pub first_port: u16,
    /// Number of ports in the SNAT port range.
    pub port_count: u16,
}

impl SnatSource {
    /// The value for an interface without a SNAT address.
    pub const NONE: Self = Self {
        addr: Addr::UNSPECIFIED,
        first_port: 0,
        port_count: 0,
    };

    /// The lowest SNAT port of flows that use their VIP as the SNAT address. The range ends at 65535.
    /// Packets to frontends on lower ports cannot be confused with replies, and so stay on the fast
    /// path.
    pub const FIRST_VIP_PORT: u16 = 1 << 15;
    const VIP_PORTS_PER_HALF: u16 = 1 << 14;

    /// Returns the SNAT address and port range for flows that use their own VIP as the SNAT address.
    #[inline(always)]
    pub const fn from_vip(vip: Addr) -> Self {
        Self {
            addr: vip,
            first_port: Self::FIRST_VIP_PORT,
            port_count: u16::MAX - Self::FIRST_VIP_PORT + 1,
        }
    }

    /// Returns the half of the ports of [`Self::from_vip`] in which a new UDP flow looks first. A node that has just taken
    /// an address over does not know the queries that its previous owner has sent. So it uses only the upper half until
    /// their answers have arrived, and at other times prefers the lower half.
    #[inline(always)]
    pub const fn for_udp_from_vip(vip: Addr, follows_takeover: bool) -> Self {
        Self {
            addr: vip,
            first_port: Self::FIRST_VIP_PORT + follows_takeover as u16 * Self::VIP_PORTS_PER_HALF,
            port_count: Self::VIP_PORTS_PER_HALF,
        }
    }

    /// Returns whether the upper half of a VIP's ports may serve a flow that finds none in this range.
    #[inline(always)]
    pub const fn is_lower_half_of_vip_ports(&self) -> bool {
        (self.first_port == Self::FIRST_VIP_PORT) & (self.port_count == Self::VIP_PORTS_PER_HALF)
    }

    /// Returns a SNAT source that keeps the client's address `addr` and changes only the port. It
    /// is used when a local backend could otherwise confuse the flow with another flow of the same
    /// client.
    #[inline(always)]
    pub const fn remapping_port_only(addr: Addr) -> Self {
        Self {
            addr,
            first_port: 1024,
            port_count: FIRST_EPHEMERAL_PORT - 1024,
        }
    }
}

/// The start of Linux's ephemeral ports. A client's port is remapped to a lower one, which the
/// client is unlikely to use itself.
pub const FIRST_EPHEMERAL_PORT: u16 = 1 << 15;

impl Device {
    /// Creates a device that is no tunnel and has no flags.
    pub const fn new(
        snat_v4: SnatSource,
        snat_v6: SnatSource,
        mac: [u8; 6],
        has_native_xdp: bool,
    ) -> Self {
        Self {
            snat_v4,
            snat_v6,
            has_native_xdp: has_native_xdp as u32,
            mac,
            is_tunnel: 0,
            flags: DeviceFlags(0),
        }
    }

    /// Returns whether XDP can redirect a frame to this interface.
    #[inline(always)]
    pub const fn accepts_xdp_redirect(&self) -> bool {
        self.has_native_xdp != 0 && !self.flags.contains(DeviceFlags::NO_XDP_REDIRECT)
    }

    /// Returns a copy with the tunnel flag set to `is_tunnel`.
    #[must_use]
    pub const fn with_tunnel_flag(self, is_tunnel: bool) -> Self {
        Self {
            is_tunnel: is_tunnel as u8,
            ..self
        }
    }

    /// Returns a copy with these `flags`.
    #[must_use]
    pub const fn with_flags(self, flags: DeviceFlags) -> Self {
        Self { flags, ..self }
    }

    /// Returns the SNAT address and port range for the address family of `dst`.
    #[inline(always)]
    pub const fn snat_source(&self, dst: &Addr) -> &SnatSource {
        match dst.family() {
            Family::V4 => &self.snat_v4,
            Family::V6 => &self.snat_v6,
        }
    }

    /// Returns the source MAC address for frames that this interface forwards to another node by
    /// DSR.
    ///
    /// The address must differ between nodes, because a switch learns from each source MAC address
    /// which of its ports leads to the sender.
    #[inline(always)]
    pub const fn dsr_source_mac(&self) -> [u8; 6] {
        node_to_node_source_mac(self.mac, 0)
    }

    /// Returns the source MAC address for frames that this interface forwards to the node that held
    /// the VIP before this one. `prior_hops` is how many times the frame has already been forwarded
    /// like this: 0 or 1.
    #[inline(always)]
    pub const fn source_mac_for_relay_to_previous_vip_owner(&self, prior_hops: u32) -> [u8; 6] {
        node_to_node_source_mac(self.mac, prior_hops + 1)
    }
}

#[inline(always)]
const fn mac_with_prefix([_, _, _, d, e, f]: [u8; 6], [a, b, c]: [u8; 3]) -> [u8; 6] {
    [a, b, c, d, e, f]
}

/// Returns `mac` with its first three bytes replaced by a prefix that tells the receiving node why
/// the frame was forwarded to it.
///
/// If `previous_owner_hops` is 0, the prefix means DSR. Otherwise it means that the frame has been
/// forwarded that many times to a node that held the VIP earlier.
#[inline(always)]
pub const fn node_to_node_source_mac(mac: [u8; 6], previous_owner_hops: u32) -> [u8; 6] {
    let marker = match previous_owner_hops {
        0 => DSR_MARKER,
        1 => PREVIOUS_OWNER_MARKER,
        _ => PREVIOUS_OWNER_LAST_HOP_MARKER,
    };
    mac_with_prefix(mac, marker)
}

/// The first three bytes of the source MAC of a frame forwarded by DSR: the letters `nar`, which
/// form a locally administered prefix (IEEE 802).
///
/// All nodes use the same marker, so a node never forwards such a frame again, even if it does not
/// know the sender.
const DSR_MARKER: [u8; 3] = *b"nar";
/// Source MAC prefix (`nas`) of a frame forwarded to the VIP's previous owner. The receiver may
/// forward the frame once more, to the owner before it, with [`PREVIOUS_OWNER_LAST_HOP_MARKER`].
const PREVIOUS_OWNER_MARKER: [u8; 3] = *b"nas";
/// Source MAC prefix (`nat`) of a frame forwarded to a previous owner of the VIP for the second
/// time. It must not be forwarded again, which prevents loops.
const PREVIOUS_OWNER_LAST_HOP_MARKER: [u8; 3] = *b"nat";

/// Returns whether the source MAC address `mac` marks its frame as forwarded by another node with
/// DSR.
#[inline(always)]
pub const fn mac_has_dsr_prefix(mac: [u8; 6]) -> bool {
    mac_has_prefix(mac, DSR_MARKER)
}

/// Returns how many times a frame with the source MAC address `mac` has been forwarded to a
/// previous owner of the VIP: 0, 1 or 2.
#[inline(always)]
pub const fn hops_to_previous_vip_owner(mac: [u8; 6]) -> u32 {
    if mac_has_prefix(mac, PREVIOUS_OWNER_MARKER) {
        1
    } else if mac_has_prefix(mac, PREVIOUS_OWNER_LAST_HOP_MARKER) {
        2
    } else {
        0
    }
}

#[inline(always)]
const fn mac_has_prefix(mac: [u8; 6], marker: [u8; 3]) -> bool {
    mac[0] == marker[0] && mac[1] == marker[1] && mac[2] == marker[2]
}

const _: () = assert!(DSR_MARKER[0] & 3 == 2, "unicast, locally administered");
const _: () = assert!(
    PREVIOUS_OWNER_MARKER[0] & 3 == 2,
    "unicast, locally administered"
);
const _: () = assert!(
    PREVIOUS_OWNER_LAST_HOP_MARKER[0] & 3 == 2,
    "unicast, locally administered"
);
