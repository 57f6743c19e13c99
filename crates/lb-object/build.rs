//! Builds the eBPF datapath object that this crate embeds.
#![forbid(unsafe_code)]

fn main() {
    ebpf_toolchain::embed_object(ebpf_toolchain::DATAPATH_OBJECT);
}
