//! Random rule sets, and the commands with which nftables, iptables and ufw load them.

use std::{collections::BTreeSet, fmt, net::SocketAddrV4};

use fastrand::Rng;

use crate::{
    plan::{
        CONTAINER_NETWORK, FAMILIES, FAR_NETWORK, HOST_FRONTEND_PORT, LAN, Machine, SIDE_NETWORKS,
        SSH_PORT, VIP_PORT, repeat_for_ipv6, virtual_ip,
    },
    sequence::{State, Step},
};

const GOSSIP_PORT: u16 = 7947;
const VRRP_GROUP: &str = "224.0.0.18";
/// The address of a machine that takes no part in the test.
const TELEPHONE: &str = "192.168.56.77";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tool {
    /// A file that replaces only its own table.
    Nftables,
    /// A file that begins with `flush ruleset`, as Debian's does.
    NftablesWithFlush,
    IptablesNft,
    IptablesLegacy,
    Ufw,
}

pub(crate) const TOOLS: [Tool; 5] = [
    Tool::Nftables,
    Tool::NftablesWithFlush,
    Tool::IptablesNft,
    Tool::IptablesLegacy,
    Tool::Ufw,
];

/// A rule that stops nobody, and matches only the packets of [`TELEPHONE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TelephoneRule {
    Dscp,
    Queue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Accept,
    Drop,
    Reject,
}

/// A rule of INPUT, in both families. A missing condition matches all packets.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Rule {
    source: Option<&'static str>,
    is_for_first_vip: bool,
    port: Option<u16>,
    verdict: Verdict,
}

/// A firewall. It always admits established connections, loopback traffic, ICMPv6, gossip and VRRP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RuleSet {
    pub(crate) tool: Tool,
    rules: Vec<Rule>,
    drops_by_default: bool,
    drops_forwarded: bool,
    /// Whether bans apply in the table `raw` instead of INPUT. ufw has no such bans.
    bans_early: bool,
    /// Whether IPv4 packets for addresses that are not local are dropped, as ufw always does.
    pub(crate) tests_address_type: bool,
    telephone_rule: Option<TelephoneRule>,
}

impl RuleSet {
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        let tool = rng.choice([&TOOLS[..], &[Tool::Ufw]].concat()).unwrap();
        let drops_by_default = rng.u8(..4) != 0;
        let mut rules = Vec::from_iter((0..rng.usize(1..=2)).map(|_| Rule::draw(rng)));
        // A firewall that admits nobody would hide most faults.
        if drops_by_default {
            let source = rng.choice([None, Some(LAN), Some(LAN)]).unwrap();
            let ports: &[_] = if rng.bool() {
                &[None]
            } else {
                &[Some(SSH_PORT), Some(VIP_PORT)]
            };
            rules.extend(ports.iter().map(|&port| Rule {
                source,
                is_for_first_vip: false,
                port,
                verdict: Verdict::Accept,
            }));
        }
        let telephone_rule = match (tool, rng.u8(..10)) {
            (Tool::IptablesNft | Tool::IptablesLegacy, 0) => Some(TelephoneRule::Queue),
            (Tool::Ufw, _) | (_, 2..) => None,
            _ => Some(TelephoneRule::Dscp),
        };
        Self {
            tool,
            rules,
            drops_by_default,
            drops_forwarded: rng.bool(),
            bans_early: tool != Tool::Ufw && rng.bool(),
            tests_address_type: tool == Tool::Ufw || rng.bool(),
            telephone_rule,
        }
    }

    pub(crate) fn rejects(&self) -> bool {
        self.rules
            .iter()
            .any(|rule| rule.verdict == Verdict::Reject)
    }

    /// Returns whether the rules admit the far machine to `destination`.
    pub(crate) fn admits_far_client(&self, destination: SocketAddrV4) -> bool {
        let first_match = self.rules.iter().find(|rule| {
            rule.source.is_none_or(|source| source == FAR_NETWORK)
                && (!rule.is_for_first_vip || *destination.ip() == virtual_ip(0))
                && rule.port.is_none_or(|port| port == destination.port())
        });
        first_match.map_or(!self.drops_by_default, |rule| {
            rule.verdict == Verdict::Accept
        })
    }

    fn render_load(&self, bans: &BTreeSet<Machine>) -> String {
        let bans = bans.iter().map(|machine| self.render_ban(*machine, true));
        match self.tool {
            Tool::Nftables | Tool::NftablesWithFlush => {
                self.render_nftables() + &String::from_iter(bans)
            }
            Tool::IptablesNft | Tool::IptablesLegacy => {
                self.render_iptables() + &String::from_iter(bans)
            }
            Tool::Ufw => self.render_ufw(),
        }
    }

    fn render_unload(&self) -> String {
        match self.tool {
            Tool::Nftables | Tool::NftablesWithFlush => "nft delete table inet site\n".into(),
            Tool::IptablesNft | Tool::IptablesLegacy => self.select_iptables(
                "iptables -P INPUT ACCEPT
                 iptables -P FORWARD ACCEPT
                 iptables -F site
                 iptables -t raw -F PREROUTING
                 iptables -t mangle -F PREROUTING",
            ),
            Tool::Ufw => "ufw disable\n".into(),
        }
    }

    fn render_ban(&self, machine: Machine, is_banned: bool) -> String {
        let address = machine.address();
        let command = match (self.tool, is_banned) {
            (Tool::Nftables | Tool::NftablesWithFlush, _) => {
                let verb = if is_banned { "add" } else { "delete" };
                format!("nft {verb} element inet site banned4 {{ {address} }}")
            }
            (Tool::Ufw, true) => format!("ufw prepend deny from {address}"),
            (Tool::Ufw, false) => format!("ufw delete deny from {address}"),
            (_, true) => format!("ipset add banned4 {address}"),
            (_, false) => format!("ipset del banned4 {address}"),
        };
        FAMILIES
            .map(|family| family.translate(&command, &[("banned4", "banned6")]))
            .concat()
    }

    fn render_nftables(&self) -> String {
        let for_both_families = |rules: &str| {
            let words = [("ip", "ip6"), ("@banned4", "@banned6"), ("ipv4", "ipv6")];
            FAMILIES
                .map(|family| family.translate(rules, &words))
                .concat()
        };
        let render_rule = |rule: &Rule| {
            let source = render_option(rule.source, "ip saddr");
            let destination =
                render_option(rule.is_for_first_vip.then(|| virtual_ip(0)), "ip daddr");
            let port = render_option(rule.port, "meta l4proto { tcp, udp } th dport");
            let verdict = format!("{:?}", rule.verdict).to_lowercase();
            format!("meta nfproto ipv4 {source} {destination} {port} {verdict}\n")
        };
        let ban = for_both_families("ip saddr @banned4 drop");
        let (mut early, late_ban) = if self.bans_early {
            (ban, String::new())
        } else {
            (String::new(), ban)
        };
        if self.telephone_rule.is_some() {
            early += &for_both_families(&format!("ip saddr {TELEPHONE} ip dscp set ef"));
        }
        let reset = match self.tool {
            Tool::NftablesWithFlush => "flush ruleset",
            _ => "table inet site; delete table inet site",
        };
        let address_test = match self.tests_address_type {
            true => "meta nfproto ipv4 fib daddr type != { local, broadcast, multicast } drop",
            false => "",
        };
        let rules = for_both_families(&String::from_iter(self.rules.iter().map(render_rule)));
        let [input_policy, forward_policy] = self.list_policies(["accept", "drop"]);
        format!(
            "nft -f - <<'END'
            {reset}
            table inet site {{
                set banned4 {{ type ipv4_addr; }}
                set banned6 {{ type ipv6_addr; }}
                chain early {{
                    type filter hook prerouting priority raw
                    {early}
                }}
                chain input {{
                    type filter hook input priority filter; policy {input_policy}
                    ct state vmap {{ established : accept, related : accept, invalid : drop }}
                    iif lo accept
                    meta l4proto {{ ipv6-icmp, 112 }} accept
                    udp dport {GOSSIP_PORT} accept
                    {address_test}
                    {late_ban}
                    {rules}
                }}
                chain forward {{
                    type filter hook forward priority filter; policy {forward_policy}
                    ct state established,related accept
                }}
            }}\nEND\n"
        )
    }

    /// Leaves the chains of Docker and ufw in place.
    fn render_iptables(&self) -> String {
        let render_rule = |rule: &Rule| {
            let source = render_option(rule.source, "-s");
            let destination = render_option(rule.is_for_first_vip.then(|| virtual_ip(0)), "-d");
            let target = format!("{:?}", rule.verdict).to_uppercase();
            let port = render_option(rule.port, "--dport");
            let tcp_option = if rule.verdict == Verdict::Reject {
                "--reject-with tcp-reset"
            } else {
                ""
            };
            format!(
                "-A site {source} {destination} -p tcp {port} -j {target} {tcp_option}
                 -A site {source} {destination} -p udp {port} -j {target}\n"
            )
        };
        let ban = "-m set --match-set banned4 src -j DROP";
        let (early_ban, late_ban) = match self.bans_early {
            true => (format!("-A PREROUTING {ban}"), String::new()),
            false => (String::new(), format!("-A site {ban}")),
        };
        let (dscp, queue) = match self.telephone_rule {
            Some(TelephoneRule::Dscp) => (
                format!("-A PREROUTING -s {TELEPHONE} -j DSCP --set-dscp-class ef"),
                String::new(),
            ),
            Some(TelephoneRule::Queue) => (
                String::new(),
                format!("-A site -s {TELEPHONE} -j NFQUEUE --queue-bypass"),
            ),
            None => Default::default(),
        };
        // `iptables-restore` ignores the line with `-4` for IPv6.
        let address_test = match self.tests_address_type {
            true => "-4 -A site -m addrtype ! --dst-type LOCAL -j DROP",
            false => "",
        };
        let rules = String::from_iter(self.rules.iter().map(render_rule));
        let [input_policy, forward_policy] = self.list_policies(["ACCEPT", "DROP"]);
        self.select_iptables(&format!(
            "ipset -exist create banned4 hash:ip family inet
             ipset flush banned4
             iptables -N site 2>/dev/null && iptables -A INPUT -j site
             iptables-restore --noflush <<'END'
             *raw
             -F PREROUTING
             {early_ban}
             COMMIT
             *mangle
             -F PREROUTING
             {dscp}
             COMMIT
             *filter
             :INPUT {input_policy} [0:0]
             :FORWARD {forward_policy} [0:0]
             :site - [0:0]
             -A site -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
             -A site -m conntrack --ctstate INVALID -j DROP
             -A site -i lo -j ACCEPT
             -A site -p ipv6-icmp -j ACCEPT
             -A site -p 112 -j ACCEPT
             -A site -p udp --dport {GOSSIP_PORT} -j ACCEPT
             {queue}
             {address_test}
             {late_ban}
             {rules}
             COMMIT
             END"
        ))
    }

    /// Repeats commands for IPv6, and makes them use this rule set's kind of iptables.
    fn select_iptables(&self, commands: &str) -> String {
        let kind = if self.tool == Tool::IptablesLegacy {
            "legacy"
        } else {
            "nft"
        };
        let ipv6_words = [
            ("iptables", "ip6tables"),
            ("iptables-restore", "ip6tables-restore"),
            ("inet", "inet6"),
            ("banned4", "banned6"),
        ];
        let commands = FAMILIES
            .map(|family| family.translate(commands, &ipv6_words))
            .concat();
        commands
            .replace("tables ", &format!("tables-{kind} "))
            .replace("tables-restore", &format!("tables-{kind}-restore"))
    }

    fn render_ufw(&self) -> String {
        let render_rule = |rule: &Rule| {
            let action = match rule.verdict {
                Verdict::Accept => "allow",
                Verdict::Drop => "deny",
                Verdict::Reject => "reject",
            };
            let source = rule.source.unwrap_or("any");
            let destination = if rule.is_for_first_vip {
                virtual_ip(0).to_string()
            } else {
                "any".into()
            };
            let port = render_option(rule.port, "port");
            let command = format!("ufw {action} from {source} to {destination} {port}\n");
            match rule.source.is_some() || rule.is_for_first_vip {
                true => repeat_for_ipv6(&command),
                false => command,
            }
        };
        let [input_policy, forward_policy] = self.list_policies(["ACCEPT", "DROP"]);
        format!(
            "reset_ufw {input_policy} {forward_policy}
             ufw allow {GOSSIP_PORT}/udp
             ufw allow to {VRRP_GROUP}
             {}
             ufw --force enable\n",
            String::from_iter(self.rules.iter().map(render_rule))
        )
    }

    /// Returns the policies of INPUT and FORWARD, in a tool's words for accepting and dropping.
    fn list_policies(&self, words: [&'static str; 2]) -> [&'static str; 2] {
        [self.drops_by_default, self.drops_forwarded].map(|drops| words[usize::from(drops)])
    }
}

impl Rule {
    fn draw(rng: &mut Rng) -> Self {
        let sources = [
            None,
            Some(LAN),
            Some(FAR_NETWORK),
            Some(FAR_NETWORK),
            Some(SIDE_NETWORKS),
            Some(CONTAINER_NETWORK),
        ];
        let ports = [
            None,
            Some(VIP_PORT),
            Some(VIP_PORT),
            Some(SSH_PORT),
            Some(HOST_FRONTEND_PORT),
        ];
        let port = rng.choice(ports).unwrap();
        Self {
            source: rng.choice(sources).unwrap(),
            is_for_first_vip: port.is_none_or(|port| port == VIP_PORT) && rng.u8(..3) == 0,
            port,
            verdict: rng
                .choice([Verdict::Accept, Verdict::Drop, Verdict::Reject])
                .unwrap(),
        }
    }
}

impl fmt::Debug for Rule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let conditions = [
            render_option(self.source, " from"),
            render_option(self.is_for_first_vip.then(|| virtual_ip(0)), " to"),
            render_option(self.port, " port"),
        ];
        write!(formatter, "{:?}{}", self.verdict, conditions.concat())
    }
}

fn render_option(value: Option<impl fmt::Display>, keyword: &str) -> String {
    value.map_or_else(String::new, |value| format!("{keyword} {value}"))
}

/// Returns the commands with which `step` changes a host's firewall, if it does. They need the functions of `ufw.sh`.
pub(crate) fn render_step(step: &Step, before: &State, after: &State) -> Option<String> {
    Some(match (step, &before.firewall) {
        // The other tools replace their own rules in one transaction.
        (Step::LoadFirewall(new), Some(old)) if old.tool != new.tool || old.tool == Tool::Ufw => {
            old.render_unload() + &new.render_load(&after.bans)
        }
        (Step::LoadFirewall(new), _) => new.render_load(&after.bans),
        (Step::ReloadFirewall, Some(rule_set)) if rule_set.tool == Tool::Ufw => "ufw reload".into(),
        (Step::ReloadFirewall, Some(rule_set)) => rule_set.render_load(&after.bans),
        (Step::StopFirewall, Some(rule_set)) => rule_set.render_unload(),
        (Step::Ban(machine), Some(rule_set)) => {
            rule_set.render_ban(*machine, after.bans.contains(machine))
        }
        _ => return None,
    })
}
