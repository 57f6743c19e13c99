//! Formats the contents of the BPF maps ([`MapImage`]) as text, for people and for the golden files of
//! tests.

use std::{
    collections::BTreeMap,
    fmt::{self, Write},
};

use lb_common::{
    Addr, AddressRoles, BackendId, Protocol, Slot, affinity_link::SHARES_AFFINITY_FLAG,
    config::MAX_SERVICES,
};

use super::image::MapImage;

/// For tables with more slots than this, the dump shows the number of slots per backend instead of
/// every slot.
const MAX_LISTED_SLOTS: usize = 64;

/// Formats the contents of the BPF maps as text: `println!("{}", MapImageDisplay(&image))`.
#[derive(Clone, Copy, Debug)]
pub struct MapImageDisplay<'a>(pub &'a MapImage);

impl fmt::Display for MapImageDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let image = self.0;
        f.write_str("addresses\n")?;
        for (addr, flags) in &image.addresses {
            writeln!(f, "  {addr}{}", format_address_flags(*flags))?;
        }
        f.write_str("services\n")?;
        let socket_frontends = image.socket_lb_only_frontends();
        for (index, table) in &image.lookup_table_by_service {
            let name = match index.checked_sub(MAX_SERVICES as u32) {
                Some(service) => format!("DSR from peers to {service}"),
                None => {
                    (image.service_names.get(index)).map_or_else(|| "?".into(), ToString::to_string)
                }
            };
            writeln!(f, "  {index} {name} {table:?}")?;
            let frontends = image.frontends.iter();
            for (frontend, entry) in frontends.filter(|(_, entry)| entry.service_index() == *index)
            {
                let frontend = image.format_frontend(frontend);
                let guarded = if entry.has_source_ranges() {
                    " guarded"
                } else {
                    ""
                };
                writeln!(f, "    frontend {frontend}{guarded}")?;
            }
            for frontend in socket_frontends.get(index).into_iter().flatten() {
                writeln!(f, "    internal {}", image.format_frontend(frontend))?;
            }
            for network in &image.source_ranges {
                if network.service_and_network.service_index == *index {
                    writeln!(f, "    open to {}", network.to_cidr())?;
                }
            }
            if let Some(ticks) = image.affinity_timeout_by_service.get(index) {
                writeln!(f, "    affinity {} ticks", ticks & !SHARES_AFFINITY_FLAG)?;
            }
            for (member, next) in &image.next_backend_sharing_affinity {
                if member.service_index == *index {
                    let (backend, service) = (member.backend, next.service_index);
                    writeln!(f, "    link {backend} to {} of {service}", next.backend)?;
                }
            }
            match image
                .lookup_slots_by_table_offset
                .get(&table.first_slot_index())
            {
                Some(slots) if !table.is_empty() => write_slots(f, slots)?,
                _ => f.write_str("    no usable backend\n")?,
            }
        }
        f.write_str("backends\n")?;
        for backend in image.backends.values() {
            let addr = socket_addr(&backend.addr, backend.port);
            let protocol = protocol_name(backend.protocol);
            write!(
                f,
                "  {} {addr}/{protocol} {}",
                backend.id,
                backend.mode_name()
            )?;
            if let Some(source) = backend.own_snat_addr() {
                write!(f, " from {source}")?;
            } else if !backend.dsr_node_addr.is_unspecified() {
                write!(f, " by {}", backend.dsr_node_addr)?;
            }
            f.write_char('\n')?;
        }
        f.write_str("devices\n")?;
        for (index, device) in &image.devices {
            write!(f, "  {index}")?;
            for source in [device.snat_v4, device.snat_v6] {
                if source.port_count > 0 {
                    let last = source.first_port + (source.port_count - 1);
                    write!(f, " snat {} {}-{last}", source.addr, source.first_port)?;
                }
            }
            f.write_str(if !device.accepts_xdp_redirect() {
                "\n"
            } else {
                " xdp-redirect\n"
            })?;
        }
        Ok(())
    }
}

fn write_slots(f: &mut fmt::Formatter<'_>, slots: &[Slot]) -> fmt::Result {
    if slots.len() <= MAX_LISTED_SLOTS {
        f.write_str("    slots")?;
        for slot in slots {
            write!(f, " {slot:?}")?;
        }
        return f.write_char('\n');
    }
    let mut shares: BTreeMap<BackendId, usize> = BTreeMap::new();
    for slot in slots {
        *shares.entry(slot.current_backend()).or_default() += 1;
    }
    f.write_str("    share")?;
    for (id, share) in shares {
        write!(f, " {id}:{share}")?;
    }
    writeln!(f, "\n    hash {:016x}", fnv1a_hash(slots))
}

/// Returns the 64-bit FNV-1a hash of the slots, so that long tables can be compared in a dump.
fn fnv1a_hash(slots: &[Slot]) -> u64 {
    let bytes = slots.iter().flat_map(|slot| slot.0.to_le_bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn format_address_flags(flags: AddressRoles) -> String {
    let names = [
        (AddressRoles::VIP, " vip"),
        (AddressRoles::HOST, " host"),
        (AddressRoles::EXTERNAL_IP, " external-ip"),
        (AddressRoles::CLUSTER_IP, " cluster-ip"),
        (AddressRoles::FLOATING, " floating"),
        (AddressRoles::FORMER_HOST, " former-host"),
        (AddressRoles::SNAT, " snat"),
        (AddressRoles::VIP_SNAT, " vip-snat"),
        (AddressRoles::LOCAL_BACKEND, " local-backend"),
        (AddressRoles::TUNNEL, " tunnel"),
        (AddressRoles::ANNOUNCED, " announced"),
    ];
    let set = names.into_iter().filter(|(bit, _)| flags.contains(*bit));
    set.map(|(_, name)| name).collect()
}

fn socket_addr(addr: &Addr, port: lb_common::Port) -> std::net::SocketAddr {
    std::net::SocketAddr::new(addr.to_ip(), port.get())
}

fn protocol_name(number: u8) -> &'static str {
    Protocol::from_number(number).map_or("?", Protocol::name)
}
