//! Prints the agent's replies as tables or as JSON.

use lb_api::{
    AddressPoolReport, Backend, DrainResult, Event, FlowTableListing, HealthCheckStatus,
    MaintenanceStatus, PacketTrace, Reply, Service, TrafficCounters,
};
use lb_ipam::{AddressCount, PoolUsage};
use lb_model::{SessionStatus, label_service};
use lb_observe::dashboard::format::{format_count, format_duration};

use super::{
    OutputFormat,
    check_details::describe_source_on_localhost,
    election_report,
    output::{escape_controls_in_strings, print_json},
    table::{new_table, print_table},
};

/// Prints a reply from the agent in the given output format.
pub(super) fn print_reply(reply: &Reply, format: OutputFormat) -> anyhow::Result<()> {
    if format == OutputFormat::Json {
        let json = match reply {
            Reply::Status(status) => serde_json::to_string_pretty(status),
            Reply::Services(services) => serde_json::to_string_pretty(services),
            Reply::Backends(backends) => serde_json::to_string_pretty(backends),
            Reply::Pools(pools) => serde_json::to_string_pretty(pools),
            Reply::Owner(owner) => serde_json::to_string_pretty(owner),
            Reply::Flows(flows) => serde_json::to_string_pretty(flows),
            Reply::Connections(connections) => serde_json::to_string_pretty(connections),
            Reply::Explain(explanation) => serde_json::to_string_pretty(explanation),
            Reply::Drained(drained) => serde_json::to_string_pretty(drained),
            Reply::Events(events) => serde_json::to_string_pretty(events),
            Reply::Maintenance(status) => serde_json::to_string_pretty(status),
            Reply::Failed(reason) => serde_json::to_string_pretty(reason),
        }?;
        print_json(&json);
        return Ok(());
    }
    match &escape_controls_in_strings(reply)? {
        Reply::Services(services) => print_services(services),
        Reply::Backends(backends) => print_backends(backends),
        Reply::Pools(pools) => print_pools(pools),
        Reply::Owner(report) => election_report::print_election_report(report),
        Reply::Flows(flows) => print_flows(flows),
        // Only shell completion requests connection counts, and the text of the status needs several replies.
        Reply::Connections(_) | Reply::Status(_) => {}
        Reply::Explain(explanation) => print_packet_trace(explanation),
        Reply::Drained(drained) => {
            print_drain_result(drained);
            print_warning(drained.warning.as_ref());
        }
        Reply::Events(events) => print_events(events),
        Reply::Maintenance(status) => print_maintenance(status),
        Reply::Failed(reason) => println!("{reason}"),
    }
    Ok(())
}

fn print_events(events: &[Event]) {
    if events.is_empty() {
        return println!("no events since the agent started");
    }
    let mut table = new_table(&["TIME", "EVENT", "SUBJECT", "DETAILS"], 4);
    for event in events {
        table.add_row([&event.time, event.kind.name(), &event.subject, &event.text]);
    }
    print_table(&table);
}

fn print_maintenance(status: &MaintenanceStatus) {
    match status.is_on {
        true => println!("maintenance is on: the other nodes have taken over all addresses"),
        false => println!("maintenance is off: this node takes part in the elections"),
    }
    print_warning(status.warning.as_ref());
}

fn print_warning(warning: Option<&String>) {
    if let Some(warning) = warning {
        println!("WARNING: {warning}");
    }
}

/// Prints the status of the BGP sessions in the given output format.
pub(super) fn print_bgp_sessions(
    sessions: &[SessionStatus],
    format: OutputFormat,
) -> anyhow::Result<()> {
    match format {
        OutputFormat::Json => print_json(&serde_json::to_string_pretty(sessions)?),
        OutputFormat::Table if sessions.is_empty() => println!("this node has no BGP peers"),
        OutputFormat::Table => print_bgp_table(&escape_controls_in_strings(&sessions.to_vec())?),
    }
    Ok(())
}

pub(super) fn print_bgp_table(sessions: &[SessionStatus]) {
    print_bgp_rows(sessions.iter().map(|session| (None, session)));
}

/// Prints BGP sessions. Those of a whole cluster come with their node.
pub(super) fn print_bgp_rows<'a>(
    sessions: impl Iterator<Item = (Option<&'a str>, &'a SessionStatus)> + Clone,
) {
    let has_nodes = sessions.clone().any(|(node, _)| node.is_some());
    let has_bfd = sessions.clone().any(|(_, session)| session.bfd.is_some());
    let shown = usize::from(!has_nodes)..5 + usize::from(has_bfd);
    let columns = ["NODE", "ROUTER", "ADDRESS", "BGP", "ROUTES", "BFD"];
    let mut rows = new_table(&columns[shown.clone()], 3 + usize::from(has_nodes));
    for (node, session) in sessions.clone() {
        let state = if session.established {
            "established"
        } else {
            "down"
        };
        let state = format!("{state} since {}", format_duration(session.state_age_secs));
        let routes = session.advertised_routes.to_string();
        let vrf = session.vrf.as_ref().map(|vrf| format!(" vrf {vrf}"));
        let address = session.peer_address.clone() + &vrf.unwrap_or_default();
        let bfd = session.bfd.as_ref().map_or("off".to_owned(), |bfd| {
            let state = if bfd.up { "up" } else { "down" };
            format!("{state} since {}", format_duration(bfd.state_age_secs))
        });
        let node = node.unwrap_or_default().to_owned();
        rows.add_row(&[&node, &session.name, &address, &state, &routes, &bfd][shown.clone()]);
    }
    print_table(&rows);
    for (node, session) in sessions {
        let place = node.map(|node| format!(" on {node}")).unwrap_or_default();
        if let Some(error) = &session.last_error {
            println!("{}{place}: {error}", session.name);
        }
        if let Some(error) = session.bfd.as_ref().and_then(|bfd| bfd.error.as_ref()) {
            println!("{}{place}: BFD: {error}", session.name);
        }
    }
}

fn format_traffic_table_cells(traffic: &TrafficCounters) -> [String; 5] {
    [
        traffic.new_flows,
        traffic.packets_in,
        traffic.bytes_in,
        traffic.packets_out,
        traffic.bytes_out,
    ]
    .map(|n| n.to_string())
}

const TRAFFIC_COLUMNS: [&str; 5] = ["FLOWS", "PKTS-IN", "BYTES-IN", "PKTS-OUT", "BYTES-OUT"];

fn print_services(services: &[Service]) {
    if services.is_empty() {
        println!("no services");
        return;
    }
    let header = [
        &["SERVICE", "FRONTENDS", "ALGORITHM", "SLOTS", "BACKENDS"][..],
        &TRAFFIC_COLUMNS,
    ]
    .concat();
    let mut table = new_table(&header, 3);
    for service in services {
        let row = [
            label_service(&service.name).to_owned(),
            format_frontends(service),
            service.algorithm.clone(),
            service.backend_table_size.to_string(),
            service.ready_backends.to_string(),
        ];
        table.add_row(
            row.into_iter()
                .chain(format_traffic_table_cells(&service.traffic)),
        );
    }
    print_table(&table);
    for service in services {
        if let Some(reason) = &service.no_address_reason {
            println!("{} has no address: {reason}", service.name);
        }
    }
}

/// Formats all frontends of a service on one line.
pub(super) fn format_frontends(service: &Service) -> String {
    let internal = service
        .in_cluster_frontends
        .iter()
        .map(|frontend| format!("{frontend} (internal)"));
    let frontends: Vec<_> = service.frontends.iter().cloned().chain(internal).collect();
    match frontends.as_slice() {
        [] => "-".to_owned(),
        frontends => frontends.join(", "),
    }
}

fn print_backends(backends: &[Backend]) {
    if backends.is_empty() {
        println!("no backends");
        return;
    }
    let leading_columns = &[
        "SERVICE",
        "ADDRESS",
        "NAME",
        "NODE",
        "MODE",
        "CONDITION",
        "HEALTH",
        "WEIGHT",
    ][..];
    let mut table = new_table(&[leading_columns, &TRAFFIC_COLUMNS].concat(), 7);
    for backend in backends {
        let row = [
            label_service(&backend.service).to_owned(),
            backend.address.to_string(),
            backend.name.clone().unwrap_or_else(|| "-".to_owned()),
            backend.node.clone().unwrap_or_else(|| "-".to_owned()),
            backend.forwarding_mode.clone(),
            match backend.avoided_by.as_deref() {
                None => backend.condition.clone(),
                Some("one-client") => format!("{}, avoided by one client", backend.condition),
                Some(_) => format!("{}, avoided", backend.condition),
            },
            backend
                .health
                .as_ref()
                .map_or_else(|| "-".to_owned(), format_health),
            backend.weight.to_string(),
        ];
        table.add_row(
            row.into_iter()
                .chain(format_traffic_table_cells(&backend.traffic)),
        );
    }
    print_table(&table);
}

fn print_pools(report: &AddressPoolReport) {
    if report.pools.is_empty() {
        println!("no pools");
    } else {
        let header = [
            "POOL",
            "AUTO",
            "ANNOUNCED",
            "ADDRESSES",
            "SIZE",
            "IN-USE",
            "FREE",
        ];
        let mut table = new_table(&header, 4);
        for pool in &report.pools {
            let auto = match (pool.auto_assign, pool.has_service_allocation) {
                (true, false) => "yes",
                (true, true) => "for some",
                (false, _) => "no",
            };
            let by_bgp = pool.bgp_advertisement_names.iter();
            let by_bgp = by_bgp.map(|name| format!("{name} (BGP)"));
            let advertisements = pool.l2_advertisement_names.iter().cloned().chain(by_bgp);
            let announced = match Vec::from_iter(advertisements).as_slice() {
                [] => "no".to_owned(),
                advertisements => advertisements.join(", "),
            };
            table.add_row([
                pool.name.clone(),
                auto.to_owned(),
                announced,
                pool.ranges.join(", "),
                format_count_by_family(pool, pool.size),
                format_count_by_family(pool, pool.in_use),
                format_count_by_family(pool, pool.free),
            ]);
        }
        print_table(&table);
    }
    let assigned = report.pools.iter().flat_map(|pool| {
        let assigned = pool.allocations.iter();
        assigned.map(|(ip, names)| (pool.name.clone(), ip, names))
    });
    let mut assigned = assigned.peekable();
    if assigned.peek().is_some() {
        println!();
        let mut table = new_table(&["ADDRESS", "POOL", "SERVICES"], 3);
        for (pool, ip, names) in assigned {
            let names: Vec<_> = names.iter().map(ToString::to_string).collect();
            table.add_row([ip.to_string(), pool, names.join(", ")]);
        }
        print_table(&table);
    }
    for pool in &report.pools {
        for ip in &pool.addresses_in_old_ipv6_prefixes {
            println!("{ip} is served until the lifetime of its prefix ends");
        }
        for (ip, mac) in &pool.dhcp_client_macs {
            println!("{ip} is leased by DHCP to the hardware address {mac}");
        }
    }
    if !report.services_without_address.is_empty() {
        println!();
    }
    for (name, reason) in &report.services_without_address {
        println!("{name} has no address: {reason}");
    }
}

/// Formats an address count of a pool. A dual-stack pool gets one number for each IP family.
fn format_count_by_family(pool: &PoolUsage, counts: AddressCount) -> String {
    let families = [
        (pool.size.v4, counts.v4, "v4"),
        (pool.size.v6, counts.v6, "v6"),
    ];
    let pool_families: Vec<_> = families.iter().filter(|(size, ..)| *size > 0).collect();
    match pool_families.as_slice() {
        [(_, count, _)] => format_address_count(*count),
        several => {
            let several = several
                .iter()
                .map(|(_, count, name)| format!("{name} {}", format_address_count(*count)));
            several.collect::<Vec<_>>().join(", ")
        }
    }
}

fn format_address_count(count: u64) -> String {
    match count {
        u64::MAX => "≥2^64".to_owned(),
        count => count.to_string(),
    }
}

/// Formats an endpoint's health state, the time since that state last changed, and the error of the
/// last health check.
pub(super) fn format_health(health: &HealthCheckStatus) -> String {
    let state = format!(
        "{} {}",
        health.state,
        format_duration(health.state_age_secs)
    );
    match &health.error {
        Some(error) => format!("{state}: {error}"),
        None => state,
    }
}

fn print_flows(flows: &FlowTableListing) {
    if flows.flows.is_empty() {
        println!("no flows");
        return;
    }
    let header = [
        "NODE", "PROTO", "CLIENT", "FRONTEND", "BACKEND", "SNAT", "STATE", "IDLE",
    ];
    let has_nodes = flows.flows.iter().any(|flow| flow.node.is_some());
    let header = &header[usize::from(!has_nodes)..];
    let mut table = new_table(header, header.len() - 1);
    for flow in &flows.flows {
        let or_dash = |addr: Option<std::net::SocketAddr>| {
            addr.map_or_else(|| "-".to_owned(), |addr| addr.to_string())
        };
        table.add_row(flow.node.iter().cloned().chain([
            flow.protocol.clone(),
            flow.client.to_string(),
            flow.frontend.to_string(),
            or_dash(flow.backend),
            or_dash(flow.snat_source),
            flow.state.clone(),
            format!("{}s", flow.idle_secs),
        ]));
    }
    print_table(&table);
    if flows.truncated {
        println!("… and more: raise --limit");
    }
}

/// Says on stderr what `naru drain --wait` waits for, so that stdout has only the result.
pub(super) fn print_drain_wait(result: &DrainResult) {
    let connections = result.connections_by_backend.values().sum();
    let mut awaited = vec![format_count(connections, "connection")];
    awaited.extend((result.clients_with_affinity > 0).then(|| {
        let clients = format_count(result.clients_with_affinity as u64, "client");
        format!("{clients} with a session affinity")
    }));
    awaited.extend((result.unconfirmed_nodes.iter()).map(|node| format!("node {node}")));
    for service in &result.services_without_backend {
        let service = label_service(service);
        let scope = describe_drain_scope(result);
        eprintln!("WARNING: {service} has no backend left that takes new flows{scope}");
    }
    eprintln!("waiting for {}", awaited.join(", "));
}

const fn describe_drain_scope(result: &DrainResult) -> &'static str {
    match result.spares_other_nodes {
        true => " on this node",
        false => "",
    }
}

fn print_drain_result(result: &DrainResult) {
    print_drained_backends(result);
    for node in &result.unconfirmed_nodes {
        println!("WARNING: node {node} has not confirmed this yet; see `naru status` there");
    }
    for node in &result.older_nodes {
        println!("WARNING: node {node} runs a version that is too old; run this command there too");
    }
}

fn print_drained_backends(result: &DrainResult) {
    let backends: Vec<_> = result
        .matching_backends
        .iter()
        .map(ToString::to_string)
        .collect();
    let backends = match backends.as_slice() {
        [] => "no backend at the moment".to_owned(),
        addresses => addresses.join(", "),
    };
    let scope = describe_drain_scope(result);
    if result.is_undo {
        println!(
            "{} takes new flows again{scope}: {backends}",
            result.requested_backend
        );
        return;
    }
    println!("{} is drained{scope}: {backends}", result.requested_backend);
    for (backend, count) in &result.connections_by_backend {
        println!("{backend} still has {}", format_count(*count, "connection"));
    }
    if result.clients_with_affinity > 0 {
        println!(
            "session affinity still sends the new connections of {} there: wait until none is left, \
             or remove the backend from the service",
            format_count(result.clients_with_affinity as u64, "client")
        );
    }
    if result.connection_counts_incomplete {
        println!(
            "connections of Maglev services are counted when they send their next packet: run this \
             command again before you stop the server"
        );
    }
    for service in &result.services_without_backend {
        let service = label_service(service);
        println!("WARNING: {service} has no backend left that takes new flows{scope}");
    }
}

fn print_packet_trace(explanation: &PacketTrace) {
    let dash = || "-".to_owned();
    println!(
        "verdict:   {} ({})",
        explanation.verdict, explanation.verdict_description
    );
    println!("comes in:  {}", explanation.interface);
    println!(
        "service:   {}",
        explanation.service.as_deref().map_or("-", label_service)
    );
    let chosen = match (
        explanation.matched_flow_entry,
        explanation.backend_table_index,
    ) {
        (true, _) => "by the flow entry".to_owned(),
        (false, Some(slot)) => format!("by slot {slot}"),
        (false, None) => dash(),
    };
    println!("chosen:    {chosen}");
    if let (Some(backend), Some(mode)) = (explanation.backend, &explanation.forwarding_mode) {
        println!("backend:   {backend} ({mode})");
    }
    if let (Some(source), Some(destination)) = (
        explanation.rewritten_source,
        explanation.rewritten_destination,
    ) {
        println!("sent as:   {source} → {destination}");
        if let Some([from, to]) = explanation.tunnel_endpoints {
            println!("inside:    a UDP datagram (GUE) {from} → {to}");
        }
        let egress = explanation
            .egress_interface
            .as_deref()
            .unwrap_or("delivered by the stack");
        println!("goes out:  {egress}");
        if destination.ip().is_loopback() {
            println!("note:      {}", describe_source_on_localhost(source.ip()));
        }
    }
    if let Some(failure) = &explanation.host_fault {
        println!("WARNING: {failure}");
    }
}
