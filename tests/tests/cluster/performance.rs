//! Measures how quickly an endpoint change reaches the datapath, and the cost of many Services.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{KubeCluster, NetNs};
use serde_json::{Value, json};

use crate::harness::{
    NODES, assert_no_request_failed, deploy_nest_server, get_field, kubectl, list_pods,
    metric_value, report_measurement, scale_deployment, scrape_metrics, start_cluster_with_metrics,
    start_default_cluster, start_load, wait_for_external_ip, wait_for_responding_pods,
    wait_for_rollout, wait_until,
};

/// The number of endpoint changes in the latency measurement.
const ENDPOINT_CHANGES: usize = 200;
/// The maximum time for one endpoint change to take effect.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for the median time from an EndpointSlice update to the first packet. An agent that
/// picked up changes only at its one-second retry would exceed it.
const MAX_MEDIAN_LATENCY: Duration = Duration::from_millis(150);

#[test]
fn ready_endpoints_get_traffic_promptly_and_scaling_fails_no_request() {
    let kube = start_default_cluster();
    let service = create_switchable_service(&kube);
    let times = measure_endpoint_switches(&kube, &service, ENDPOINT_CHANGES);
    report_quantiles("latency from a ready endpoint to its first reply", &times);
    assert_median_latency(&times);

    // Scale a Deployment from 3 pods to 30 and back, under load.
    let url = deploy_nest_server(&kube, 3);
    let requests = start_load(&kube, &url);
    scale_deployment(&kube, "nest-server", 30);
    wait_for_responding_pods(&kube, &url, 30);
    scale_deployment(&kube, "nest-server", 3);
    wait_until("three pods remain", || {
        list_pods(&kube, "nest-server").len() == 3
    });
    wait_for_responding_pods(&kube, &url, 3);
    assert_no_request_failed(&kube, "3 to 30 to 3 pods", requests);
}

#[test]
fn agent_uses_less_than_60_mib_with_a_thousand_services() {
    let kube = start_cluster_with_metrics();
    let service = create_switchable_service(&kube);
    let baseline_times = measure_endpoint_switches(&kube, &service, 50);
    let mut objects = Vec::new();
    for number in 0..1000 {
        let name = format!("many-{number}");
        let spec = json!({ "type": "ClusterIP", "ports": [{ "port": 80, "targetPort": 3000 }] });
        objects.push(json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": name, "namespace": "default" },
            "spec": spec,
        }));
        // No pods exist at these addresses, and the test sends them no traffic.
        let host = |index: usize| Ipv4Addr::from(0x0a80_0000 + (number * 10 + index) as u32);
        let addresses: Vec<_> = (0..10).map(host).collect();
        objects.push(endpoint_slice(&name, &addresses, "TCP", Some("nuc02")));
    }
    kube.control_plane().apply_objects(&objects).unwrap();
    wait_until("the agent lists all Services", || {
        let services = kube
            .agent("nuc01")
            .unwrap()
            .run_cli_json(&["services"])
            .unwrap();
        services.as_array().map_or(0, Vec::len) >= 1001
    });
    let before = count_reconciliations(&kube);
    let loaded_times = measure_endpoint_switches(&kube, &service, 50);
    let after = count_reconciliations(&kube);
    report_quantiles("endpoint change with no other Service", &baseline_times);
    report_quantiles(
        "endpoint change with 1,000 Services of 10 endpoints",
        &loaded_times,
    );
    assert_median_latency(&baseline_times);
    assert_median_latency(&loaded_times);
    let [total, fast] = [0, 1].map(|index| after[index] - before[index]);
    assert!(total >= 50.0, "each agent has seen each change: {total}");
    report_measurement(&format!(
        "agents with 1,000 Services: {fast} of {total} changes were in the maps within 20 ms"
    ));
    for node in NODES {
        let pid = kube.agent(node).unwrap().pid().unwrap();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let mut lines = status.lines();
        let line = lines
            .find_map(|line| line.strip_prefix("RssAnon:"))
            .unwrap();
        let kib: u64 = line.trim().trim_end_matches(" kB").parse().unwrap();
        report_measurement(&format!(
            "agent of {node}, 1,000 Services of 10 endpoints: {:.1} MiB",
            kib as f64 / 1024.0
        ));
        assert!(kib < 60 * 1024, "{node}: {line}");
    }
}

/// Asserts that the median of the sorted latencies is within [`MAX_MEDIAN_LATENCY`].
#[track_caller]
fn assert_median_latency(sorted: &[Duration]) {
    let median = sorted[sorted.len() / 2];
    assert!(median <= MAX_MEDIAN_LATENCY, "the median is {median:?}");
}

/// Returns the number of reconciliations summed over all agents, and the number of those that
/// finished within 20 ms of the change notification.
fn count_reconciliations(kube: &KubeCluster) -> [f64; 2] {
    let pages = NODES.map(|node| scrape_metrics(kube, node));
    let sum = |name: &str, label: &str| {
        pages
            .iter()
            .map(|page| metric_value(page, name, label))
            .sum()
    };
    [
        sum("naru_reconcile_seconds_count", ""),
        sum("naru_reconcile_seconds_bucket", r#"le="0.02""#),
    ]
}

/// A UDP LoadBalancer Service and two pods. The Service's only endpoint is switched between the
/// pods.
struct SwitchableService {
    frontend: SocketAddr,
    /// The name and IP address of each pod.
    pods: [(String, Ipv4Addr); 2],
}

fn create_switchable_service(kube: &KubeCluster) -> SwitchableService {
    let create = "create deployment two --image=two --replicas=2 --port=3000";
    kubectl(kube, create);
    wait_for_rollout(kube, "two");
    let name_and_ip = |pod: &str| {
        let object = format!("pod {pod}");
        let ip = get_field(kube, &object, ".status.podIP");
        (pod.to_owned(), ip.parse().unwrap())
    };
    let listed = list_pods(kube, "two");
    let pods = [name_and_ip(&listed[0].0), name_and_ip(&listed[1].0)];
    kube.apply_yaml(
        "apiVersion: v1
kind: Service
metadata: {name: flip}
spec:
  type: LoadBalancer
  ports: [{port: 80, targetPort: 3000, protocol: UDP}]
",
    )
    .unwrap();
    kube.control_plane()
        .apply_objects(&[endpoint_slice("flip", &[pods[0].1], "UDP", None)])
        .unwrap();
    let ip: IpAddr = wait_for_external_ip(kube, "flip").parse().unwrap();
    let service = SwitchableService {
        frontend: (ip, 80).into(),
        pods,
    };
    let client = kube.lab().netns("client");
    wait_until("the Service is reachable", || {
        wait_for_reply_from(
            client,
            service.frontend,
            &service.pods[0].0,
            Duration::from_secs(1),
        )
        .is_some()
    });
    service
}

/// Switches the Service's endpoint `count` times. Returns the sorted latencies from the API server
/// accepting a change to the first reply of the new pod.
fn measure_endpoint_switches(
    kube: &KubeCluster,
    service: &SwitchableService,
    count: usize,
) -> Vec<Duration> {
    let client = kube.lab().netns("client");
    let mut times = Vec::with_capacity(count);
    // The endpoint is pod 0 at the start, and again after an even number of switches.
    for index in (0..=1).cycle().skip(1).take(count) {
        // Vary the delay, so that the changes do not synchronize with a periodic timer.
        sleep(Duration::from_millis(20 + (times.len() as u64 * 37) % 50));
        let (pod, address) = &service.pods[index];
        let (accepted_at, answered) = std::thread::scope(|scope| {
            let answered =
                scope.spawn(|| wait_for_reply_from(client, service.frontend, pod, CHANGE_TIMEOUT));
            let slice = endpoint_slice("flip", &[*address], "UDP", None);
            let accepted_at = kube.control_plane().apply_objects(&[slice]).unwrap()[0];
            (accepted_at, answered.join().unwrap())
        });
        let answered = answered.unwrap_or_else(|| panic!("{pod} does not answer"));
        times.push(answered.saturating_duration_since(accepted_at));
    }
    times.sort();
    times
}

/// Sends UDP requests, each as a new flow, until `pod` replies. Returns the time of that reply, or
/// `None` on timeout.
fn wait_for_reply_from(
    client: &NetNs,
    frontend: SocketAddr,
    pod: &str,
    timeout: Duration,
) -> Option<Instant> {
    let began = Instant::now();
    let is_answered_by_pod = || {
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        let read_timeout = Some(Duration::from_millis(20));
        socket.set_read_timeout(read_timeout).unwrap();
        let mut buffer = [0; 256];
        let sent = socket.connect(frontend).and_then(|()| socket.send(b"who?"));
        let length = sent.and_then(|_| socket.recv(&mut buffer));
        length.is_ok_and(|length| buffer[..length].trim_ascii() == pod.as_bytes())
    };
    client
        .run_inside(|| {
            while began.elapsed() < timeout {
                if is_answered_by_pod() {
                    return Some(Instant::now());
                }
                sleep(Duration::from_micros(200));
            }
            None
        })
        .unwrap()
}

/// Builds the EndpointSlice of a Service. `node` is the `nodeName` of all endpoints, if given.
fn endpoint_slice(
    service: &str,
    addresses: &[Ipv4Addr],
    protocol: &str,
    node: Option<&str>,
) -> Value {
    let endpoint = |address: &Ipv4Addr| json!({ "addresses": [address], "conditions": { "ready": true }, "nodeName": node });
    let endpoints: Vec<Value> = addresses.iter().map(endpoint).collect();
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": service,
            "namespace": "default",
            "labels": { "kubernetes.io/service-name": service },
        },
        "addressType": "IPv4",
        "ports": [{ "port": 3000, "protocol": protocol }],
        "endpoints": endpoints,
    })
}

/// Reports the median, 99th percentile and maximum of `times`, which must be sorted.
fn report_quantiles(label: &str, times: &[Duration]) {
    let index_of = |quantile: f64| ((times.len() - 1) as f64 * quantile).round() as usize;
    let ms = |quantile: f64| times[index_of(quantile)].as_secs_f64() * 1e3;
    report_measurement(&format!(
        "{label}: p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms, of {}",
        ms(0.5),
        ms(0.99),
        ms(1.0),
        times.len()
    ));
}
