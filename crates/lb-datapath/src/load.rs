//! Loads the BPF object, creating its maps or reusing the pinned ones.

use std::{
    os::{fd::AsRawFd, unix::net::UnixDatagram},
    path::{Path, PathBuf},
};

use aya::{
    Ebpf, EbpfLoader,
    maps::MapInfo,
    programs::{Program, ProgramError},
};
use lb_common::config;
use lb_model::format_error_chain;

use super::{
    error::{DatapathError, Result},
    kernel::{btf, features},
    maps::{capacity::MapCapacities, dirs, flow_tables::FLOW_TABLES, spec::MapSpec, table},
    options::{Options, RemovedBackendPolicy},
};

/// Name of the TC egress program. It handles replies, so an interface gets it before the other
/// programs.
pub(super) const TC_EGRESS: &str = "naru_tc_egress";
/// Name of the TC ingress program.
pub(super) const TC_INGRESS: &str = "naru_tc_ingress";
/// Name of the TC egress program for layer 3 interfaces, which have no link-layer header.
pub(super) const TC_EGRESS_L3: &str = "naru_tc_egress_ip";
/// Name of the TC ingress program for layer 3 interfaces, which have no link-layer header.
pub(super) const TC_INGRESS_L3: &str = "naru_tc_ingress_ip";
/// Name of the TC program that handles packets from a pod, on the host end of the pod's veth pair.
pub(super) const TC_FROM_POD: &str = "naru_tc_from_pod";
/// Name of the TC program that handles packets to a pod, on the host end of the pod's veth pair.
pub(super) const TC_TO_POD: &str = "naru_tc_to_pod";
/// Name of the XDP program.
pub(super) const XDP: &str = "naru_xdp";
/// Name of the `sk_lookup` program.
pub(super) const SK_LOOKUP_PROGRAM: &str = "naru_steer";

pub(super) fn find_program<'a, T>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut T>
where
    &'a mut T: TryFrom<&'a mut Program>,
{
    ebpf.program_mut(name)
        .and_then(|program| program.try_into().ok())
        .ok_or_else(|| DatapathError::MissingFromObject {
            what: format!("program {name}"),
        })
}

pub(super) fn load_error(program: &str) -> impl FnOnce(ProgramError) -> DatapathError {
    move |error| DatapathError::Load {
        program: program.into(),
        reason: format_error_chain(&error),
    }
}

/// Returns the cookie of this thread's network namespace, or 0 if the kernel does not report it. No
/// namespace has the cookie 0.
#[allow(unsafe_code, reason = "no crate wraps this socket option")]
pub(super) fn netns_cookie() -> u64 {
    let mut cookie = 0_u64;
    let mut length = size_of::<u64>() as u32;
    let Ok(socket) = UnixDatagram::unbound() else {
        return 0;
    };
    // SAFETY: the kernel writes at most `length` bytes, which is the size of `cookie`.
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

pub(super) fn decompress_object(compressed: &[u8]) -> Result<Vec<u8>> {
    zstd::decode_all(compressed).map_err(|error| DatapathError::Load {
        program: "object".into(),
        reason: error.to_string(),
    })
}

/// Returns the BPF object adapted to the running kernel. Context arguments are tagged if the kernel
/// accepts that, see [`btf`].
pub fn adapt_object_to_kernel(object: &[u8]) -> Result<Vec<u8>> {
    if !features::verifier_accepts_arg_ctx_tag() {
        return Ok(object.to_vec());
    }
    let what = "type information".to_owned();
    btf::add_arg_ctx_btf_tags(object).ok_or(DatapathError::MissingFromObject { what })
}

fn omit_line_info_unless(is_kept: bool, mut object: Vec<u8>) -> Result<Vec<u8>> {
    if !is_kept {
        let what = "line information".to_owned();
        btf::omit_line_info(&mut object).ok_or(DatapathError::MissingFromObject { what })?;
    }
    Ok(object)
}

/// Loads the BPF object, without verifying any program. Maps that are not pinned yet are created with `capacities`, and
/// pinned at the path that `find_pin` returns for them.
pub(super) fn load_object(
    object: &[u8],
    options: &Options,
    capacities: &MapCapacities,
    find_pin: impl Fn(&MapSpec) -> PathBuf,
) -> Result<Ebpf> {
    let mut object =
        omit_line_info_unless(options.keeps_line_info, adapt_object_to_kernel(object)?)?;
    let slot_count = u64::from(capacities.get(&table::SLOTS));
    let next_hop_count = u64::from(capacities.get(&table::BACKEND_NEXT_HOPS));
    let syn_buckets = capacities.get(&table::DROPPED_SYNS);
    let fast = u8::from(options.has_fast_path && !options.log_packets);
    let offload = u8::from(fast == 1 && options.is_stack_bypass_enabled());
    let forward_to_removed =
        u8::from(options.removed_backend_policy == RemovedBackendPolicy::Leave);
    let internal_clients = u8::from(options.serves_internal_clients);
    let api_server = u8::from(options.serves_api_server);
    let log_level = if options.log_packets { u8::MAX } else { 0 };
    let buckets = capacities.flow_table_bucket_count();
    let node_netns = netns_cookie();
    let weak_order = u8::from(!cfg!(target_arch = "x86_64"));
    let simulated_clock = u8::from(options.simulated_start_time.is_some());
    let mut loader = EbpfLoader::new();
    loader
        .override_global(config::FAST_PATH, &fast, true)
        .override_global(config::OFFLOAD, &offload, true)
        .override_global(
            config::FORWARD_TO_REMOVED_BACKENDS,
            &forward_to_removed,
            true,
        )
        .override_global(config::SERVES_INTERNAL_CLIENTS, &internal_clients, true)
        .override_global(config::SERVES_API_SERVER, &api_server, true)
        .override_global(config::BUCKETS, &buckets, true)
        .override_global(config::SLOT_COUNT, &slot_count, true)
        .override_global(config::NEXT_HOP_COUNT, &next_hop_count, true)
        .override_global(config::SYN_BUCKETS, &syn_buckets, true)
        .override_global(
            config::HALF_OPEN_LIMIT,
            &options.max_half_open_flow_growth_per_tick,
            true,
        )
        .override_global(config::SEED, &options.flow_hash_seed, true)
        .override_global(config::NODE_NETNS_COOKIE, &node_netns, true)
        .override_global(config::WEAK_MEMORY_ORDER, &weak_order, true)
        .override_global(config::SIMULATED_CLOCK, &simulated_clock, true)
        .override_global("AYA_LOG_LEVEL", &log_level, true);
    for map in table::ALL {
        loader.map_pin_path(map.name, find_pin(map));
        match (capacities.get(map), map.element_size) {
            (0, _) => {}
            (capacity, None) => _ = loader.map_max_entries(map.name, capacity),
            (capacity, Some(_)) => {
                let what = format!("array as the value of its map {}", map.name);
                btf::set_value_element_count(&mut object, map.name, capacity)
                    .ok_or(DatapathError::MissingFromObject { what })?;
            }
        }
    }
    if options.max_half_open_flow_growth_per_tick == 0 {
        loader.map_max_entries(table::DROPPED_SYNS.name, 1);
    }
    if !options.log_packets {
        // aya rounds the size of a ring buffer up to a page.
        loader.map_max_entries(table::AYA_LOGS.name, 1);
    }
    let ebpf = loader.load(&object).map_err(|error| DatapathError::Load {
        program: "object".into(),
        reason: format_error_chain(&error),
    })?;
    // The maps of ELF sections, such as `.rodata`, hold the constants of one load.
    let mut names = ebpf
        .maps()
        .map(|(name, _)| name)
        .filter(|name| !name.starts_with('.'));
    if let Some(name) = names.find(|name| !table::ALL.iter().any(|map| map.name == *name)) {
        let what = format!("row for its map {name} in the table of maps");
        return Err(DatapathError::MissingFromObject { what });
    }
    drop(names);
    Ok(ebpf)
}

/// Checks that each map below `pin_dir` has the key size, value size and capacity that `object`
/// declares, because aya reuses pinned maps without checking them. A map that grows may be smaller.
pub(super) fn check_pinned_maps(object: &[u8], pin_dir: &Path) -> Result<()> {
    // Parsing the object takes a measurable part of a start.
    let is_pinned = |map| dirs::pin_path(pin_dir, map).exists();
    if !table::ALL.iter().any(is_pinned) {
        return Ok(());
    }
    let object = omit_line_info_unless(false, object.to_vec())?;
    let object = aya_obj::Object::parse(&object).map_err(|error| DatapathError::Load {
        program: "object".into(),
        reason: format_error_chain(&error),
    })?;
    for map in table::ALL {
        let path = dirs::pin_path(pin_dir, map);
        let Some(declared) = object.maps.get(map.name).filter(|_| path.exists()) else {
            continue;
        };
        let info = MapInfo::from_pin(&path).map_err(DatapathError::from_map_error(map.name))?;
        let (mut value_size, mut capacity) = (declared.value_size(), declared.max_entries());
        if FLOW_TABLES
            .iter()
            .any(|flow_table| flow_table.has_same_name_as(map))
        {
            capacity = info.max_entries();
        } else if map.element_size.is_some() {
            value_size = value_size.min(info.value_size());
        } else if map.growth_group_and_max_capacity.is_some() {
            capacity = capacity.min(info.max_entries());
        }
        let shape = |key, value, capacity| format!("{key}→{value} bytes × {capacity}");
        let found = shape(info.key_size(), info.value_size(), info.max_entries());
        let expected = shape(declared.key_size(), value_size, capacity);
        if found != expected {
            return Err(DatapathError::IncompatibleMap {
                path,
                found,
                expected,
            });
        }
    }
    Ok(())
}
