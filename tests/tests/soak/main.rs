//! The `soak` test tier: Services and pods come and go under traffic, and nothing in the agent may keep growing.
//!
//! `NARU_SOAK_MINUTES` sets the duration. The first third is the warm-up, in which caches and histories fill.
#![allow(clippy::unwrap_used, unreachable_pub)]

#[allow(dead_code, reason = "this tier only counts keys")]
#[path = "../common/clear_maps.rs"]
mod clear_maps;

use std::{
    collections::BTreeSet,
    env, fs,
    net::Ipv4Addr,
    thread::sleep,
    time::{Duration, Instant},
};

use aya::maps::{MapInfo, MapType};
use naru_lab::{
    Agent, AgentOptions, Lab, Manifests, PodKind, ServiceSpec, Topology, retry_until_ok,
};
use naru_tests::naru_binary;

const NODE: &str = "nuc01";
const POD_PORT: u16 = 3000;
const METRICS_ADDRESS: &str = "127.0.0.1:7950";
const DEFAULT_MINUTES: u64 = 15;
const SAMPLE_COUNT: u32 = 15;
/// The least time for one Service to come and go. A steady rate keeps the number of open flows steady.
const CYCLE: Duration = Duration::from_secs(1);

/// The measured quantities, each with the rise that chance can explain.
const QUANTITIES: [(&str, u64); 6] = [
    ("heap in KiB", 128),
    ("descriptors", 0),
    ("entries of hash maps", 8),
    ("capacity of all maps", 0),
    ("flows", 128),
    ("metric series", 0),
];

type Sample = [u64; QUANTITIES.len()];

#[test]
fn nothing_keeps_growing_while_services_and_pods_come_and_go() {
    let minutes =
        env::var("NARU_SOAK_MINUTES").map_or(DEFAULT_MINUTES, |text| text.parse().unwrap());
    let mut topology = Topology::with_node_count(1);
    topology.add_pods("web", PodKind::Echo, POD_PORT, 3);
    let lab = Lab::build(topology).unwrap();
    let manifests = Manifests::create(lab.dir().join("manifests")).unwrap();
    manifests.write_nodes(lab.topology()).unwrap();
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let options = AgentOptions::new(naru_binary()).with_manifests(&manifests);
    let options = options.args(["--metrics", METRICS_ADDRESS, "--cgroup"]);
    let agent = lab.start_agent(NODE, options.arg(cgroup.path())).unwrap();

    let (began, mut samples, mut cycle) = (Instant::now(), Vec::new(), 0);
    for number in 1..=SAMPLE_COUNT {
        while began.elapsed() < Duration::from_mins(minutes) * number / SAMPLE_COUNT {
            let next_cycle_at = Instant::now() + CYCLE;
            run_cycle(&lab, &manifests, &agent, cycle);
            sleep(next_cycle_at.saturating_duration_since(Instant::now()));
            cycle += 1;
        }
        samples.push(take_sample(&lab, &agent));
        println!("after {cycle} Services: {:?}", samples.last().unwrap());
    }
    assert_eq!(list_growing(&samples), [""; 0], "{samples:?}");
}

#[test]
fn a_steady_rise_counts_as_growth_but_a_warm_up_or_a_peak_does_not() {
    let with_descriptors = |counts: [u64; 6]| counts.map(|count| [0, count, 0, 0, 0, 0]);
    let rising = with_descriptors([1, 2, 3, 4, 5, 6]);
    assert_eq!(list_growing(&rising), ["descriptors"]);
    for counts in [[1, 2, 3, 3, 3, 3], [1, 1, 1, 1, 9, 1]] {
        assert_eq!(list_growing(&with_descriptors(counts)), [""; 0]);
    }
}

/// Adds a pod's veth and a Service with a new name, changes its endpoints, asks it, and removes both.
fn run_cycle(lab: &Lab, manifests: &Manifests, agent: &Agent, cycle: u32) {
    let (node, pods) = (lab.netns(NODE), &lab.topology().pods);
    let (veth, pod) = (format!("soak{cycle}"), lab.netns(&pods[0].name));
    let add_veth = format!(
        "link add {veth} up type veth peer name {veth} netns {}\n",
        pod.name()
    );
    node.run_ip_batch(&add_veth).unwrap();
    let address = Ipv4Addr::new(192, 168, 56, 200 + (cycle % 4) as u8);
    let port = 1024 + (cycle % 60_000) as u16;
    let service = ServiceSpec::new(&format!("service-{cycle}"), address, port, POD_PORT);
    manifests.write_service(&service).unwrap();
    let client = lab.client().with_timeout(Duration::from_millis(200));
    for pod in pods
        .iter()
        .cycle()
        .skip(cycle as usize % pods.len())
        .take(2)
    {
        manifests.write_endpoints(&service, [pod]).unwrap();
        let is_served = || match client.get(&service.url("/")) {
            Ok(response) if response.pod == pod.name => Ok(()),
            other => Err(format!("{other:?}")),
        };
        retry_until_ok(Duration::from_secs(30), is_served).unwrap();
    }
    scrape_metrics(lab);
    agent.run_cli(&["backends", &service.name]).unwrap();
    manifests.remove_service(&service.name).unwrap();
    node.run_ip_batch(&format!("link del {veth}\n")).unwrap();
}

fn scrape_metrics(lab: &Lab) -> String {
    let url = format!("http://{METRICS_ADDRESS}/metrics");
    lab.netns(NODE).run("curl", &["-fsS", &url]).unwrap()
}

/// Returns the [`QUANTITIES`] once the agent has removed the last Service.
fn take_sample(lab: &Lab, agent: &Agent) -> Sample {
    sleep(Duration::from_secs(2));
    let read_field = |text: &str, name: &str| -> Option<u64> {
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        value.split_whitespace().next()?.parse().ok()
    };
    let process = format!("/proc/{}", agent.pid().unwrap());
    let status = fs::read_to_string(format!("{process}/status")).unwrap();
    let descriptors = fs::read_dir(format!("{process}/fdinfo")).unwrap();
    // A descriptor may be closed between the listing and the read.
    let descriptors = descriptors.filter_map(|file| fs::read_to_string(file.unwrap().path()).ok());
    let descriptors = Vec::from_iter(descriptors);
    let map_ids = descriptors
        .iter()
        .filter_map(|text| read_field(text, "map_id:"));
    let maps = BTreeSet::from_iter(map_ids).into_iter();
    let maps = Vec::from_iter(maps.map(|id| MapInfo::from_id(id as u32).unwrap()));
    // An LRU map keeps ended entries until it is full, so only its capacity tells.
    let hash_maps = maps
        .iter()
        .filter(|map| matches!(map.map_type().unwrap(), MapType::Hash | MapType::LpmTrie));
    let metrics = scrape_metrics(lab);
    [
        read_field(&status, "RssAnon:").unwrap(),
        descriptors.len() as u64,
        hash_maps.map(clear_maps::count_keys).sum(),
        maps.iter().map(|map| u64::from(map.max_entries())).sum(),
        read_field(&metrics, "naru_flow_table_entries ").unwrap(),
        metrics
            .lines()
            .filter(|line| !line.starts_with('#'))
            .count() as u64,
    ]
}

/// Returns the quantities whose lowest value in the last third is clearly above that in the second third.
fn list_growing(samples: &[Sample]) -> Vec<&'static str> {
    let (middle, last) = samples[samples.len() / 3..].split_at(samples.len() / 3);
    let growing = QUANTITIES
        .iter()
        .enumerate()
        .filter(|&(index, (_, tolerance))| {
            let find_lowest =
                |part: &[Sample]| part.iter().map(|sample| sample[index]).min().unwrap();
            find_lowest(last) > find_lowest(middle) + tolerance
        });
    growing.map(|(_, (name, _))| *name).collect()
}
