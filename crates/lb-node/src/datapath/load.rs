//! Loading the programs over new or pinned maps.

use std::{
    os::{fd::AsRawFd, unix::net::UnixDatagram},
    path::Path,
};

use aya::{
    Ebpf, EbpfLoader,
    maps::{Array, HashMap, LpmTrie, MapData, PerCpuArray, lpm_trie::Key},
    programs::{Program, Xdp},
};
use lb_common::{
    Addr, AddressUse, Affinity, Backend, Bucket, Claim, ClaimCount, Client, Device, Direct, Ends,
    Entry, Frontend, HostFlow, Near, NearFrontend, NodePortUse, Peer, Primary, ReplyBucket, Socket,
    Stats, Trace, Tuple, VerdictCount, config, filter, flow,
    flow_table::{self, WAYS, reply_buckets},
    reply_filter,
};
use lb_model::causes;

use super::{
    DatapathError, GoneFlows, Options, Result, btf, flow_maps,
    mmap_array::Words,
    named_map::{Mirror, Named},
    preflight::kernel_version,
};

/// Directory of the pinned links, below the pin directory; it has no ABI version, since
/// links are handed from one version's programs to the next one's.
pub(super) const LINKS: &str = "links";
/// Programs by name, the reverse path first: the order in which they are replaced.
pub(super) const TC_EGRESS: &str = "naru_tc_egress";
/// See [`TC_EGRESS`].
pub(super) const TC_INGRESS: &str = "naru_tc_ingress";
/// The same for interfaces whose packets have no link header.
pub(super) const TC_EGRESS_IP: &str = "naru_tc_egress_ip";
/// See [`TC_EGRESS_IP`].
pub(super) const TC_INGRESS_IP: &str = "naru_tc_ingress_ip";
/// On the host's ends of pods' cables.
pub(super) const TC_FROM_POD: &str = "naru_tc_from_pod";
/// See [`TC_FROM_POD`].
pub(super) const TC_TO_POD: &str = "naru_tc_to_pod";
/// See [`TC_EGRESS`].
pub(super) const XDP: &str = "naru_xdp";
/// The same for interfaces whose driver has no XDP.
pub(super) const XDP_GENERIC: &str = "naru_xdp_generic";

/// A map that is pinned: its name, the sizes of its keys and values, and its capacity; none for the
/// tables of flows, of which that is the operator's choice.
type Pinned = (&'static str, usize, usize, Option<usize>);

const PINNED: [Pinned; 38] = [
    hash::<Addr, AddressUse>("ADDRESSES", config::MAX_ADDRESSES),
    hash::<Frontend, Entry>("FRONTENDS", config::MAX_FRONTENDS),
    array::<[u64; NearFrontend::WORDS]>("NEAR_FRONTENDS", 1),
    hash::<Frontend, NodePortUse>("NODE_PORTS", config::MAX_FRONTENDS),
    hash::<Frontend, u32>("INTERNAL", config::MAX_INTERNAL),
    array::<[u64; config::MAX_TABLES]>("SERVICES", 1),
    array::<[u64; config::MAX_SLOTS]>("SLOTS", 1),
    array::<u64>("TURNS", config::MAX_TURNS),
    array::<u32>("AFFINITY_TICKS", config::MAX_SERVICES),
    hash::<Client, Affinity>("AFFINITY", config::MAX_AFFINE_CLIENTS),
    hash::<Socket, Peer>("SOCKETS", config::MAX_SOCKETS),
    hash::<Key<Client>, u32>("SOURCES", config::MAX_SOURCES),
    array::<Backend>("BACKENDS", config::MAX_BACKENDS),
    hash::<Frontend, Primary>("PRIMARIES", config::MAX_PRIMARIES),
    hash::<Tuple, Direct>("DIRECT", config::MAX_DIRECT),
    hash::<Tuple, HostFlow>("HOST_FLOWS", config::MAX_HOST_FLOWS),
    hash::<Tuple, u16>("HOST_PORTS", config::MAX_HOST_FLOWS),
    array::<u64>("ADOPTIONS", 1),
    array::<u64>("PORT_CURSORS", config::MAX_BACKENDS),
    array::<[u32; config::MAX_VISITORS]>("VISITORS", 1),
    hash::<u32, Device>("DEVICES", config::MAX_DEVICES),
    array::<[u8; reply_filter::LEN]>("EXCEPTIONS", 1),
    array::<u64>("ROUND", 1),
    array::<[u64; filter::LEN]>("FILTER", 1),
    array::<[Near; Near::LEN]>("NEAR", 1),
    array::<[Addr; flow::SOURCES]>("NEAR_SOURCES", 1),
    hash::<Claim, ClaimCount>("CLAIMS", config::MAX_CLAIMS),
    hash::<Addr, Addr>("FORMERS", config::MAX_FORMERS),
    hash::<Addr, Addr>("PEERS", config::MAX_PEERS),
    array::<u64>("LEASE", 1),
    flows::<Bucket>("FLOWS"),
    flows::<Ends>("ENDS"),
    flows::<ReplyBucket>("REPLIES"),
    array::<u64>("SECRET", 1),
    hash::<Tuple, u64>("FRAGMENTS", config::MAX_FRAGMENTED),
    array::<VerdictCount>("VERDICTS", lb_common::Verdict::COUNTERS),
    array::<Stats>("SERVICE_STATS", config::MAX_SERVICES),
    array::<Stats>("BACKEND_STATS", config::MAX_BACKENDS),
];

const fn hash<K, V>(name: &'static str, capacity: usize) -> Pinned {
    (name, size_of::<K>(), size_of::<V>(), Some(capacity))
}

const fn array<V>(name: &'static str, capacity: usize) -> Pinned {
    hash::<u32, V>(name, capacity)
}

const fn flows<V>(name: &'static str) -> Pinned {
    (name, size_of::<u32>(), size_of::<V>(), None)
}

pub(super) struct Maps {
    pub(super) addresses: Mirror<Addr, AddressUse>,
    pub(super) frontends: Mirror<Frontend, Entry>,
    pub(super) near_frontends: Words,
    pub(super) node_ports: Mirror<Frontend, NodePortUse>,
    pub(super) internal: Mirror<Frontend, u32>,
    pub(super) sources: Named<LpmTrie<MapData, Client, u32>>,
    pub(super) affinity: Named<HashMap<MapData, Client, Affinity>>,
    pub(super) affinity_ticks: Named<Array<MapData, u32>>,
    pub(super) services: Words,
    pub(super) slots: Words,
    pub(super) turns: Named<Array<MapData, u64>>,
    pub(super) backends: Named<Array<MapData, Backend>>,
    pub(super) primaries: Mirror<Frontend, Primary>,
    pub(super) devices: Mirror<u32, Device>,
    pub(super) filter: Words,
    pub(super) near: Words,
    pub(super) near_sources: Words,
    pub(super) epoch: Words,
    pub(super) by_source: Words,
    pub(super) segments: Words,
    pub(super) pods: Words,
    pub(super) hops: Words,
    pub(super) client_hops: Words,
    pub(super) claims: Named<HashMap<MapData, Claim, ClaimCount>>,
    pub(super) formers: Mirror<Addr, Addr>,
    pub(super) peers: Mirror<Addr, Addr>,
    pub(super) verdicts: Named<PerCpuArray<MapData, VerdictCount>>,
    pub(super) service_stats: Named<PerCpuArray<MapData, Stats>>,
    pub(super) backend_stats: Named<PerCpuArray<MapData, Stats>>,
    pub(super) trace: Named<Array<MapData, Trace>>,
}

/// The XDP program for one kind of interface, loaded.
pub(super) fn xdp_program(ebpf: &mut Ebpf, native: bool) -> Result<&mut Xdp> {
    let name = if native { XDP } else { XDP_GENERIC };
    let xdp: &mut Xdp = program(ebpf, name)?;
    if xdp.fd().is_err() {
        xdp.load().map_err(refused(name))?;
    }
    Ok(xdp)
}

pub(super) fn program<'a, T>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut T>
where
    &'a mut T: TryFrom<&'a mut Program>,
{
    ebpf.program_mut(name)
        .and_then(|program| program.try_into().ok())
        .ok_or_else(|| DatapathError::Object {
            what: format!("program {name}"),
        })
}

pub(super) fn refused(
    program: &'static str,
) -> impl FnOnce(aya::programs::ProgramError) -> DatapathError {
    move |error| DatapathError::Load {
        program: program.into(),
        reason: causes(&error),
    }
}

/// The cookie of this thread's network namespace; 0, which none has, where the kernel does not tell.
#[allow(unsafe_code, reason = "no crate asks for this option of a socket")]
fn namespace() -> u64 {
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as u32;
    let Ok(socket) = UnixDatagram::unbound() else {
        return 0;
    };
    // SAFETY: the kernel writes `length` bytes at most, which `cookie` has.
    let status = unsafe {
        nix::libc::getsockopt(
            socket.as_raw_fd(),
            nix::libc::SOL_SOCKET,
            nix::libc::SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    };
    if status == 0 { cookie } else { 0 }
}

/// The object as this kernel is to get it, see [`btf`].
pub fn for_this_kernel(object: &[u8]) -> Result<Vec<u8>> {
    if kernel_version() >= (6, 8) {
        let what = "type information".to_owned();
        return btf::tag_contexts(object).ok_or(DatapathError::Object { what });
    }
    if !Path::new("/sys/kernel/btf/vmlinux").exists() {
        tracing::warn!(
            "this kernel shows no BTF and may refuse the programs; use Linux 6.8 or newer, or a \
             kernel with CONFIG_DEBUG_INFO_BTF"
        );
    }
    Ok(object.to_vec())
}

pub(super) fn load(object: &[u8], options: &Options, dir: &Path, dry_run: bool) -> Result<Ebpf> {
    let fast = u8::from(!dry_run && !options.log_packets);
    let offload = u8::from(fast == 1 && options.offloads());
    let dry_run = u8::from(dry_run);
    let leave_gone = u8::from(options.gone_flows == GoneFlows::Leave);
    let log_level = if options.log_packets { u8::MAX } else { 0 };
    let pinned = flow_maps::pinned_buckets(dir)?;
    let buckets = pinned.unwrap_or_else(|| flow_table::buckets(options.max_flows));
    let node = namespace();
    let weak_order = u8::from(!cfg!(target_arch = "x86_64"));
    let mut loader = EbpfLoader::new();
    loader
        .override_global(config::DRY_RUN, &dry_run, true)
        .override_global(config::FAST, &fast, true)
        .override_global(config::OFFLOAD, &offload, true)
        .override_global(config::LEAVE_GONE, &leave_gone, true)
        .override_global(config::BUCKETS, &buckets, true)
        .override_global(config::SEED, &options.seed, true)
        .override_global(config::NODE, &node, true)
        .override_global(config::WEAK_ORDER, &weak_order, true)
        .override_global("AYA_LOG_LEVEL", &log_level, true);
    for (name, _, _, capacity) in PINNED {
        loader.map_pin_path(name, dir.join(name));
        if capacity.is_none() {
            let entries = match name {
                "ENDS" => buckets * WAYS,
                "REPLIES" => reply_buckets(buckets),
                _ => buckets,
            };
            loader.map_max_entries(name, entries);
        }
    }
    loader.load(object).map_err(|error| DatapathError::Load {
        program: "object".into(),
        reason: causes(&error),
    })
}

/// Sees to it that clients do not know where their flows stand, from when on there are any.
pub(super) fn draw_secret(dir: &Path) -> Result<()> {
    let secret = Words::open(dir, "SECRET")?;
    if secret.get(0) == 0 {
        secret.set(0, flow_maps::random());
    }
    Ok(())
}

/// aya reuses a pinned map whatever it is, so compare it first.
pub(super) fn check_pinned(dir: &Path) -> Result<()> {
    for (name, key_size, value_size, capacity) in PINNED {
        let path = dir.join(name);
        if !path.exists() {
            continue;
        }
        let info = aya::maps::MapInfo::from_pin(&path).map_err(|error| DatapathError::Map {
            map: name,
            reason: causes(&error),
        })?;
        let capacity = capacity.unwrap_or(info.max_entries() as usize);
        let shape = |key, value, capacity| format!("{key}→{value} bytes × {capacity}");
        let found = shape(info.key_size(), info.value_size(), info.max_entries());
        let expected = shape(key_size as u32, value_size as u32, capacity as u32);
        if found != expected {
            return Err(DatapathError::ForeignMap {
                path,
                found,
                expected,
            });
        }
    }
    Ok(())
}

impl Maps {
    pub(super) fn take(ebpf: &mut Ebpf, twin: &mut Ebpf) -> Result<Self> {
        let mut words = |name| match ebpf.take_map(name) {
            Some(aya::maps::Map::Array(data)) => Words::new(name, data),
            _ => Err(DatapathError::Object {
                what: format!("array map {name}"),
            }),
        };
        Ok(Self {
            near_frontends: words("NEAR_FRONTENDS")?,
            services: words("SERVICES")?,
            slots: words("SLOTS")?,
            filter: words("FILTER")?,
            near: words("NEAR")?,
            near_sources: words("NEAR_SOURCES")?,
            epoch: words("EPOCH")?,
            by_source: words("BY_SOURCE")?,
            segments: words("SEGMENTS")?,
            pods: words("PODS")?,
            hops: words("HOPS")?,
            client_hops: words("CLIENT_HOPS")?,
            addresses: Mirror::take(ebpf, "ADDRESSES")?,
            frontends: Mirror::take(ebpf, "FRONTENDS")?,
            node_ports: Mirror::take(ebpf, "NODE_PORTS")?,
            internal: Mirror::take(ebpf, "INTERNAL")?,
            primaries: Mirror::take(ebpf, "PRIMARIES")?,
            devices: Mirror::take(ebpf, "DEVICES")?,
            formers: Mirror::take(ebpf, "FORMERS")?,
            peers: Mirror::take(ebpf, "PEERS")?,
            sources: Named::take(ebpf, "SOURCES")?,
            affinity: Named::take(ebpf, "AFFINITY")?,
            affinity_ticks: Named::take(ebpf, "AFFINITY_TICKS")?,
            turns: Named::take(ebpf, "TURNS")?,
            backends: Named::take(ebpf, "BACKENDS")?,
            claims: Named::take(ebpf, "CLAIMS")?,
            verdicts: Named::take(ebpf, "VERDICTS")?,
            service_stats: Named::take(ebpf, "SERVICE_STATS")?,
            backend_stats: Named::take(ebpf, "BACKEND_STATS")?,
            trace: Named::take(twin, "TRACE")?,
        })
    }

    /// Reads what the hash maps hold that configuration decides.
    pub(super) fn read(&mut self) -> Result<()> {
        self.addresses.read()?;
        self.frontends.read()?;
        self.node_ports.read()?;
        self.internal.read()?;
        self.primaries.read()?;
        self.devices.read()?;
        self.peers.read()?;
        self.formers.read()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinned_maps_match_the_golden_file() {
        let mut names = PINNED.map(|(name, ..)| name);
        names.sort_unstable();
        let golden = include_str!("../../../../tests/formats/pinned-maps.txt");
        assert_eq!(names[..], golden.lines().collect::<Vec<_>>());
    }
}
