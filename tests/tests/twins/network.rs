//! The commands with which an administrator changes a host's links, addresses and routing.

use naru_lab::Lab;

use crate::{
    plan::{
        CONTAINER_NETWORK, FAR_NETWORK, INTERNET_ADDRESS, LAN, Machine, PUBLISHED_PORT,
        SERVER_PORTS, repeat_for_ipv6, second_address,
    },
    sequence::{RoutingRule, State, Step, Vpn},
};

/// The priorities that the administrator's rules name.
pub(crate) const NAMED_PRIORITIES: [u32; 2] = [100, 5270];
/// The table and the mark of `wg-quick`.
const VPN_TABLE: u32 = 51820;
const LAN_TABLE: u32 = 101;
const SECOND_UPLINK_TABLE: u32 = 102;

/// Returns the commands with which `step` changes the network of `host`, if it does. For a VPN, the tunnel's devices
/// must exist while they run.
pub(crate) fn render_step(
    lab: &Lab,
    host: usize,
    step: &Step,
    before: &State,
    after: &State,
) -> Option<String> {
    let uplink = after.uplink();
    Some(match *step {
        Step::RoutingRule(rule) => render_routing_rule(host, rule, after.routing_rules.contains(&rule)),
        Step::Vpn(vpn) => render_vpn(lab, host, vpn, after.vpn.is_some()),
        Step::SecondUplink if after.has_second_uplink => {
            let neighbour = Machine::Neighbour(host);
            let routes = format!(
                "ip route add {} dev eth1 table {SECOND_UPLINK_TABLE}
                 ip route add default via {} table {SECOND_UPLINK_TABLE}",
                neighbour.network(),
                neighbour.address()
            );
            render_veth(lab, neighbour, "eth1") + &render_link_addresses(lab, neighbour, "eth1") + &repeat_for_ipv6(&routes)
        }
        Step::SecondUplink => "ip link del eth1".into(),
        Step::SecondAddress => {
            let verb = if after.has_second_address { "add" } else { "del" };
            repeat_for_ipv6(&format!("ip address {verb} {}/24 dev {uplink}", second_address(host)))
        }
        Step::InterruptAddresses(interrupted, gaps) if interrupted == host => {
            let removal = repeat_for_ipv6(&format!("ip address flush dev {uplink} scope global"));
            let interrupt = |gap| format!("{removal}sleep 0.{gap:03}\n{}", render_uplink(host, after));
            gaps.map(interrupt).join("sleep 0.4\n")
        }
        Step::InterruptLink(interrupted) if interrupted == host => {
            format!("ip link set {uplink} down; sleep 0.3; ip link set {uplink} up\n{}", render_uplink(host, after))
        }
        Step::Bridge => {
            let removal = repeat_for_ipv6(&format!("ip address flush dev {} scope global", before.uplink()));
            let change = match after.has_bridge {
                true => "ip link add br0 type bridge forward_delay 0 mcast_snooping 0
                     sysctl -qw net.ipv4.neigh.br0.retrans_time_ms=200 net.ipv6.neigh.br0.retrans_time_ms=200
                     ip link set eth0 master br0; ip link set br0 up",
                false => "ip link del br0",
            };
            format!("{removal}{change}\n{}{}", render_uplink(host, after), render_rps(after))
        }
        Step::Container if after.has_container => {
            let container = Machine::Container(host);
            let rules = if before.has_docker_rules { String::new() } else { render_docker_rules() };
            format!(
                "ip link add docker0 up type bridge forward_delay 0 mcast_snooping 0 nf_call_iptables 1 nf_call_ip6tables 1
                 {}ip link set veth0 master docker0\n{}{}{rules}",
                render_veth(lab, container, "veth0"),
                render_link_addresses(lab, container, "docker0"),
                if before.has_ip_forwarding { "" } else { render_ip_forwarding(true) }
            )
        }
        Step::Container => "ip link del veth0; ip link del docker0".into(),
        Step::IpForwarding => render_ip_forwarding(after.has_ip_forwarding).into(),
        // Before Linux 6.6, Naru has added `clsact` already.
        Step::IngressShaping if after.has_shaping => "ip link add ifb0 up type ifb
             tc qdisc add dev ifb0 root tbf rate 100mbit burst 1mb latency 25ms
             tc qdisc replace dev eth0 clsact
             tc filter add dev eth0 ingress pref 10 u32 match u32 0 0 action mirred egress redirect dev ifb0"
            .into(),
        Step::IngressShaping => "tc filter del dev eth0 ingress pref 10; ip link del ifb0".into(),
        Step::Rps => render_rps(after),
        Step::ExpireNeighbours => repeat_for_ipv6(&format!("ip neighbour flush dev {uplink} to {}", Machine::Client.address())),
        _ => return None,
    })
}

/// Adds the addresses and routes of the uplink, as `ifup` does.
pub(crate) fn render_uplink(host: usize, state: &State) -> String {
    let (uplink, router) = (state.uplink(), Machine::Router.address());
    let addresses = [
        Some(Machine::Host(host).address()),
        state.has_second_address.then(|| second_address(host)),
    ];
    let addresses = addresses
        .into_iter()
        .flatten()
        .map(|address| format!("ip address replace {address}/24 dev {uplink}\n"));
    repeat_for_ipv6(&format!(
        "{}ip route replace default via {router} dev {uplink}
         ip route replace {LAN} dev {uplink} table {LAN_TABLE}
         ip route replace default via {router} dev {uplink} table {LAN_TABLE}",
        String::from_iter(addresses)
    ))
}

fn render_routing_rule(host: usize, rule: RoutingRule, is_added: bool) -> String {
    let verb = if is_added { "add" } else { "del" };
    let [lan_priority, mark_priority] = NAMED_PRIORITIES;
    repeat_for_ipv6(&match rule {
        RoutingRule::FromSecondUplink => {
            format!(
                "ip rule {verb} from {} lookup {SECOND_UPLINK_TABLE}",
                Machine::Neighbour(host).network()
            )
        }
        RoutingRule::FromLan => {
            format!("ip rule {verb} pref {lan_priority} from {LAN} lookup {LAN_TABLE}")
        }
        RoutingRule::ToFarNetwork => format!("ip rule {verb} to {FAR_NETWORK} blackhole"),
        RoutingRule::ForMark => format!(
            "ip rule {verb} pref {mark_priority} fwmark 0x80000/0xff0000 lookup {LAN_TABLE}"
        ),
        RoutingRule::LateLocalTable => {
            let (new, old) = if is_added { (32765, 0) } else { (0, 32765) };
            format!("ip rule add pref {new} lookup local\nip rule del pref {old} lookup local")
        }
    })
}

fn render_vpn(lab: &Lab, host: usize, vpn: Vpn, is_added: bool) -> String {
    let (peer, verb) = (Machine::VpnPeer(host), if is_added { "add" } else { "del" });
    let mut script = String::new();
    if is_added {
        script += &format!(
            "ip link set wg0 up mtu 1420; ip -n {} link set eth0 up mtu 1420\n",
            lab.netns(&peer.name()).name()
        );
        script += &render_link_addresses(lab, peer, "wg0");
    }
    if vpn == Vpn::FullTunnel {
        script += &repeat_for_ipv6(&format!(
            "ip route {verb} default dev wg0 table {VPN_TABLE}
             ip rule {verb} not fwmark {VPN_TABLE} table {VPN_TABLE}
             ip rule {verb} table main suppress_prefixlength 0"
        ));
        // `flush ruleset` may have removed the table.
        script += "nft 'table ip wg-quick; delete table ip wg-quick'\n";
    }
    if vpn == Vpn::FullTunnel && is_added {
        script += &format!(
            "sysctl -qw net.ipv4.conf.all.src_valid_mark=1
             nft 'table ip wg-quick {{
                 chain preraw {{
                     type filter hook prerouting priority raw
                     iifname != wg0 ip daddr {} fib saddr type != local drop
                 }}
                 chain premangle {{
                     type filter hook prerouting priority mangle
                     meta l4proto udp meta mark set ct mark
                 }}
             }}'",
            peer.gateway()
        );
    }
    script
}

/// Creates a veth pair between the host's `device` and `eth0` of `machine`.
fn render_veth(lab: &Lab, machine: Machine, device: &str) -> String {
    let namespace = lab.netns(&machine.name()).name();
    format!(
        "ip link add {device} up type veth peer name eth0 netns {namespace}; ip -n {namespace} link set eth0 up\n"
    )
}

/// Gives addresses to `device` and to the `machine` behind it, whose default route then leads there.
pub(crate) fn render_link_addresses(lab: &Lab, machine: Machine, device: &str) -> String {
    let (namespace, address, gateway) = (
        lab.netns(&machine.name()).name(),
        machine.address(),
        machine.gateway(),
    );
    let internet = match machine {
        Machine::Container(_) => String::new(),
        _ => format!("ip -n {namespace} address replace {INTERNET_ADDRESS}/32 dev lo"),
    };
    repeat_for_ipv6(&format!(
        "ip address add {gateway}/24 dev {device}
         ip -n {namespace} address add {address}/24 dev eth0
         ip -n {namespace} route add default via {gateway}
         {internet}"
    ))
}

/// Imitates the rules of Docker for its default bridge, with one published port.
fn render_docker_rules() -> String {
    let (container, port) = (Machine::Container(0).address(), SERVER_PORTS[0]);
    repeat_for_ipv6(&format!(
        "iptables-restore --noflush <<'END'
         *nat
         :DOCKER - [0:0]
         -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
         -A POSTROUTING -s {CONTAINER_NETWORK} ! -o docker0 -j MASQUERADE
         -A DOCKER -i docker0 -j RETURN
         -A DOCKER -p tcp --dport {PUBLISHED_PORT} -j DNAT --to-destination {container}:{port}
         -A DOCKER -p udp --dport {PUBLISHED_PORT} -j DNAT --to-destination {container}:{port}
         COMMIT
         *filter
         :FORWARD DROP [0:0]
         :DOCKER - [0:0]
         -I FORWARD -i docker0 -j ACCEPT
         -I FORWARD -o docker0 -j DOCKER
         -A DOCKER -m conntrack --ctstate ESTABLISHED,RELATED,DNAT -j ACCEPT
         COMMIT
         END"
    ))
}

const fn render_ip_forwarding(is_on: bool) -> &'static str {
    match is_on {
        true => "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1\n",
        false => "sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0\n",
    }
}

/// Sets RPS on the card and its bridge. Only a sysfs that is mounted in the namespace shows its devices.
fn render_rps(state: &State) -> String {
    let has_two_cpus = std::thread::available_parallelism().is_ok_and(|count| count.get() > 1);
    let cpu_mask = u8::from(state.has_rps) * if has_two_cpus { 3 } else { 1 };
    format!(
        "unshare --mount sh -ec 'mount -t sysfs sysfs /sys
         for device in eth0 {}; do echo {cpu_mask} >/sys/class/net/$device/queues/rx-0/rps_cpus; done'",
        state.uplink()
    )
}
