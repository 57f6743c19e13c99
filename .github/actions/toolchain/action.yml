name: Toolchain
description: Installs Rust, and the eBPF linker, whose LLVM the runner's distribution lacks.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
        linker=$(sed -n 's/.*BPF_LINKER_VERSION: &str = "\(.*\)";/\1/p' crates/ebpf-toolchain/src/lib.rs)
        cargo install --locked cargo-binstall@1.24.0
        cargo binstall --no-confirm "bpf-linker@$linker"
