//! Builds the kernel program.
#![forbid(unsafe_code)]

fn main() {
    ebpf_toolchain::embed(ebpf_toolchain::PROGRAM);
}
