//! Writes the command that lets packets past a rule, for the program that manages the rule. Performs no I/O.

use super::{
    names::{DroppingRule, TableFamily},
    packet::{FilterStage, TracedPacket},
};

impl DroppingRule {
    /// Returns the command that accepts `packet` from all its sources just before this rule, so that earlier
    /// bans and limits still apply. Returns `None` for a chain of a pod network, which would remove the
    /// new rule, and if a shell would not take the names as they are. `last_port` extends the packet's port to a range.
    pub fn suggest_accept_command(
        &self,
        packet: &TracedPacket,
        last_port: Option<u16>,
    ) -> Option<String> {
        let (family, table, chain) = (self.chain.family, &self.chain.table, &self.chain.name);
        let interface = &packet.ingress.as_ref()?.name;
        if ![table, chain, interface]
            .into_iter()
            .all(|name| is_plain(name))
            || self.chain.is_of_service_proxy()
            || chain.starts_with("cali-")
        {
            return None;
        }
        let (sources, protocol) = (packet.sources.trunc(), packet.protocol);
        let (ip, first_port) = (packet.destination.ip(), packet.destination.port());
        let [port, dashed_port] = [':', '-'].map(|separator| match last_port {
            Some(last_port) => format!("{first_port}{separator}{last_port}"),
            None => first_port.to_string(),
        });
        let header = if ip.is_ipv6() { "ip6" } else { "ip" };
        let is_policy = self.handle_and_number.is_none();
        let is_of_ufw = |chain: &String| chain.starts_with("ufw");
        let (legacy, xtable) = table
            .strip_prefix("legacy-")
            .map_or(("", &**table), |name| ("-legacy", name));
        // iptables may refuse to list a table of its own once nft has added a rule to it.
        let is_of_iptables = family != TableFamily::Inet
            && ["filter", "mangle", "raw"].contains(&xtable)
            && self.entered_chains.first()?.contains(char::is_uppercase);
        if table == "firewalld" {
            self.suggest_firewalld_command(packet, &dashed_port)
        } else if is_of_ufw(chain) || is_policy && self.entered_chains.iter().any(is_of_ufw) {
            let route = if self.stage == FilterStage::Forward {
                " route"
            } else {
                ""
            };
            let place = if self.is_users_rule_of_ufw() {
                " prepend"
            } else {
                ""
            };
            Some(format!(
                "ufw{route}{place} allow in on {interface} proto {protocol} from {sources} to {ip} port {port}"
            ))
        } else if is_of_iptables {
            let place = match self.handle_and_number {
                Some((_, number)) => format!("-I {chain} {number}"),
                None => format!("-A {chain}"),
            };
            Some(format!(
                "{header}tables{legacy} -t {xtable} {place} -i {interface} -s {sources} -d {ip} -p {protocol} \
                 --dport {port} -j ACCEPT"
            ))
        } else {
            let place = match self.handle_and_number {
                Some((handle, _)) => format!("insert rule {} position {handle}", self.chain),
                None => format!("add rule {}", self.chain),
            };
            Some(format!(
                "nft {place} iifname {interface} {header} saddr {sources} {header} daddr {ip} {protocol} \
                 dport {dashed_port} accept"
            ))
        }
    }

    /// Returns whether the rule is a `ufw deny`, which only a rule before all others of its chain can precede.
    pub(super) fn is_users_rule_of_ufw(&self) -> bool {
        self.chain.name.starts_with("ufw") && self.chain.name.contains("-user-")
    }

    /// Adds a rich rule to the zone of the packet. Only a policy can accept a forwarded one.
    fn suggest_firewalld_command(&self, packet: &TracedPacket, port: &str) -> Option<String> {
        const COMMAND: &str = "firewall-cmd --permanent";
        let zones = self.entered_chains.iter();
        let mut zones = zones.filter_map(|chain| {
            chain
                .strip_prefix("filter_IN_")
                .or(chain.strip_prefix("filter_FWD_"))
        });
        let zone = zones
            .find(|zone| !zone.starts_with("policy_"))
            .filter(|zone| is_plain(zone))?;
        let (sources, protocol) = (packet.sources.trunc(), packet.protocol);
        let ip = packet.destination.ip();
        let family = if ip.is_ipv6() { "ipv6" } else { "ipv4" };
        let target = match self.stage {
            FilterStage::Input => format!("{COMMAND} --zone={zone}"),
            _ => {
                // A policy's name has at most 18 characters. It ignores an interface that is in its zone only by default.
                let interface = &packet.ingress.as_ref()?.name;
                let policy = format!("policy=naru-{zone:.13}");
                format!(
                    "firewall-cmd --get-zone-of-interface={interface} || {COMMAND} --add-interface={interface}; \
                     {COMMAND} --new-{policy}; {COMMAND} --{policy} --add-ingress-zone={zone}; \
                     {COMMAND} --{policy} --add-egress-zone=ANY; {COMMAND} --{policy}"
                )
            }
        };
        Some(format!(
            "{target} --add-rich-rule='rule family={family} source address={sources} destination \
             address={ip} port port={port} protocol={protocol} accept' && firewall-cmd --reload"
        ))
    }
}

fn is_plain(name: &str) -> bool {
    name.chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter))
}
