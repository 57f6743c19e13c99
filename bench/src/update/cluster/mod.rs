//! The `cluster` benchmark: the agent and kube-proxy take turns on one node, with a real API server.

mod objects;
mod turn;

use anyhow::{Result, ensure};

use self::turn::{Candidate, Cluster, Sample};
use crate::{
    args::ClusterArgs,
    report::{Report, Row},
    rounds::{median, median_ratio_to_baseline, print_progress},
};

/// Target for the cost of a change in the largest cluster, as a multiple of that in the smallest.
const MAX_GROWTH_OF_CHANGE: f64 = 2.0;

/// A quantity that gets a table.
struct Quantity {
    title: &'static str,
    read: fn(&Sample) -> f64,
}

const CPU_TIME_OF_CHANGE: Quantity = Quantity {
    title: "CPU time of a change, ms",
    read: |sample| sample.change_cpu_ms,
};

const NEW_SERVICE: Quantity = Quantity {
    title: "From a new Service to its first answer, ms",
    read: |sample| sample.new_service_ms,
};

const QUANTITIES: [Quantity; 7] = [
    Quantity {
        title: "From the start to the first answer, s",
        read: |sample| sample.start_s,
    },
    Quantity {
        title: "CPU time of the start, s",
        read: |sample| sample.start_cpu_s,
    },
    Quantity {
        title: "From a write to the API server to the first answer of the new endpoint, ms",
        read: |sample| sample.change_ms,
    },
    CPU_TIME_OF_CHANGE,
    NEW_SERVICE,
    Quantity {
        title: "CPU time without changes, ms per second",
        read: |sample| sample.idle_cpu_ms_per_s,
    },
    Quantity {
        title: "Anonymous memory of the process, MiB",
        read: |sample| sample.memory_mib,
    },
];

/// Measures both candidates at each size.
pub(crate) fn run_benchmark(args: &ClusterArgs) -> Result<Report> {
    ensure!(
        args.services.is_sorted(),
        "--services: the cluster only grows, so give the numbers in ascending order"
    );
    let mut cluster = Cluster::start(args)?;
    let (mut report, mut samples_by_size) = (Report::default(), Vec::new());
    for &services in &args.services {
        print_progress(&format!("creating {services} Services"));
        cluster.grow_to(services)?;
        let (mut naru, mut kube_proxy) = (Vec::new(), Vec::new());
        for round in 1..=args.rounds {
            print_progress(&format!("{services} Services, round {round}"));
            naru.push(cluster.measure_turn(Candidate::Naru)?);
            kube_proxy.push(cluster.measure_turn(Candidate::KubeProxy)?);
        }
        for quantity in &QUANTITIES {
            add_row(&mut report, quantity, services, [&naru, &kube_proxy]);
        }
        samples_by_size.push(naru);
    }
    print_progress("");
    for quantity in [CPU_TIME_OF_CHANGE, NEW_SERVICE] {
        if let [smallest, .., largest] = &samples_by_size[..]
            && let Some(growth) =
                median_ratio_to_baseline(&quantity.read_all(largest), &quantity.read_all(smallest))
        {
            let subject = format!("{}, largest cluster × smallest", quantity.title);
            report.check_at_most(&subject, growth, MAX_GROWTH_OF_CHANGE);
        }
    }
    cluster.teardown()?;
    Ok(report)
}

fn add_row(report: &mut Report, quantity: &Quantity, services: usize, samples: [&[Sample]; 2]) {
    let [naru, kube_proxy] = samples.map(|samples| quantity.read_all(samples));
    let ratio = median_ratio_to_baseline(&naru, &kube_proxy);
    let row = Row::new(quantity.title, format!("{services} Services"))
        .with_number("naru", "naru", median(&naru))
        .with_number("kube-proxy", "kube_proxy", median(&kube_proxy))
        .with_ratio("× kube-proxy", "ratio", ratio);
    report.rows.push(row);
    if let Some(ratio) = ratio {
        let subject = format!("{}, {services} Services, × kube-proxy", quantity.title);
        report.check_at_most(&subject, ratio, 1.0);
    }
}

// === impl Quantity ===

impl Quantity {
    fn read_all(&self, samples: &[Sample]) -> Vec<f64> {
        samples.iter().map(self.read).collect()
    }
}
