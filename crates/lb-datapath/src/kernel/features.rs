//! Probes the running kernel for the BPF features that Naru uses.
//!
//! The version number does not tell, because distributions backport features: RHEL 9 calls its
//! kernel 5.14. A probe loads a program of a few instructions or creates a map, and attaches
//! nothing.

use std::{io, os::fd::AsFd, sync::LazyLock};

use aya::{
    maps::MapType,
    programs::ProgramType,
    sys::{BpfHelper, is_helper_supported, is_map_supported, is_program_supported},
};
use aya_obj::generated::{BPF_CMPXCHG, BPF_PSEUDO_CALL, bpf_func_info};
use lb_model::format_error_chain;
use nix::errno::Errno;

use super::{
    btf,
    syscall::{self, ProgramSpec, encode_instruction, opcode, repeat_interrupted_call},
};
use crate::error::Result;

/// A kernel feature that can be probed for.
#[derive(Clone, Copy)]
pub(super) enum Feature {
    Map(MapType),
    /// A program type, with its name in messages and the helpers that such programs call.
    Programs(ProgramType, &'static str, &'static [BpfHelper]),
    XdpFrags,
    AtomicCompareAndSwap,
    /// Global functions that take the program's context as an argument.
    ContextArguments,
}

/// The features that every agent needs. A helper is omitted if it is as old as its program type, or
/// if the listed ones imply it.
pub(super) const REQUIRED_FOR_FORWARDING: &[Feature] = &[
    Feature::Map(MapType::LpmTrie),
    Feature::Map(MapType::LruHash),
    Feature::Map(MapType::ProgramArray),
    Feature::Map(MapType::RingBuf),
    Feature::Map(MapType::SkStorage),
    Feature::Map(MapType::SockMap),
    Feature::Programs(
        ProgramType::Xdp,
        "XDP",
        &[
            BpfHelper::BPF_FUNC_jiffies64,
            BpfHelper::BPF_FUNC_ktime_get_boot_ns,
            BpfHelper::BPF_FUNC_ktime_get_coarse_ns,
            BpfHelper::BPF_FUNC_xdp_get_buff_len,
        ],
    ),
    Feature::Programs(
        ProgramType::SchedClassifier,
        "TC",
        &[
            BpfHelper::BPF_FUNC_csum_level,
            BpfHelper::BPF_FUNC_loop,
            BpfHelper::BPF_FUNC_redirect_neigh,
            BpfHelper::BPF_FUNC_redirect_peer,
            BpfHelper::BPF_FUNC_ringbuf_output,
            BpfHelper::BPF_FUNC_sk_lookup_tcp,
            BpfHelper::BPF_FUNC_sk_lookup_udp,
            BpfHelper::BPF_FUNC_skb_change_head,
        ],
    ),
    Feature::XdpFrags,
    Feature::AtomicCompareAndSwap,
    Feature::ContextArguments,
];

/// The features that socket-level load balancing needs in addition.
pub(super) const REQUIRED_FOR_SOCKET_LB: &[Feature] = &[
    Feature::Programs(
        ProgramType::CgroupSockAddr,
        "cgroup sock_addr",
        &[
            BpfHelper::BPF_FUNC_get_netns_cookie,
            BpfHelper::BPF_FUNC_set_retval,
            BpfHelper::BPF_FUNC_sk_lookup_tcp,
            BpfHelper::BPF_FUNC_sk_lookup_udp,
            BpfHelper::BPF_FUNC_sk_storage_get,
        ],
    ),
    Feature::Programs(ProgramType::SockOps, "sock_ops", &[]),
];

/// The kernel's internal `ENOTSUPP`, which it returns for an instruction that the JIT lacks.
const ENOTSUPP: i32 = 524;

/// Returns the names of those `features` that the kernel lacks.
pub(super) fn list_missing_features(features: &[Feature]) -> Vec<String> {
    let mut missing = Vec::new();
    let mut require = |name: String, probed: Result<bool, String>| {
        // A probe that fails for another reason, such as a security module, proves nothing. If the
        // cause also prevents loading the programs, that error names it.
        let is_present = probed
            .inspect_err(|error| tracing::warn!("probing the kernel for {name} failed: {error}"))
            .unwrap_or(true);
        if !is_present {
            missing.push(name);
        }
        is_present
    };
    for feature in features {
        let (name, probed) = match *feature {
            Feature::Map(map_type) => (
                format!("the map type {map_type:?}"),
                is_map_supported(map_type).map_err(format_error_chain),
            ),
            Feature::Programs(program_type, name, helpers) => {
                let probed = repeat_interrupted_call(|| is_program_supported(program_type))
                    .map_err(format_error_chain);
                if require(format!("{name} programs"), probed) {
                    for &helper in helpers {
                        let function = format!("{helper:?}").replace("BPF_FUNC_", "bpf_");
                        let probed =
                            repeat_interrupted_call(|| is_helper_supported(program_type, helper));
                        let probed = probed.map_err(format_error_chain);
                        require(format!("{function} in {name} programs"), probed);
                    }
                }
                continue;
            }
            Feature::XdpFrags => (
                "multi-buffer XDP (BPF_F_XDP_HAS_FRAGS)".to_owned(),
                probe_xdp_frags().map_err(format_error_chain),
            ),
            Feature::AtomicCompareAndSwap => (
                "the atomic instruction BPF_CMPXCHG".to_owned(),
                probe_compare_and_swap().map_err(format_error_chain),
            ),
            Feature::ContextArguments => (
                "context arguments of global functions (CONFIG_DEBUG_INFO_BTF, or the tag arg:ctx \
                 of Linux 6.8)"
                    .to_owned(),
                match verifier_accepts_arg_ctx_tag() {
                    true => Ok(true),
                    false => {
                        probe_context_argument(&btf::build_probe_btf()).map_err(format_error_chain)
                    }
                },
            ),
        };
        require(name, probed);
    }
    missing
}

/// Returns whether TC programs can be attached as TCX links.
pub(crate) fn has_tcx() -> bool {
    // No interface has the index 0. A kernel without TCX rejects the attach type with `EINVAL`
    // before it looks for the interface.
    static HAS_TCX: LazyLock<bool> = LazyLock::new(|| {
        let queried = syscall::query_tcx_ingress(0);
        queried.is_err_and(|error| error.raw_os_error() == Some(Errno::ENODEV as i32))
    });
    *HAS_TCX
}

/// Returns whether the verifier recognises a context argument by the BTF tag `arg:ctx`.
pub(crate) fn verifier_accepts_arg_ctx_tag() -> bool {
    static ACCEPTS_TAGS: LazyLock<bool> = LazyLock::new(|| {
        let tagged = btf::add_context_tags_to_btf(&btf::build_probe_btf());
        tagged.is_some_and(|btf| matches!(probe_context_argument(&btf), Ok(true)))
    });
    *ACCEPTS_TAGS
}

fn probe_xdp_frags() -> io::Result<bool> {
    interpret_load_result(syscall::load_xdp_instructions(&ProgramSpec {
        instructions: &[
            encode_instruction(opcode::MOVE_IMM, 0, 0, 0, 0),
            encode_instruction(opcode::EXIT, 0, 0, 0, 0),
        ],
        has_frags: true,
        ..ProgramSpec::default()
    }))
}

fn probe_compare_and_swap() -> io::Result<bool> {
    interpret_load_result(syscall::load_xdp_instructions(&ProgramSpec {
        instructions: &[
            encode_instruction(opcode::MOVE_IMM, 0, 0, 0, 0),
            encode_instruction(opcode::MOVE_IMM, 1, 0, 0, 0),
            encode_instruction(opcode::STORE_U64, 10, 0, -8, 0),
            encode_instruction(opcode::ATOMIC_U64, 10, 1, -8, BPF_CMPXCHG as i32),
            encode_instruction(opcode::EXIT, 0, 0, 0, 0),
        ],
        ..ProgramSpec::default()
    }))
}

/// Loads a program whose global function reads `ingress_ifindex` from its argument. The verifier
/// accepts this only if it knows from `btf` that the argument is the context.
fn probe_context_argument(btf: &[u8]) -> io::Result<bool> {
    let [entry, callee] = btf::PROBE_FUNCTION_IDS;
    let functions = [(0, entry), (2, callee)];
    let functions = functions.map(|(insn_off, type_id)| bpf_func_info { insn_off, type_id });
    interpret_load_result(syscall::load_btf(btf).and_then(|btf| {
        syscall::load_xdp_instructions(&ProgramSpec {
            instructions: &[
                encode_instruction(opcode::CALL, 0, BPF_PSEUDO_CALL as u8, 0, 1),
                encode_instruction(opcode::EXIT, 0, 0, 0, 0),
                encode_instruction(opcode::LOAD_U32, 0, 1, 12, 0),
                encode_instruction(opcode::EXIT, 0, 0, 0, 0),
            ],
            btf_fd_and_func_info: Some((btf.as_fd(), &functions)),
            ..ProgramSpec::default()
        })
    }))
}

/// Converts the result of loading a probe program into whether the kernel has the feature. An error
/// with which the kernel rejects the program's content means that it does not. Any other error is
/// returned.
fn interpret_load_result<T>(loaded: io::Result<T>) -> io::Result<bool> {
    let rejections = [Errno::EINVAL as i32, Errno::EACCES as i32, ENOTSUPP];
    match loaded {
        Ok(_) => Ok(true),
        Err(error) if rejections.map(Some).contains(&error.raw_os_error()) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use super::*;

    /// The helpers of Linux 5.1 and before, which every kernel with the required map types has.
    const OLD_HELPERS: &str = "clone_redirect fib_lookup get_prandom_u32 ktime_get_ns l4_csum_replace redirect set_hash
        sk_fullsock sk_release skb_adjust_room skb_change_tail skb_change_type skb_load_bytes skb_load_bytes_relative
        skb_pull_data skb_store_bytes skb_vlan_pop tail_call xdp_adjust_head xdp_adjust_tail";

    #[test]
    fn each_helper_that_the_kernel_program_names_is_old_or_probed() {
        let mut known = Vec::from_iter(OLD_HELPERS.split_whitespace().map(String::from));
        for feature in REQUIRED_FOR_FORWARDING.iter().chain(REQUIRED_FOR_SOCKET_LB) {
            if let Feature::Programs(_, _, helpers) = feature {
                let names = helpers.iter().map(|helper| format!("{helper:?}"));
                known.extend(names.map(|name| name.replace("BPF_FUNC_", "")));
            }
        }
        let sources = concat!(env!("CARGO_MANIFEST_DIR"), "/../../lb-ebpf/src");
        let mut paths = vec![PathBuf::from(sources)];
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            let source = fs::read_to_string(&path).unwrap();
            let words = source.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_');
            for helper in words.filter_map(|word| word.strip_prefix("bpf_")?.strip_suffix('(')) {
                assert!(known.iter().any(|name| name == helper), "bpf_{helper}");
            }
        }
    }
}
