//! Builds the eBPF frame generator and copies it to `OUT_DIR`, from where the benchmark embeds it.
#![forbid(unsafe_code)]

fn main() {
    ebpf_toolchain::build_and_embed_ebpf_object(ebpf_toolchain::GENERATOR_OBJECT);
}
