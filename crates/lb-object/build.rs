//! Builds the eBPF datapath object that this crate embeds.
#![forbid(unsafe_code)]

fn main() {
    ebpf_toolchain::build_and_embed_ebpf_object(ebpf_toolchain::DATAPATH_OBJECT);
}
