#!/bin/bash
# Runs lines of docs/lab.md, and checks what the page says of each.
# Usage: steps.sh LINE...
set -euo pipefail

# shellcheck source-path=SCRIPTDIR source=host.sh
source /test/host.sh

# An emulated guest stalls for longer than three default heartbeats.
export AGENT_ARGS='--heartbeat-interval 1s'
export VAGRANT_CHECKPOINT_DISABLE=1

fail() {
    echo "!!!! $*" >&2
    vagrant ssh nuc01 -c 'sudo naru status; sudo journalctl --no-pager --lines 40 --unit naru'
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

# Checks that the input is six answers, from exactly the given nodes in turn.
check_turns() {
    local answers round
    answers=$(tr -d '\r' | xargs)
    echo "answers: $answers"
    round=$(cut -d' ' -f "1-$#" <<<"$answers")
    [[ $(xargs -n1 <<<"$round" | sort | xargs) == "$*" && "$answers " =~ ^($round ){$((6 / $#))}$ ]]
}

request_from_host() {
    for _ in {1..6}; do
        curl --silent --max-time 5 http://192.168.56.11/ || echo lost
    done | check_turns "$@"
}

request_with_line() {
    bash -c "$1" | check_turns "${@:2}"
}

check_output() {
    bash -c "$1" | grep -- "$2"
}

wait_for_owner() {
    wait_until check_output "vagrant ssh nuc01 -c 'sudo naru owner 192.168.56.11'" ": $1 announces it"
}

run_line() {
    # sed drops the thousands of updates of Vagrant's progress line.
    bash -c "$1" | sed --unbuffered 's/.*\x1b\[K//' || fail "the command failed"
}

start_libvirt
add_box
cd /naru
for line; do
    echo "---- after $SECONDS s: $line"
    case $line in
    # The tier has built the package outside.
    'cargo xtask package') ;;
    'cd '*) eval "$line" ;;
    'vagrant up')
        run_line "$line"
        wait_until request_from_host nuc01 nuc02 nuc03
        ;;
    'vagrant ssh client '*) wait_until request_with_line "$line" nuc01 nuc02 nuc03 ;;
    *'# nuc02 announces it') wait_until check_output "$line" ': nuc02 announces it' ;;
    *'# nuc03 gets no new requests')
        run_line "$line"
        wait_until request_from_host nuc01 nuc02
        ;;
    *'# requests go on within a second')
        run_line "$line"
        wait_until request_from_host nuc01 nuc02
        wait_until check_output "vagrant ssh nuc02 -c 'systemctl is-active naru && systemctl show naru'" NRestarts=1
        wait_for_owner nuc02
        ;;
    *'# requests go on without its server')
        run_line "$line"
        check_output 'virsh domstate --reason vagrant_nuc02' destroyed || fail "nuc02 has not lost power"
        wait_until request_from_host nuc01
        wait_for_owner nuc01
        ;;
    'vagrant destroy '*)
        run_line "$line"
        machines=$(virsh list --all --name)
        [[ -z $machines ]] || fail "machines are left: $machines"
        ;;
    *) fail "the test has no check for this line" ;;
    esac
done
