//! The `metallb` benchmark: Naru and MetalLB at their defaults, each in a cluster with real kubelets and
//! kube-proxy.
//!
//! The clusters run one after the other, because two control planes would take the cores from each other.

mod cluster;
mod idle;
mod lost_requests;
mod memory;
mod outage;

use anyhow::{Context, Result};

use self::{
    cluster::{Balancer, Cluster, Event},
    idle::IdleCost,
    lost_requests::LostRequests,
    memory::ContainerMemory,
    outage::Outage,
};
use crate::{
    args::MetallbArgs,
    failover::add_median_and_worst,
    kind::name_matches_all_filters,
    report::{Report, Row},
    rounds::print_progress,
};

/// The number of Services whose creation is timed.
const NEW_SERVICES: u8 = 9;
const KILLED_POD_TITLE: &str = "One of three pods is killed";

pub(crate) fn run_benchmark(args: &MetallbArgs) -> Result<Report> {
    let mut report = Report::default();
    for balancer in [Balancer::Naru, Balancer::Metallb] {
        if name_matches_all_filters(&args.common.only, balancer.name()) {
            let rows = measure_balancer(args, balancer).context(balancer.name())?;
            report.rows.extend(rows);
        }
    }
    print_progress("");
    Ok(report)
}

fn measure_balancer(args: &MetallbArgs, balancer: Balancer) -> Result<Vec<Row>> {
    let name = balancer.name();
    print_progress(&format!("{name}: starting a cluster"));
    let mut cluster = Cluster::start(args, balancer)?;
    let first_answers_ms = (0..NEW_SERVICES).map(|_| cluster.time_new_service_ms());
    let first_answers_ms = first_answers_ms.collect::<Result<_>>()?;
    let agent = cluster.find_announcing_agent()?;
    // After a restart, the kernel charges Naru's pinned maps to a cgroup that is gone.
    let memory = ContainerMemory::read_for_pid(agent)?;
    let idle = IdleCost::measure_beside_agent(agent)?;
    print_progress(&format!("{name}: {KILLED_POD_TITLE}"));
    let losses = (0..args.rounds).map(|round| cluster.measure_killed_pod(round.into()));
    let losses: Vec<_> = losses.collect::<Result<_>>().context(KILLED_POD_TITLE)?;
    let mut outages = Event::ALL.map(|event| (event, Vec::new()));
    for round in 1..=args.rounds {
        for (event, outages) in &mut outages {
            print_progress(&format!("{name}, round {round}: {}", event.title()));
            outages.push(cluster.measure_outage(*event).context(event.title())?);
        }
    }
    cluster.teardown()?;
    let outage_rows = outages
        .iter()
        .map(|(event, outages)| build_outage_row(*event, name, outages));
    let mut rows = Vec::from_iter(outage_rows);
    rows.push(build_killed_pod_row(name, &losses));
    let row = Row::new("A new Service", name);
    rows.push(add_median_and_worst(
        row,
        "to the first answer, ms",
        "first_answer_ms",
        first_answers_ms,
    ));
    rows.push(
        Row::new("Memory of a node's agent", name)
            .with_number("process, MiB", "process_mib", memory.process_mib)
            .with_number("kernel, MiB", "kernel_mib", memory.kernel_mib)
            .with_number(
                "total, MiB",
                "total_mib",
                memory.process_mib + memory.kernel_mib,
            ),
    );
    rows.push(
        Row::new("CPU time of an idle node", name)
            .with_number("agent, ms/s", "agent_ms_per_s", idle.agent_ms_per_second)
            .with_number(
                "kube-proxy, ms/s",
                "kube_proxy_ms_per_s",
                idle.kube_proxy_ms_per_second,
            ),
    );
    Ok(rows)
}

fn build_outage_row(event: Event, name: &str, outages: &[Outage]) -> Row {
    let list_ms = |read: fn(&Outage) -> u64| outages.iter().map(read).collect();
    let row = Row::new(event.title(), name).with_number("runs", "runs", outages.len() as f64);
    let gaps = list_ms(|outage| outage.longest_reply_gap_ms);
    let row = add_median_and_worst(row, "without an answer, ms", "gap_ms", gaps);
    let arp_gaps = list_ms(|outage| outage.time_without_arp_reply_ms);
    add_median_and_worst(row, "without an ARP reply, ms", "arp_gap_ms", arp_gaps)
}

fn build_killed_pod_row(name: &str, losses: &[LostRequests]) -> Row {
    let list = |read: fn(&LostRequests) -> u64| losses.iter().map(read).collect();
    let row = Row::new(KILLED_POD_TITLE, name).with_number("runs", "runs", losses.len() as f64);
    let row = add_median_and_worst(row, "requests", "requests", list(|lost| lost.sent));
    let failed_connects = list(|lost| lost.failed_connects);
    let row = add_median_and_worst(row, "failed connects", "failed_connects", failed_connects);
    add_median_and_worst(
        row,
        "unanswered",
        "unanswered",
        list(|lost| lost.unanswered),
    )
}
