//! The machines, addresses and ports of a twin. Both twins have the same.
//!
//! ```text
//!   far ── router   client   server
//!            └────────┴───┬────┘
//!                   LAN   ├───────────── nuc02, with the same three machines behind it
//!                       nuc01
//!            ┌────────────┼────────────┐
//!           wg0          eth1       docker0
//!         VPN peer     neighbour   container
//! ```

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4},
    sync::LazyLock,
};

use ipnet::Ipv4Net;
use lb_group::election::rank_nodes_by_hash;
use naru_lab::IpFamilies;

/// The indices of the two hosts. The first owns the virtual IPs while it is in service.
pub(crate) const HOSTS: [usize; 2] = [0, 1];
pub(crate) const LAN: &str = "192.168.56.0/24";
pub(crate) const FAR_NETWORK: &str = "203.0.113.0/24";
/// Contains the networks of the VPNs and of the second uplinks.
pub(crate) const SIDE_NETWORKS: &str = "10.0.0.0/8";
pub(crate) const CONTAINER_NETWORK: &str = "172.17.0.0/16";
/// An address of the far machine, the VPN peers and the neighbours, so that an answer shows the route.
pub(crate) const INTERNET_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 9);

pub(crate) const SSH_PORT: u16 = 22;
pub(crate) const VIP_PORT: u16 = 80;
/// The port of the frontend on each host's own address.
pub(crate) const HOST_FRONTEND_PORT: u16 = 8000;
/// The port at which Docker publishes the container's server.
pub(crate) const PUBLISHED_PORT: u16 = 8088;
/// The backends' ports on the server. The other machines serve on the first one too.
pub(crate) const SERVER_PORTS: [u16; 2] = [8080, 8081];
pub(crate) const LOCALHOST_PORT: u16 = 8082;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    Ipv4,
    Ipv6,
}

pub(crate) const FAMILIES: [Family; 2] = [Family::Ipv4, Family::Ipv6];

impl Family {
    /// Returns this family's counterpart of an IPv4 address.
    pub(crate) fn map_address(self, address: Ipv4Addr) -> IpAddr {
        match address.is_loopback() && self == Self::Ipv6 {
            true => Ipv6Addr::LOCALHOST.into(),
            false => IpFamilies::DualStack.map_address(address)[self as usize],
        }
    }

    pub(crate) fn map_socket_address(self, address: SocketAddrV4) -> SocketAddr {
        SocketAddr::new(self.map_address(*address.ip()), address.port())
    }

    /// Translates a script or rule set that is written for IPv4. `ipv6_words` has further replacements of whole words.
    pub(crate) fn translate(self, text: &str, ipv6_words: &[(&str, &str)]) -> String {
        let translate_word = |word: &str| {
            if let Ok(address) = word.parse() {
                return self.map_address(address).to_string();
            }
            if let Ok(address) = word.parse() {
                return self.map_socket_address(address).to_string();
            }
            if let Ok(network) = word.parse::<Ipv4Net>() {
                let address = self.map_address(network.addr());
                return format!("{address}/{}", 96 + network.prefix_len());
            }
            let replacement = ipv6_words.iter().find(|(ipv4, _)| *ipv4 == word);
            replacement.map_or(word, |(_, ipv6)| ipv6).to_owned()
        };
        let translate_line = |line: &str| match self {
            Self::Ipv4 => format!("{}\n", line.trim()),
            Self::Ipv6 => {
                Vec::from_iter(line.split_whitespace().map(translate_word)).join(" ") + "\n"
            }
        };
        text.lines().map(translate_line).collect()
    }
}

/// Returns a script for IPv4, followed by its translation to IPv6.
pub(crate) fn repeat_for_ipv6(script: &str) -> String {
    const IPV6_WORDS: [(&str, &str); 3] = [
        ("ip", "ip -6"),
        ("iptables", "ip6tables"),
        ("iptables-restore", "ip6tables-restore"),
    ];
    FAMILIES
        .map(|family| family.translate(script, &IPV6_WORDS))
        .concat()
}

/// A network namespace. The numbers are those of [`HOSTS`].
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub(crate) enum Machine {
    Router,
    Far,
    Client,
    Server,
    Host(usize),
    VpnPeer(usize),
    /// The gateway of a host's second uplink.
    Neighbour(usize),
    Container(usize),
}

impl Machine {
    pub(crate) const ON_LAN: [Self; 3] = [Self::Router, Self::Client, Self::Server];

    /// Returns the machines that reach the LAN only through `host`.
    pub(crate) const fn list_behind(host: usize) -> [Self; 3] {
        [
            Self::VpnPeer(host),
            Self::Neighbour(host),
            Self::Container(host),
        ]
    }

    /// Returns the machine's name in the lab.
    pub(crate) fn name(self) -> String {
        match self {
            Self::Router => "router".into(),
            Self::Far => "far".into(),
            Self::Client => "client".into(),
            Self::Server => "server".into(),
            Self::Host(host) => format!("nuc0{}", host + 1),
            Self::VpnPeer(host) => format!("vpn-peer{}", host + 1),
            Self::Neighbour(host) => format!("neighbour{}", host + 1),
            Self::Container(host) => format!("container{}", host + 1),
        }
    }

    pub(crate) const fn address(self) -> Ipv4Addr {
        match self {
            Self::Router => Ipv4Addr::new(192, 168, 56, 1),
            Self::Far => Ipv4Addr::new(203, 0, 113, 9),
            Self::Client => Ipv4Addr::new(192, 168, 56, 50),
            Self::Server => Ipv4Addr::new(192, 168, 56, 21),
            Self::Host(host) => Ipv4Addr::new(192, 168, 56, 101 + host as u8),
            Self::VpnPeer(host) => Ipv4Addr::new(10, 9, 1 + host as u8, 2),
            Self::Neighbour(host) => Ipv4Addr::new(10, 2, 1 + host as u8, 2),
            Self::Container(_) => Ipv4Addr::new(172, 17, 0, 2),
        }
    }

    pub(crate) fn network(self) -> Ipv4Net {
        Ipv4Net::new_assert(self.address(), 24).trunc()
    }

    /// Returns the first address of the machine's network. For a machine behind a host, that is the host's.
    pub(crate) const fn gateway(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.address().to_bits() & !0xff | 1)
    }

    /// Returns the host that this machine is, or is behind.
    pub(crate) const fn find_host(self) -> Option<usize> {
        match self {
            Self::Host(host)
            | Self::VpnPeer(host)
            | Self::Neighbour(host)
            | Self::Container(host) => Some(host),
            _ => None,
        }
    }

    /// Returns the host in whose cgroup the machine's processes run.
    pub(crate) const fn find_cgroup_host(self) -> Option<usize> {
        match self {
            Self::Host(host) | Self::Container(host) => Some(host),
            _ => None,
        }
    }
}

/// Returns the further address that a host may get on the LAN.
pub(crate) const fn second_address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 168, 56, 111 + host as u8)
}

/// Returns the host that has this address on the LAN.
pub(crate) fn find_host_by_address(address: IpAddr) -> Option<usize> {
    HOSTS.into_iter().find(|&host| {
        let own = [Machine::Host(host).address(), second_address(host)];
        own.iter()
            .any(|own| IpFamilies::DualStack.map_address(*own).contains(&address))
    })
}

/// Returns the virtual IP with this index. Naru elects the first host for it in both families, as keepalived does by
/// its priorities.
pub(crate) fn virtual_ip(index: usize) -> Ipv4Addr {
    static ADDRESSES: LazyLock<Vec<Ipv4Addr>> = LazyLock::new(|| {
        let names = HOSTS.map(|host| Machine::Host(host).name());
        let is_on_first_host = |address: &Ipv4Addr| {
            FAMILIES.iter().all(|family| {
                let mut ranking = rank_nodes_by_hash(family.map_address(*address), names.clone());
                ranking.next().unwrap().0 == names[0]
            })
        };
        let candidates = (200..255).map(|last| Ipv4Addr::new(192, 168, 56, last));
        candidates.filter(is_on_first_host).collect()
    });
    ADDRESSES[index]
}
