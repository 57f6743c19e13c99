//! The text of `naru status`: the verdict, the Services, the nodes and, on request, the internals.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use anyhow::bail;
use itertools::Itertools;
use k8s_openapi::jiff::Timestamp;
use lb_api::{
    FloatingAddressStatus, GossipStatus, Reply, Request, Selection, Service, Status,
    client::ClientError,
};
use lb_findings::ReportedFinding;
use lb_model::{escape_control_characters, label_service};
use lb_observe::dashboard::{
    UNEXPECTED_REPLY,
    format::{format_config_source_state, format_count, format_duration, format_verdict},
};
use lb_source::flags::Vip;

use super::{
    show::print_bgp_table,
    table::{new_table, print_table},
};

/// Maximum number of rows about Services without `--verbose`, so that the verdict stays on the screen.
const MAX_SERVICE_ROWS: usize = 25;

/// Prints the verdict, and a line for each cause. `is_verbose` adds their effects.
pub(super) fn print_verdict(status: &Status, is_verbose: bool) {
    let causes = status.list_causes();
    println!("{}", format_verdict(&causes));
    for cause in &causes {
        let label = cause.severity().name().to_uppercase();
        println!(
            "{label}: {}{}",
            status.describe_cause(cause),
            format_id_and_age(&cause.finding)
        );
        for effect in cause.effects.iter().filter(|_| is_verbose) {
            println!("  effect: {}{}", effect.cause, format_id_and_age(effect));
        }
    }
    if status.in_maintenance {
        println!("in maintenance: this node announces nothing until `naru maintenance off`");
    }
    if !status.drained_backends.is_empty() {
        println!("drained by hand: {}", status.drained_backends.join(", "));
    }
}

fn format_id_and_age(finding: &ReportedFinding) -> String {
    finding.since.parse().map_or_else(
        |_| String::new(),
        |since| {
            let age = Timestamp::now()
                .duration_since(since)
                .as_secs()
                .max(0)
                .unsigned_abs();
            format!(" [{}, for {}]", finding.id, format_duration(age))
        },
    )
}

/// Prints a row for each address at which outside clients reach a Service, for each frontend on localhost, and for
/// each Service that lacks an address.
pub(super) fn print_services(
    status: &Status,
    ask: impl Fn(Request) -> Result<Reply, ClientError>,
    is_verbose: bool,
) -> anyhow::Result<()> {
    let Reply::Services(services) = ask(Request::ServicesAmong(Selection::Exposed))? else {
        bail!(UNEXPECTED_REPLY);
    };
    let rows = list_service_rows(status, &services);
    if rows.is_empty() {
        println!("\nno services for outside clients");
        return Ok(());
    }
    let (shown_count, selection) = match is_verbose || rows.len() <= MAX_SERVICE_ROWS {
        true => (rows.len(), Selection::Exposed),
        false => {
            let names = rows
                .iter()
                .take(MAX_SERVICE_ROWS)
                .map(|row| row.name.clone());
            (
                MAX_SERVICE_ROWS,
                Selection::Exactly(names.sorted().collect()),
            )
        }
    };
    let Reply::Backends(backends) = ask(Request::BackendsAmong(selection))? else {
        bail!(UNEXPECTED_REPLY);
    };
    let backends = backends
        .iter()
        .filter(|backend| backend.condition != "removed")
        .unique_by(|backend| (&backend.service, backend.address))
        .into_group_map_by(|backend| &backend.service);
    let mut table = new_table(&["SERVICE", "ADDRESS", "OWNER", "READY"], 3);
    for row in rows.iter().take(shown_count) {
        let all = backends.get(row.name).into_iter().flatten();
        let all = all.filter(|backend| {
            row.is_ipv4
                .is_none_or(|is_ipv4| backend.address.is_ipv4() == is_ipv4)
        });
        let ready = all
            .clone()
            .filter(|backend| matches!(backend.condition.as_str(), "ready" | "backup"));
        let counts = format!("{}/{}", ready.count(), all.count());
        table.add_row([row.label, &row.address, row.owner, &counts].map(escape_control_characters));
    }
    println!();
    print_table(&table);
    if rows.len() > shown_count {
        println!("and {} more: add --verbose", rows.len() - shown_count);
    }
    Ok(())
}

/// An address at which outside clients reach a service.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ServiceRow<'a> {
    label: &'a str,
    address: String,
    owner: &'a str,
    name: &'a String,
    /// The family of the backends that count, or `None` for both.
    is_ipv4: Option<bool>,
}

fn list_service_rows<'a>(status: &'a Status, services: &'a [Service]) -> BTreeSet<ServiceRow<'a>> {
    let (owners, mut rows) = (status.list_owners(), BTreeSet::new());
    for service in services {
        let mut add_row = |address: &str, owner: &'a str, is_ipv4: Option<bool>| {
            rows.insert(ServiceRow {
                label: label_service(&service.name),
                address: address.to_owned(),
                owner,
                name: &service.name,
                is_ipv4,
            });
        };
        let frontends = service
            .frontends
            .iter()
            .filter_map(|text| Some((text, text.parse::<Vip>().ok()?.0)));
        let (node_ports, vips): (Vec<_>, Vec<_>) =
            frontends.partition(|(_, frontend)| Some(frontend.addr.port()) == service.node_port);
        for (text, frontend) in &vips {
            let ip = frontend.addr.ip();
            let routed = status
                .advertised_routes
                .contains_key(&ip)
                .then_some("by BGP");
            let owner = owners.get(&ip).map(|owner| owner.as_str()).or(routed);
            add_row(text, owner.unwrap_or("-"), Some(ip.is_ipv4()));
        }
        for text in &service.in_cluster_frontends {
            let ip = text.parse::<Vip>().map(|vip| vip.0.addr.ip());
            if let Some(ip) = ip.ok().filter(IpAddr::is_loopback) {
                add_row(text, "each node", Some(ip.is_ipv4()));
            }
        }
        if service.no_address_reason.is_some() {
            add_row("none", "-", None);
        } else if let Some((_, frontend)) = node_ports.first().filter(|_| vips.is_empty()) {
            add_row(
                &format!("*:{}/{}", frontend.addr.port(), frontend.protocol.name()),
                "each node",
                None,
            );
        }
    }
    rows
}

/// Prints the floating addresses, the nodes, the routers, and this node's version and source.
pub(super) fn print_nodes(status: &Status) {
    if !status.floating_addresses.is_empty() {
        println!();
        print_floating_addresses(&status.floating_addresses);
    }
    if let Some(gossip) = &status.gossip {
        print_gossip_members(gossip);
    }
    if !status.bgp_sessions.is_empty() {
        println!();
        print_bgp_table(&status.bgp_sessions);
    }
    let commit = match status.commit.as_str() {
        "" => String::new(),
        commit => format!(" ({commit})"),
    };
    println!(
        "\nnaru {}{commit} on {}, up {}",
        status.version,
        status.node_name,
        format_duration(status.uptime_secs)
    );
    let state = format_config_source_state(&status.config_source);
    println!("source: {}, {state}", status.config_source.description);
    let findings = BTreeSet::from_iter(status.list_findings().iter().map(ToString::to_string));
    for note in status
        .config_source
        .non_fatal_diagnostics
        .iter()
        .filter(|note| !findings.contains(*note))
    {
        println!("  note: {note}");
    }
    if let Some(proxy) = &status.service_proxy {
        let (holder, reason) = (&proxy.active_proxy_name, &proxy.selection_reason);
        println!("cluster IPs and node ports: served by {holder} ({reason})");
    }
}

/// Prints the maps, the interfaces and the counters of this node.
pub(super) fn print_internals(status: &Status) {
    println!("pid: {}", status.pid);
    println!(
        "applied: {}, {}; pinned in {} (ABI {})",
        format_count(status.service_count as u64, "service port"),
        format_count(status.backend_count as u64, "backend"),
        status.bpf_pin_dir.display(),
        status.map_abi_version
    );
    if let Some(table) = &status.flow_table {
        println!(
            "flow table: {} of {} entries, {} established, {} evicted, {} retried",
            table.entries,
            table.max_flows,
            table.established,
            table.evicted_by_state.values().sum::<u64>(),
            table.retries
        );
    }
    match &status.socket_lb_cgroup {
        Some(cgroup) => println!("sockets: processes in {}", cgroup.display()),
        None if status.service_proxy.is_none() => println!(
            "sockets: not served, so this host's own processes do not reach the addresses that it \
             announces; add --cgroup /sys/fs/cgroup"
        ),
        None => {}
    }
    println!();
    let mut interfaces = new_table(&["INTERFACE", "INDEX", "XDP", "TC"], 9);
    for attachment in status
        .attached_interfaces
        .iter()
        .chain(&status.side_interfaces)
    {
        let index = attachment.ifindex.to_string();
        interfaces.add_row([
            &attachment.interface,
            &index,
            attachment.xdp_mode_name(),
            attachment.tc_mechanism.name(),
        ]);
    }
    print_table(&interfaces);
    print_pod_stack_bypass_status(&status.pod_interface_bypass_errors);
    if !status.announced_vips.is_empty() {
        println!();
        let header = &[
            "VIP",
            "INTERFACE",
            "STATE",
            "REQUESTS",
            "REPLIES",
            "GRATUITOUS",
            "CONFLICTS",
        ];
        let mut announced = new_table(header, 3);
        for entry in &status.announced_vips {
            announced.add_row([
                entry.vip.to_string(),
                entry.interface.clone(),
                entry.state.clone(),
                entry.arp_ndp_requests_received.to_string(),
                entry.arp_ndp_replies_sent.to_string(),
                entry.gratuitous_arp_ndp_sent.to_string(),
                entry.address_conflict_frames.to_string(),
            ]);
        }
        print_table(&announced);
    }
    if !status.packet_verdict_counts.is_empty() {
        println!();
        let mut verdicts = new_table(&["HOOK", "VERDICT", "PACKETS", "BYTES"], 2);
        for count in &status.packet_verdict_counts {
            verdicts.add_row([
                &count.hook,
                &count.verdict,
                &count.packets.to_string(),
                &count.bytes.to_string(),
            ]);
        }
        print_table(&verdicts);
    }
}

fn print_floating_addresses(addresses: &[FloatingAddressStatus]) {
    let mut rows = new_table(&["FLOATING ADDRESS", "OWNER", "PRIORITY", "THIS NODE"], 9);
    for entry in addresses {
        let candidacy = match (&entry.ineligible_reason, &entry.failing_check) {
            (Some(reason), _) => format!("not eligible: {reason}"),
            (None, Some(failure)) => format!("eligible only if all hosts fail: {failure}"),
            (None, None) => format!("eligible on {}", entry.interface.as_deref().unwrap_or("-")),
        };
        rows.add_row([
            entry.address.to_string(),
            entry.owner.as_deref().unwrap_or("-").to_owned(),
            entry.priority.to_string(),
            candidacy,
        ]);
    }
    print_table(&rows);
}

/// Prints whether packets to local pods bypass the network stack, and the reason for each interface
/// where they do not.
fn print_pod_stack_bypass_status(pods: &BTreeMap<String, Option<String>>) {
    let bypassed = pods.values().filter(|reason| reason.is_none()).count();
    if bypassed > 0 {
        println!("\npackets go past the network stack to pods on {bypassed} interfaces");
    }
    for (name, reason) in pods {
        if let Some(reason) = reason {
            println!("packets go through the network stack to pods on {name}: {reason}");
        }
    }
}

fn print_gossip_members(gossip: &GossipStatus) {
    println!();
    let mut members = new_table(&["NODE", "GOSSIP", "STATE", "VERSION", "ANNOUNCES"], 9);
    for (name, member) in &gossip.members {
        let announces: Vec<_> = member
            .announced_vips
            .iter()
            .map(ToString::to_string)
            .collect();
        let address = member.address.to_string();
        let version = member.version.as_deref().unwrap_or("-");
        members.add_row([name, &address, &member.state, version, &announces.join(" ")]);
    }
    for (name, state) in gossip.list_absent_nodes() {
        let state = match state {
            "unreachable" => "LOST",
            "lost" => "LOST (only its agent)",
            other => other,
        };
        members.add_row([name, "-", state, "-", ""]);
    }
    print_table(&members);
    if !gossip.running {
        println!("WARNING: gossip has ended; restart the agent");
    } else if !gossip.is_ready_for_elections {
        println!("looking for other nodes; this node announces nothing until then");
    }
    if gossip.authentication_failures > 0 {
        println!(
            "{} datagrams were ignored: other nodes use another gossip key, or the sender forges \
             gossip",
            gossip.authentication_failures
        );
    }
}
