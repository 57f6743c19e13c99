# The steps of the tier, as the user of the fresh root types them.
# shellcheck shell=bash
TIMEFORMAT='%0lR elapsed, %0lU user, %0lS system'

# Clones the repository, and leaves rustup's toolchain as its minimal profile installs it.
prepare() {
    git -c advice.detachedHead=false -c init.defaultBranch=main clone naru.bundle naru
    cd naru
    git checkout -B main
    rustup default "$(rustup toolchain list | cut -d' ' -f1)"
    remove_components 'rust-src|clippy|rustfmt'
}

remove_components() {
    rustup component list --installed | sed -En "/^($1)/p" | xargs -r rustup component remove
}

expect_demo_to_pass() {
    "$@" | tee ~/demo.log
    grep -q 'All 10 expectations are met' ~/demo.log
}

# Without sudo, the set-up names all that the demo lacks, and compiles no tool.
step_missing() {
    if time setpriv --no-new-privs cargo xtask run 2>&1 | tee ~/missing.log; then
        return 1
    fi
    grep -Eq 'sudo apt-get install .* ethtool iproute2$' ~/missing.log
    grep -q 'root rights  *needed' ~/missing.log
    test ! -e target/xtask/setup-bpf-linker.log
}

step_demo() {
    time expect_demo_to_pass cargo xtask run
    test "$(apt-cache policy llvm-23-dev rustc-web | grep -c 'Candidate: [0-9]')" = 0
}

step_tests() {
    time cargo xtask test
}

# The eBPF program builds although rustup cannot fetch rust-src.
step_fallback() {
    remove_components rust-src
    RUSTUP_DIST_SERVER=file:///nonexistent cargo xtask setup | tee ~/setup.log
    grep -q 'rust-src  */home/user/.cache/naru/' ~/setup.log
    rm -rf target/ebpf
    touch lb-ebpf/src/main.rs
    expect_demo_to_pass cargo xtask run
}

# `cargo install` works without the linker of the set-up.
step_install() {
    cargo xtask run >/dev/null
    rm -r ~/.cache/naru/bpf-linker-*
    (cd && time cargo install --locked --git "file://$HOME/naru" naru)
    expect_demo_to_pass sudo target/debug/naru-lab demo --naru ~/.cargo/bin/naru
}
