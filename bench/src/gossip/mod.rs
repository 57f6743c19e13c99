//! The `gossip` benchmark: measures the traffic and the CPU time of idle agents in a large group.

mod simulation;

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use naru_lab::{
    Agent, Cluster, ClusterOptions, PodKind, ServiceSpec, Topology, UPLINK, retry_until_ok,
};
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;

use crate::args::GossipArgs;
use crate::report::{Report, Row};
use crate::rounds::quantile;

const VIP_COUNT: u8 = 3;
/// Maximum time for all agents to know each other, and for each VIP to have an owner.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time between convergence and the measurement, in which the gratuitous ARPs and the spreading of
/// state end.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// The targets for a node that owns no VIP.
const MAX_KB_PER_SECOND: f64 = 10.0;
const MAX_CPU_MS_PER_SECOND: f64 = 5.0;

/// A reading of one node's counters.
struct Counters {
    read_at: Instant,
    bytes_sent: u64,
    agent_cpu_time: Duration,
}

/// A node's part in the elections, which decides whether it takes part in fast heartbeats.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Bystander,
    Successor,
    Owner,
}

/// The cost of one node during the measurement.
struct NodeCost {
    role: Role,
    kb_per_second: f64,
    cpu_ms_per_second: f64,
}

/// Runs the `gossip` benchmark at each cluster size.
pub(crate) fn run_benchmark(args: &GossipArgs) -> Result<Report> {
    let mut report = Report::default();
    for &node_count in &args.nodes {
        let costs = measure_idle_cluster(args, node_count)?;
        let title = format!("An idle group of {node_count} nodes with {VIP_COUNT} virtual IPs");
        let with_role = |role| costs.iter().filter(move |cost| cost.role == role);
        for (role, name) in [
            (Role::Bystander, "owns nothing"),
            (Role::Successor, "owns nothing, but is a successor"),
            (Role::Owner, "owns an address"),
        ] {
            let costs: Vec<_> = with_role(role).collect();
            report.rows.extend(
                (!costs.is_empty()).then(|| summarize_costs(Row::new(&title, name), &costs)),
            );
        }
        let description = format!(
            "{node_count} nodes: a node that is neither owner nor successor sends at most \
             {MAX_KB_PER_SECOND} kB/s and uses at most {MAX_CPU_MS_PER_SECOND} ms/s"
        );
        let is_met = with_role(Role::Bystander).all(|cost| {
            cost.kb_per_second <= MAX_KB_PER_SECOND
                && cost.cpu_ms_per_second <= MAX_CPU_MS_PER_SECOND
        });
        report.performance_targets_met.push((description, is_met));
    }
    if args.simulated > 0 {
        add_simulated_group(args, &mut report)?;
    }
    Ok(report)
}

fn add_simulated_group(args: &GossipArgs, report: &mut Report) -> Result<()> {
    let node_count = usize::from(args.simulated);
    println!("{node_count} nodes: simulating their membership …");
    let duration = Duration::from_secs(args.seconds);
    let group = simulation::simulate_group(node_count, VIP_COUNT.into(), duration)?;
    let [median, worst] = [0.5, 1.0].map(|share| quantile(&group.kb_per_second, share));
    let title =
        format!("The membership of {node_count} simulated nodes with {VIP_COUNT} virtual IPs");
    let row = Row::new(&title, "owns nothing")
        .with_cell("sent, kB/s", format!("{median:.1} ({worst:.1})"))
        .with_json_value("kb_per_s", group.kb_per_second)
        .with_cell(
            "mean CPU time, ms/s",
            format!("{:.1}", group.cpu_ms_per_second),
        )
        .with_json_value("cpu_ms_per_s", group.cpu_ms_per_second)
        .with_number(
            "all know of a stopped agent after, ms",
            "detection_ms",
            group.detection_time.as_millis() as f64,
        );
    report.rows.push(row);
    let is_met = worst <= MAX_KB_PER_SECOND && group.cpu_ms_per_second <= MAX_CPU_MS_PER_SECOND;
    let description = format!("{node_count} simulated nodes: the same limits hold");
    report.performance_targets_met.push((description, is_met));
    Ok(())
}

fn measure_idle_cluster(args: &GossipArgs, node_count: u8) -> Result<Vec<NodeCost>> {
    let mut topology = Topology::with_node_count(node_count);
    topology.add_pods("nest-server", PodKind::Echo, 3000, 3);
    let services = (0..VIP_COUNT).map(|index| {
        let vip = Ipv4Addr::new(192, 168, 56, 11 + index);
        ServiceSpec::new(&format!("web-{index}"), vip, 80, 3000)
    });
    let options = ClusterOptions::new(crate::select_naru_binary(args.naru.as_deref())?)
        .with_services(services.collect::<Vec<_>>());
    println!("{node_count} nodes: building the LAN and starting an agent on each …");
    let cluster = Cluster::start(topology, &options)?;
    retry_until_ok(CONVERGENCE_TIMEOUT, || {
        check_membership(&cluster).and_then(|()| find_owners(&cluster))
    })?;
    sleep(SETTLE_TIME);

    println!("{node_count} nodes: measuring for {} s …", args.seconds);
    let read_all = || {
        cluster
            .agents()
            .map(read_counters)
            .collect::<Result<Vec<_>>>()
    };
    let owners = find_owners(&cluster)?;
    let successors = find_successors(&cluster)?;
    let before = read_all()?;
    sleep(Duration::from_secs(args.seconds));
    let after = read_all()?;
    check_membership(&cluster)?;
    ensure!(
        find_owners(&cluster)? == owners,
        "a VIP moved during the measurement"
    );

    let readings = cluster.agents().zip(before.iter().zip(&after));
    let costs = readings.map(|(agent, (before, after))| {
        let seconds = (after.read_at - before.read_at).as_secs_f64();
        let cpu_time = after.agent_cpu_time - before.agent_cpu_time;
        NodeCost {
            role: match agent.node_name() {
                name if owners.contains(name) => Role::Owner,
                name if successors.contains(name) => Role::Successor,
                _ => Role::Bystander,
            },
            kb_per_second: (after.bytes_sent - before.bytes_sent) as f64 / 1000.0 / seconds,
            cpu_ms_per_second: cpu_time.as_secs_f64() * 1000.0 / seconds,
        }
    });
    let costs = costs.collect();
    cluster.teardown()?;
    Ok(costs)
}

/// Checks that every agent lists every node as a live member.
fn check_membership(cluster: &Cluster) -> Result<()> {
    let node_count = cluster.agents().count();
    for agent in cluster.agents() {
        let status = agent.run_cli_json(&["status"])?;
        let members = status["gossip"]["members"].as_object();
        let known = members.map_or(0, serde_json::Map::len);
        ensure!(
            known == node_count,
            "{} knows {known} of {node_count} nodes",
            agent.node_name()
        );
    }
    Ok(())
}

/// Returns the nodes that own a VIP. Fails unless exactly one node answers ARP for each VIP.
fn find_owners(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let find_owner = |service: &ServiceSpec| match &cluster.probe_arp_responders(service.address)?[..]
    {
        [owner] => Ok(owner.clone()),
        nodes => bail!("{} has no single owner: {nodes:?}", service.address),
    };
    cluster.services().iter().map(find_owner).collect()
}

/// Returns the nodes that come second in the election for a VIP.
fn find_successors(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let agent = cluster
        .agents()
        .next()
        .context("the cluster has no agent")?;
    let find_successor = |service: &ServiceSpec| {
        let election = agent.run_cli_json(&["owner", &service.address.to_string()])?;
        let successor = election["order"][1]["node"].as_str().map(str::to_owned);
        successor.with_context(|| format!("{} has no successor", service.address))
    };
    cluster.services().iter().map(find_successor).collect()
}

/// Reads the bytes that a node's uplink has sent, and the CPU time of all threads of its agent.
fn read_counters(agent: &Agent) -> Result<Counters> {
    let node = agent.node_name();
    let pid = agent
        .pid()
        .with_context(|| format!("the agent on {node} has exited"))?;
    let path = format!("/proc/{pid}/net/dev");
    let devices = fs::read_to_string(&path).with_context(|| path.clone())?;
    // Eight receive counters precede the transmitted bytes.
    let bytes_sent = devices.lines().find_map(|line| {
        let counters = line.trim_start().strip_prefix(UPLINK)?.strip_prefix(':')?;
        counters.split_whitespace().nth(8)?.parse().ok()
    });
    let cpu_time = clock_getcpuclockid(Pid::from_raw(pid.try_into()?)).and_then(clock_gettime);
    Ok(Counters {
        read_at: Instant::now(),
        bytes_sent: bytes_sent.with_context(|| format!("{path} has no counters of {UPLINK}"))?,
        agent_cpu_time: cpu_time
            .with_context(|| format!("the CPU time of the agent on {node}"))?
            .into(),
    })
}

/// Adds the number of nodes, and the median and worst value of each cost, to `row`.
fn summarize_costs(row: Row, costs: &[&NodeCost]) -> Row {
    let add_column = |row: Row, heading: &str, json_key: &str, get: fn(&NodeCost) -> f64| {
        let values: Vec<f64> = costs.iter().copied().map(get).collect();
        let text = format!(
            "{:.1} ({:.1})",
            quantile(&values, 0.5),
            quantile(&values, 1.0)
        );
        row.with_cell(heading, text)
            .with_json_value(json_key, values)
    };
    let row = row.with_number("nodes", "nodes", costs.len() as f64);
    let row = add_column(row, "sent, kB/s", "kb_per_s", |cost| cost.kb_per_second);
    add_column(row, "CPU time, ms/s", "cpu_ms_per_s", |cost| {
        cost.cpu_ms_per_second
    })
}
