//! Whether the datapath behind an address works: the program's twin runs on packets to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use lb_common::{Family, Verdict, verdict::Fate};
use lb_model::{Desired, Frontend, Service};
use lb_node::datapath::{Datapath, Probe};

use crate::agent::{apply::InForce, host::links::Links};

/// Checks in a row that fail before an address is given up: what one slot's backend lacks
/// for a moment is no reason.
const FAILURES: u8 = 3;
/// Addresses checked on each tick.
const CHECKED: usize = 64;

/// What checks have found.
#[derive(Debug, Default)]
pub(crate) struct Proofs {
    found: BTreeMap<IpAddr, Proof>,
    /// The last address that was checked in turn.
    checked: Option<IpAddr>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Proof {
    works: bool,
    /// In a row.
    failures: u8,
    /// What the last check found, where it failed.
    reason: Option<String>,
}

/// What is checked.
pub(crate) struct Subject<'a> {
    /// None before the first valid source.
    assigned: Option<&'a Desired>,
    datapath: &'a mut Datapath,
    /// The client-facing interfaces, by index and hardware address.
    interfaces: Vec<(u32, [u8; 6])>,
}

impl Proofs {
    /// Whether the datapath behind an address was seen to work.
    pub(crate) fn works(&self, ip: IpAddr) -> bool {
        self.found.get(&ip).is_some_and(|it| it.works)
    }

    /// Why it does not.
    pub(crate) fn reason(&self, ip: IpAddr) -> Option<&str> {
        let proof = self.found.get(&ip).filter(|it| !it.works)?;
        proof.reason.as_deref()
    }

    /// Checks those that were never seen to work, and forgets those that are gone.
    pub(crate) fn follow(&mut self, there: &BTreeSet<IpAddr>, subject: &mut Subject<'_>) {
        self.found.retain(|ip, _| there.contains(ip));
        let unproven = there.iter().filter(|ip| !self.works(**ip));
        let unproven = unproven.copied().collect();
        self.prove(unproven, subject);
    }

    /// Checks some of the others in turn. True where one is no more what it was.
    pub(crate) fn check_in_turn(&mut self, subject: &mut Subject<'_>) -> bool {
        let after = self.checked;
        let later = self.found.keys().filter(|ip| Some(**ip) > after);
        let earlier = self.found.keys().filter(|ip| Some(**ip) <= after);
        let turn: Vec<IpAddr> = later.chain(earlier).copied().take(CHECKED).collect();
        let working = |proofs: &Self| -> Vec<bool> {
            let found = proofs.found.values();
            found.map(|it| it.works).collect()
        };
        let before = working(self);
        self.checked = turn.last().copied().or(after);
        self.prove(turn, subject);
        working(self) != before
    }

    /// Runs the datapath on packets to these addresses.
    fn prove(&mut self, addresses: Vec<IpAddr>, subject: &mut Subject<'_>) {
        let mut packets = subject.packets(&addresses);
        for ip in addresses {
            let packets = packets
                .as_mut()
                .map(|it| it.remove(&ip).unwrap_or_default());
            // Without a source an earlier agent left it, and had it checked.
            let found = packets.map_or(Ok(()), |it| subject.check(&it));
            self.note(ip, found);
        }
    }

    fn note(&mut self, ip: IpAddr, found: Result<(), String>) {
        let proof = self.found.entry(ip).or_default();
        let Err(reason) = found else {
            *proof = Proof {
                works: true,
                ..Proof::default()
            };
            return;
        };
        let worked = proof.works;
        proof.failures = proof.failures.saturating_add(1);
        proof.works &= proof.failures < FAILURES;
        if !proof.works && (worked || proof.reason.as_ref() != Some(&reason)) {
            tracing::warn!("{ip} is not announced by this node: {reason}");
        }
        proof.reason = Some(reason);
    }
}

impl<'a> Subject<'a> {
    pub(crate) fn new(
        assigned: Option<&'a Desired>,
        datapath: &'a mut Datapath,
        links: &Links,
        in_force: &InForce,
    ) -> Self {
        let devices = &in_force.image.devices;
        let attached = links.client_facing().into_iter();
        let interfaces = attached.filter_map(|it| Some((it, devices.get(&it)?.mac)));
        Self {
            assigned,
            datapath,
            interfaces: interfaces.collect(),
        }
    }

    /// A packet to each of these addresses for every service on it, and a client whom that admits; none
    /// where no source says what is served.
    fn packets(
        &self,
        addresses: &[IpAddr],
    ) -> Option<BTreeMap<IpAddr, Vec<(Frontend, SocketAddr)>>> {
        let wanted: BTreeSet<&IpAddr> = addresses.iter().collect();
        let mut packets: BTreeMap<IpAddr, Vec<_>> = BTreeMap::new();
        for service in self.assigned?.services.values() {
            let mut last = None;
            for frontend in &service.frontends {
                let ip = frontend.addr.ip();
                // One port of an address will do.
                if wanted.contains(&ip) && last.replace(ip) != Some(ip) {
                    let packet = (*frontend, client(service, ip));
                    packets.entry(ip).or_default().push(packet);
                }
            }
        }
        Some(packets)
    }

    /// Whether one of these packets reaches a backend, by whatever interface.
    fn check(&mut self, packets: &[(Frontend, SocketAddr)]) -> Result<(), String> {
        let mut reason =
            "no service has it, or Naru is attached to no interface with clients".to_owned();
        for &(frontend, client) in packets {
            for &(ifindex, mac) in &self.interfaces {
                let probe = Probe {
                    client,
                    frontend: frontend.addr,
                    protocol: frontend.protocol,
                    ifindex,
                    mac,
                };
                match self.datapath.explain(&probe) {
                    Ok(found) if found.backend.is_some() && goes_on(found.verdict) => return Ok(()),
                    Ok(found) => {
                        let verdict = found.verdict;
                        reason = format!(
                            "a packet to {frontend} gets the verdict {verdict}: {}",
                            verdict.text()
                        );
                    }
                    Err(error) => reason = error.to_string(),
                }
            }
        }
        Err(reason)
    }
}

/// Whether a packet that a backend was found for gets on its way.
fn goes_on(verdict: Verdict) -> bool {
    verdict.fate() == Fate::Forward || verdict == Verdict::LeftToTc
}

/// A client whom the service admits; of networks that are for documentation otherwise
/// (RFC 5737, RFC 3849), which no neighbour has.
fn client(service: &Service, vip: IpAddr) -> SocketAddr {
    let of_family = |it: &&ipnet::IpNet| Family::of(it.addr()) == Family::of(vip);
    let admitted = service.source_ranges.iter().find(of_family);
    let ip = match (admitted, vip) {
        (Some(net), _) => net.hosts().next().unwrap_or(net.addr()),
        (None, IpAddr::V4(_)) => Ipv4Addr::new(192, 0, 2, 1).into(),
        (None, IpAddr::V6(_)) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    };
    // The port of the service `discard`.
    SocketAddr::new(ip, 9)
}
