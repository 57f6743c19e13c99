#!/bin/bash
# Runs lines of docs/testbed.md, and checks what the page says of each. TEST.sh defines the functions
# prepare_test, run_and_check_line and print_diagnostics.
# Usage: steps.sh TEST LINE...
set -euo pipefail

# shellcheck source-path=SCRIPTDIR source=host.sh
source /test/host.sh
# shellcheck source-path=SCRIPTDIR source=plain.sh
source "/test/$1.sh"
shift

fail() {
    echo "!!!! $*" >&2
    print_diagnostics
    exit 1
}

# Retries a check, because a stalled guest fails its health checks, and misses the times that the page gives.
wait_until() {
    local end=$((SECONDS + 300))
    until "$@"; do
        ((SECONDS < end)) || fail "timed out: $*"
        sleep 2
    done
}

check_output() {
    bash -c "$1" | grep -- "$2"
}

run_line() {
    # sed drops the thousands of updates of Vagrant's progress line.
    bash -c "$1" | sed --unbuffered 's/.*\x1b\[K//' || fail "the command failed"
}

start_libvirt
configure_vagrant
prepare_test
cd /naru
for line; do
    echo "---- after $SECONDS s: $line"
    case $line in
    'cd '*) eval "$line" ;;
    'vagrant destroy '*)
        # A testbed must stay removable after `cargo clean`.
        CARGO_TARGET_DIR=/cleaned run_line "$line"
        machines=$(virsh list --all --name)
        [[ -z $machines ]] || fail "machines are left: $machines"
        ;;
    *) run_and_check_line "$line" ;;
    esac
done
