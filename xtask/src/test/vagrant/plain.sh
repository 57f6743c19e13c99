# The checks for nodes without a cluster. steps.sh sources this file.
# shellcheck shell=bash

# An emulated guest stalls for longer than three default heartbeats.
export AGENT_ARGS='--heartbeat-interval 1s'

# Checks the Vagrantfile on a host that has not built the box.
prepare_test() (
    export VAGRANT_CWD=/naru/vagrant CARGO_TARGET_DIR=/cleaned
    vagrant validate
    check_output '! vagrant up client 2>&1' 'run .cargo xtask testbed' || fail "the command is not named"
    check_output '! BOX=/other.box vagrant up client 2>&1' "Box '/other.box'" || fail "BOX is ignored"
)

print_diagnostics() {
    vagrant ssh nuc01 -c 'sudo naru status; sudo journalctl --no-pager --lines 40 --unit naru'
}

check_machines_differ() {
    local machine count
    count=$(for machine in nuc01 client; do
        vagrant ssh "$machine" -c 'cut -d" " -f2 /etc/machine-id /etc/ssh/ssh_host_ed25519_key.pub'
    done | sort --unique | wc --lines)
    ((count == 4)) || fail "two machines share their ID or their host key"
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

wait_for_owner() {
    wait_until check_output "vagrant ssh nuc01 -c 'sudo naru owner 192.168.56.11'" ": $1 announces it"
}

run_and_check_line() {
    local line=$1
    case $line in
    'vagrant up')
        run_line "$line"
        wait_until request_from_host nuc01 nuc02 nuc03
        check_machines_differ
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
    *) fail "the test has no check for this line" ;;
    esac
}
