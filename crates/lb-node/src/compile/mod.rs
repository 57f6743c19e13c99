//! Desired state and what is in use → the contents of every map. Pure.
//!
//! No I/O, no clock, no randomness: equal input gives equal bytes. What is in use
//! keeps its number: a frontend its service index, a backend its id, a service its
//! place in the slots while its table keeps its length, algorithm and hash. What is new
//! takes the lowest number that neither lives nor rests; a backend that of one that is gone before
//! any that nobody had, or after those where connections go on with such.
//!
//! A service of both families is two to the kernel, each with its own table, and so is
//! one that serves packets by another policy than sockets of the node ([`parts`]).

mod admission;
mod backends;
pub mod image;
mod incremental;
mod maglev;
pub mod render;
mod services;
mod slots;
mod stateless_rev_nat;
mod topology;
mod variants;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use imbl::OrdMap;
use ipnet::IpNet;
use lb_common::{
    Addr, AddressUse, Device, Entry, Family, Frontend, Mode, NodePortUse, Port, Slot, SlotTable,
    SnatSource,
    config::{
        MAX_ADDRESSES, MAX_BACKENDS, MAX_DEVICES, MAX_FRONTENDS, MAX_INTERNAL, MAX_PEERS,
        MAX_PRIMARIES, MAX_SERVICES, MAX_SLOTS, MAX_SOURCES,
    },
    service::handover_table,
};
use lb_model::{Census, Desired, DeviceFacts, Service, ServiceName, Snat, Surroundings};

pub use self::{
    admission::{Fit, Lack, compile_fitting},
    incremental::compile_again,
    variants::is_here,
};
use self::{
    image::{InUse, MapImage, Network, spread},
    maglev::Tables,
    slots::Space,
    variants::{Part, PartName, Parts},
};

/// What one compile leaves to the next. It decides how long that takes, never what comes of it.
#[derive(Debug)]
pub struct Memo {
    tables: Tables,
    /// All endpoints.
    census: Census,
}

impl Default for Memo {
    fn default() -> Self {
        Self {
            tables: Tables::default(),
            census: Census::of(|_| true),
        }
    }
}

type Result<T, E = CompileError> = std::result::Result<T, E>;

/// Why a desired state does not fit into the maps.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CompileError {
    /// Two services want the same frontend.
    #[error("{frontend} is a frontend of both {one} and {other}; remove it from one of them")]
    FrontendTwice {
        /// What both want.
        frontend: lb_model::Frontend,
        /// The first by name.
        one: ServiceName,
        /// The second by name.
        other: ServiceName,
    },
    /// A slot names one backend, and a backend has one protocol.
    #[error("{0} has frontends of several protocols; make a service for each protocol")]
    MixedProtocols(ServiceName),
    /// No free run of slots is long enough.
    #[error(
        "no room for the {wanted} slots of {service}: there are {MAX_SLOTS} in total; use smaller \
         tables for large services (annotation naru.dev/maglev-slots, or maglev_slots in a \
         configuration file), or use round-robin"
    )]
    NoSlots {
        /// The first service that found no room.
        service: ServiceName,
        /// The length of its table.
        wanted: u32,
    },
    /// Every service index is in use.
    #[error(
        "no service index left for {0}: the limit is {MAX_SERVICES} service ports; remove some"
    )]
    NoServiceIndex(ServiceName),
    /// Every backend index is in use.
    #[error(
        "no backend index left for {backend}: the limit is {max} backends, including recently \
         removed ones; remove some services or endpoints",
        max = MAX_BACKENDS - 1
    )]
    NoBackendIndex {
        /// The first backend that found none.
        backend: SocketAddr,
    },
    /// A map has fewer entries than are wanted.
    #[error("{wanted} {what}, but the limit is {max}; remove some services")]
    TooMany {
        /// What there are too many of.
        what: &'static str,
        /// How many.
        wanted: usize,
        /// How many fit.
        max: usize,
    },
}

/// What services have of which one alone may have too many.
const SOURCE_RANGES: &str = "source ranges";

/// Works out what every map shall hold.
pub fn compile(desired: &Desired, surroundings: &Surroundings, in_use: &InUse) -> Result<MapImage> {
    compile_with(desired, surroundings, in_use, &mut Memo::default())
}

/// The same, with what an earlier one has left.
pub fn compile_with(
    desired: &Desired,
    surroundings: &Surroundings,
    in_use: &InUse,
    memo: &mut Memo,
) -> Result<MapImage> {
    memo.tables.begin();
    whole(desired, surroundings, in_use, &mut memo.tables).map(|(image, _)| image)
}

/// The same, with the parts that it is of.
fn whole<'a>(
    desired: &'a Desired,
    surroundings: &Surroundings,
    in_use: &InUse,
    tables: &mut Tables,
) -> Result<(MapImage, BTreeMap<PartName, Part<'a>>)> {
    // A service without a frontend cannot be reached and takes no room.
    let Parts {
        mut parts,
        owners,
        internal,
    } = variants::parts(desired, surroundings, in_use)?;
    let indices = services::indices(&parts, in_use)?;
    let former = backends::assign(&mut parts, &desired.nodes, in_use)?;

    let mut image = MapImage {
        former: former.indices(),
        ..MapImage::default()
    };
    let open = place(&mut image, &parts, &indices, surroundings, (in_use, tables))?;
    let backends = backends::entries(&parts, &former).into_iter();
    let backends = backends.map(|(index, mut backend)| {
        backend.open = open.get(index as usize).is_some_and(|it| *it).into();
        (index, backend)
    });
    image.backends = spread(backends).collect();
    image.primaries = stateless_rev_nat::primaries(&stateless_rev_nat::Reached {
        parts: &parts,
        owners: &owners,
        indices: &indices,
        surroundings,
        in_use,
    });
    for (frontend, name) in owners {
        let (index, service) = (indices[&name], parts[&name].service);
        // Ranges are for the service's own addresses, and for those of their family, as kube-proxy has
        // it.
        let own = service.frontends.contains(&frontend);
        let node_port = variants::node_port_use(service, &frontend);
        if node_port != NodePortUse::NONE {
            image.node_ports.insert(key(&frontend), node_port);
        }
        let guarded = own && ranges(service, name.family).next().is_some();
        image
            .frontends
            .insert(key(&frontend), Entry::new(index, guarded));
    }
    stateless_rev_nat::restore(&mut image);
    stateless_rev_nat::record(&mut image, &parts);
    for (frontend, name) in internal {
        image.internal.insert(key(&frontend), indices[&name]);
    }
    for (name, part) in &parts {
        image.names.insert(indices[name], part.name.clone());
        if !part.frontends.is_empty() {
            let ranges = ranges(part.service, name.family);
            let networks = ranges.map(|&net| Network::new(indices[name], net));
            image.sources.extend(networks);
        }
        if let Some(timeout) = part.service.affinity {
            image.affinity.insert(indices[name], ticks(timeout));
        }
    }
    let reached = parts.values().filter(|part| !part.frontends.is_empty());
    let reached = reached.flat_map(|part| &part.endpoints);
    let reached = reached.map(|it| it.addr.ip().into()).collect();
    let mut addresses = addresses(&image, &reached, surroundings, in_use);
    for (name, part) in &parts {
        // Where no backend takes new flows, the address is left to a node that has one.
        if !image.services[&indices[name]].is_empty() {
            announce(&mut addresses, part);
        }
    }
    image.addresses = spread(addresses).collect();
    let frontends = image.frontends.iter().map(|(frontend, entry)| {
        let usage = image.addresses.get(&frontend.addr);
        let source = usage.is_some_and(|usage| {
            usage.contains(AddressUse::SNAT) || usage.contains(AddressUse::HOST)
        });
        (*frontend, entry.source(source))
    });
    image.frontends = spread(frontends).collect();
    image.devices = devices(surroundings);
    let tunnels = surroundings.tunnels.values().flatten();
    image.peers = tunnels
        .map(|(&peer, &own)| (Addr::from(peer), Addr::from(own)))
        .collect();
    within("addresses of other nodes", image.peers.len(), MAX_PEERS)?;
    within("addresses", image.addresses.len(), MAX_ADDRESSES)?;
    within(SOURCE_RANGES, image.sources.len(), MAX_SOURCES)?;
    within("frontends", image.frontends.len(), MAX_FRONTENDS)?;
    within("frontends of sockets", image.internal.len(), MAX_INTERNAL)?;
    within("interfaces", image.devices.len(), MAX_DEVICES)?;
    within("local backends", image.primaries.len(), MAX_PRIMARIES)?;
    Ok((image, parts))
}

/// The networks of a family that may use a service; none: all.
fn ranges(service: &Service, family: Family) -> impl Iterator<Item = &IpNet> {
    let all = service.source_ranges.iter();
    all.filter(move |net| Family::of(net.addr()) == family)
}

/// Fills the slot tables and gives each its place. Tells which backends are in one, by index: those
/// take new flows.
fn place(
    image: &mut MapImage,
    parts: &BTreeMap<PartName, Part<'_>>,
    indices: &BTreeMap<PartName, u32>,
    surroundings: &Surroundings,
    (in_use, known): (&InUse, &mut Tables),
) -> Result<Vec<bool>> {
    let mut space = Space::new(in_use);
    let tables = parts.iter().flat_map(|(name, part)| {
        let index = indices[name];
        let chosen = slots::chosen(part);
        let handed = part.handed(&chosen);
        let whole = (part, index, chosen);
        let further = (part, handover_table(index), handed);
        [Some(whole), Some(further).filter(|it| !it.2.is_empty())]
    });
    let mut open = vec![false; MAX_BACKENDS];
    for (part, index, chosen) in tables.flatten() {
        // Worked out once for each endpoint: a table may have thousands of slots for one.
        let hashed = part.service.algorithm.hashes();
        let computes = part.computes(surroundings);
        let own: Vec<Slot> = chosen
            .iter()
            .map(|it| {
                let unrecorded =
                    computes && stateless_rev_nat::goes_alone(it.mode(), part.protocol);
                Slot::settled(it.id).recorded(hashed && !unrecorded)
            })
            .collect();
        let turns = slots::order((part, index), &chosen, surroundings, known);
        let own_slot = |&turn: &u32| own.get(turn as usize).copied();
        let table: Vec<Slot> = turns.iter().filter_map(own_slot).collect();
        let len = table.len() as u32;
        let algorithm = part.service.algorithm;
        if len == 0 {
            let none = match part.is_elsewhere() {
                true => SlotTable::elsewhere(algorithm),
                false => SlotTable::new(0, 0, algorithm),
            };
            image.services.insert(index, none);
            continue;
        }
        let full = || CompileError::NoSlots {
            service: part.name.clone(),
            wanted: len,
        };
        let affine = part.service.affinity.is_some();
        let kept = in_use
            .services
            .get(&index)
            .filter(|live| live.len() == len && live.algorithm() == algorithm)
            // By another hash, flows are on other slots.
            .filter(|live| live.is_affine() == affine)
            .map(|live| live.offset());
        let offset = match kept {
            Some(offset) => offset,
            None => space.take(len).ok_or_else(full)?,
        };
        let place = SlotTable::new(offset, len, algorithm).affine(affine);
        image.services.insert(index, place);
        for slot in &table {
            if let Some(open) = open.get_mut(slot.current().index() as usize) {
                *open = true;
            }
        }
        image.tables.insert(offset, table.into());
    }
    Ok(open)
}

/// An address that is for `nat` flows alone: nobody else answers for it.
const DEDICATED: AddressUse = AddressUse::VIP
    .with(AddressUse::PINGED)
    .with(AddressUse::ANNOUNCED);

/// What every address means to the program, which sends packets to those of `reached`.
fn addresses(
    image: &MapImage,
    reached: &BTreeSet<Addr>,
    surroundings: &Surroundings,
    in_use: &InUse,
) -> BTreeMap<Addr, AddressUse> {
    let here = image.backends.values();
    let here = here.filter(|backend| backend.mode() == Mode::Local);
    let here: BTreeSet<Addr> = here.map(|backend| backend.addr).collect();
    // Most of them, all at once.
    let mut addresses: BTreeMap<Addr, AddressUse> = here
        .intersection(reached)
        .map(|addr| (*addr, AddressUse::LOCAL_BACKEND))
        .collect();
    let mut mark = |addr: Addr, what: AddressUse| {
        let entry = addresses.entry(addr).or_default();
        *entry = entry.with(what);
    };
    for (frontend, entry) in &image.frontends {
        mark(frontend.addr, AddressUse::VIP);
        if surroundings.host_addresses.contains(&frontend.addr.to_ip()) {
            mark(frontend.addr, AddressUse::HOST);
            continue;
        }
        let table = image.services.get(&entry.service());
        if table.is_some_and(|table| !table.is_empty()) {
            mark(frontend.addr, AddressUse::PINGED);
        }
    }
    for facts in surroundings.devices.values() {
        for source in [&facts.snat_v4, &facts.snat_v6].into_iter().flatten() {
            mark(source.addr.into(), AddressUse::SNAT);
            if !surroundings.host_addresses.contains(&source.addr) {
                mark(source.addr.into(), DEDICATED);
            }
        }
    }
    // Open flows keep their source when an interface gets a better one, as with a new IPv6 prefix.
    for own in surroundings.host_addresses.iter().map(|it| Addr::from(*it)) {
        if in_use
            .addresses
            .get(&own)
            .is_some_and(|it| it.contains(AddressUse::SNAT))
        {
            mark(own, AddressUse::SNAT);
        }
    }
    for &own in surroundings.tunnels.values().flat_map(BTreeMap::values) {
        mark(own.into(), AddressUse::TUNNEL);
    }
    for backend in in_use.gone(image) {
        if backend.mode() == Mode::Local {
            mark(backend.addr, AddressUse::LOCAL_BACKEND);
        }
    }
    addresses
}

/// Marks the addresses that the node may claim for a part. The host's own it has already,
/// and external ones are somebody else's to bring here.
fn announce(addresses: &mut BTreeMap<Addr, AddressUse>, part: &Part<'_>) {
    for frontend in part.frontends.intersection(&part.service.frontends) {
        if let Some(usage) = addresses.get_mut(&frontend.addr.ip().into())
            && !usage.contains(AddressUse::HOST)
        {
            *usage = usage.with(AddressUse::ANNOUNCED);
        }
    }
}

/// What map `DEVICES` shall hold.
pub fn devices(surroundings: &Surroundings) -> OrdMap<u32, Device> {
    let devices = surroundings.devices.iter();
    devices.map(|(&i, facts)| (i, device(facts))).collect()
}

fn device(facts: &DeviceFacts) -> Device {
    let source = |snat: &Option<Snat>| match snat {
        Some(Snat { addr, ports }) => SnatSource {
            addr: (*addr).into(),
            first_port: *ports.start(),
            ports: ports.end() - ports.start() + 1,
        },
        None => SnatSource::NONE,
    };
    Device::new(
        source(&facts.snat_v4),
        source(&facts.snat_v6),
        facts.mac,
        facts.xdp_redirect,
    )
    .tunnel(facts.tunnel)
}

/// A time in [`lb_common::flow::tick`]s, rounded up.
fn ticks(time: std::time::Duration) -> u32 {
    let ticks = time.as_nanos().div_ceil(1 << 30);
    u32::try_from(ticks).unwrap_or(u32::MAX / 4)
}

/// The map key of a frontend.
fn key(frontend: &lb_model::Frontend) -> Frontend {
    Frontend::new(
        frontend.addr.ip().into(),
        Port::new(frontend.addr.port()),
        frontend.protocol as u8,
    )
}

fn within(what: &'static str, wanted: usize, max: usize) -> Result<()> {
    if wanted <= max {
        return Ok(());
    }
    Err(CompileError::TooMany { what, wanted, max })
}

#[cfg(test)]
mod tests;
