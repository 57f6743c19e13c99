//! Walkthroughs D (a requested IP address and even distribution), G (load generators) and H
//! (autoscaling).

use std::{
    collections::BTreeMap,
    thread::{scope, sleep},
    time::{Duration, Instant},
};

use naru_lab::{KubeCluster, KubeOptions, KubeProxyMode, LoadOptions, PodNetwork};

use crate::harness::{
    NODES, POOL, assert_no_request_failed, default_options, deploy_and_expose, get_field, kubectl,
    list_pods, metric_value, report_measurement, report_request_counts, run_on_workstation,
    scrape_metrics, start_cluster_with_metrics, start_cluster_without_naru, start_default_cluster,
    start_load, wait_for_external_ip, wait_for_responding_pods, wait_for_rollout, wait_until,
};

/// The Service requests a specific IP address. `ab` sends requests from outside the cluster, and
/// the requests per pod are counted from the pod logs, as in the tutorial.
#[test]
fn tutorial_d_service_gets_its_requested_ip_and_spreads_requests_evenly() {
    // The tutorial uses a kind cluster with Calico.
    let kube = start_cluster_without_naru(KubeOptions {
        pod_network: PodNetwork::CalicoImitation,
        kube_proxy: KubeProxyMode::Iptables,
        ..default_options()
    });
    run_on_workstation(&kube, "naru install");
    kube.apply_yaml(&POOL.replace("naru-system", "metallb-system"))
        .unwrap();
    kubectl(
        &kube,
        "create deployment web --image=nginx --replicas=3 --port=80",
    );
    kube.apply_yaml(
        "apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  loadBalancerIP: 192.168.56.12
  selector: {app: web}
  ports: [{port: 80, targetPort: 80}]
",
    )
    .unwrap();
    assert_eq!(wait_for_external_ip(&kube, "web"), "192.168.56.12");
    let url = "http://192.168.56.12/";
    wait_for_responding_pods(&kube, url, 3);
    let pool = "ipaddresspool nginx-ip-range -n metallb-system";
    wait_until("the pool's status shows its usage", || {
        get_field(&kube, pool, ".status.assignedIPv4") == "1"
            && get_field(&kube, pool, ".status.availableIPv4") == "2"
    });
    let before = count_requests_by_pod(&kube, "web");
    let client = kube.lab().netns("client");
    let output = client
        .run_shell(&format!("ab -q -n 1000 -c 10 {url}"))
        .unwrap();
    let failed = output
        .lines()
        .find(|line| line.starts_with("Failed requests:"));
    assert!(failed.is_some_and(|line| line.ends_with(" 0")), "{output}");
    report_request_counts("D", 1000, 0);
    assert_even_distribution(&before, &count_requests_by_pod(&kube, "web"), 1000);
}

/// Runs three load generators at once, then kills a generator inside the cluster. The metrics show
/// the agent's resource use and the flows per pod.
#[test]
fn tutorial_g_concurrent_load_is_spread_evenly_and_counted_in_metrics() {
    let kube = start_cluster_with_metrics();
    let create = "--image=nginx --replicas=3 --port=80";
    let ip = deploy_and_expose(&kube, "myapp", create, "--port=8080 --target-port=80");
    let url = format!("http://{ip}:8080/");
    wait_for_responding_pods(&kube, &url, 3);
    let client = kube.lab().netns("client");
    let before = count_requests_by_pod(&kube, "myapp");
    let command = format!("hey -disable-keepalive -n 1000 -c 100 {url}");
    scope(|scope| {
        let generator = || client.run_shell(&command).unwrap();
        let threads = [(); 3].map(|()| scope.spawn(generator));
        for output in threads.map(|thread| thread.join().unwrap()) {
            // `hey` splits the 1000 requests evenly among its connections, so the total is exact.
            assert!(output.contains("[200]\t1000 responses"), "{output}");
            assert!(!output.contains("Error distribution"), "{output}");
            report_request_counts("G", 1000, 0);
        }
    });
    let after = count_requests_by_pod(&kube, "myapp");
    assert_even_distribution(&before, &after, 3000);

    // The metrics of the announcing node must show the same distribution, and the agent's CPU and
    // memory use.
    let announcing = r#"metallb_speaker_announced{service="default/myapp""#;
    let pages = NODES.map(|node| scrape_metrics(&kube, node));
    let mut pages = pages.iter().filter(|page| page.contains(announcing));
    let page = pages.next().unwrap();
    assert_eq!(pages.next(), None, "one node announces");
    for pod in after.keys() {
        let flows = metric_value(page, "naru_backend_flows_total", &format!(r#"pod="{pod}""#));
        assert!(flows >= 900.0, "{pod}: {flows}");
    }
    assert!(metric_value(page, "process_cpu_seconds_total", "") > 0.0);
    assert!(metric_value(page, "process_resident_memory_bytes", "") > 1e6);

    // Run load generators inside the cluster. One of them is killed and restarts.
    kube.apply_yaml(&format!(
        "apiVersion: apps/v1
kind: Deployment
metadata: {{name: fortio}}
spec:
  replicas: 3
  selector: {{matchLabels: {{app: fortio}}}}
  template:
    metadata: {{labels: {{app: fortio}}}}
    spec:
      containers:
      - name: fortio
        image: fortio
        command: [sh, -c, 'hey -z 10m -q 20 -c 2 {url}; exit 1']
"
    ))
    .unwrap();
    wait_for_rollout(&kube, "fortio");
    let requests = start_load(&kube, &url);
    let (victim, _) = list_pods(&kube, "fortio").remove(0);
    // The container may exit before the exec command reports success.
    let _ = kube.exec_in_pod(&victim, "pkill -9 -x hey");
    wait_until("the killed generator restarts", || {
        let object = format!("pod {victim}");
        get_field(&kube, &object, ".status.containerStatuses[0].restartCount") == "1"
            && kube.exec_in_pod(&victim, "pgrep -x hey").is_ok()
    });
    assert_no_request_failed(&kube, "G", requests);
}

/// A HorizontalPodAutoscaler scales from 1 to 30 pods by CPU use, and back.
#[test]
fn tutorial_h_autoscaling_from_1_to_30_pods_and_back_fails_no_request() {
    let kube = start_default_cluster();
    kube.install_metrics_server().unwrap();
    kube.apply_yaml(AUTOSCALED_MANIFEST).unwrap();
    let ip = wait_for_external_ip(&kube, "php-apache");
    let url = format!("http://{ip}/");
    wait_for_responding_pods(&kube, &url, 1);
    wait_until("the autoscaler has CPU metrics", || {
        let current = get_field(&kube, "hpa php-apache", ".status.currentMetrics[0].type");
        current == "Resource"
    });

    let endpoints = kube.watch_pod_readiness();
    let start_requests = |connections: usize, pause: Duration| {
        let limit = Duration::from_secs(300);
        let options = LoadOptions {
            connections,
            request_delay: pause,
            max_duration: limit,
            ..LoadOptions::default()
        };
        kube.lab().client().start_load(&url, options)
    };
    // This load exceeds the pods' CPU target, but does not saturate the machine.
    let requests = start_requests(4, Duration::from_millis(10));
    let mut first_request_at: BTreeMap<String, Instant> = BTreeMap::new();
    wait_until("thirty pods have answered", || {
        for _ in 0..20 {
            let now = Instant::now();
            for pod in requests.snapshot().responses_by_pod.into_keys() {
                first_request_at.entry(pod).or_insert(now);
            }
            sleep(Duration::from_millis(10));
        }
        first_request_at.len() >= 30
    });
    // Each pod must get its first request within a second of becoming ready in the EndpointSlice.
    let endpoints = endpoints.stop().unwrap();
    let waited = first_request_at.iter();
    let waited =
        waited.map(|(pod, requested_at)| requested_at.saturating_duration_since(endpoints[pod]));
    let max_delay = waited.max().unwrap();
    report_measurement(&format!(
        "scale-up to 30 pods, slowest pod: first request {} ms after its EndpointSlice update",
        max_delay.as_millis()
    ));
    assert!(max_delay < Duration::from_secs(1), "{max_delay:?}");
    assert_no_request_failed(&kube, "H", requests);

    // Reduce the load to less than one pod's CPU target. The pods are removed one by one, and no
    // request may fail.
    let requests = start_requests(1, Duration::from_millis(500));
    wait_until("one pod remains", || {
        list_pods(&kube, "php-apache").len() == 1
    });
    wait_for_responding_pods(&kube, &url, 1);
    assert_no_request_failed(&kube, "H", requests);
}

/// The tutorial's autoscaled Deployment, with faster scaling. By default an autoscaler waits five
/// minutes before it scales down, and fifteen seconds between steps.
const AUTOSCALED_MANIFEST: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: php-apache}
spec:
  replicas: 1
  selector: {matchLabels: {app: php-apache}}
  template:
    metadata: {labels: {app: php-apache}}
    spec:
      containers:
      - name: php-apache
        image: registry.k8s.io/hpa-example
        ports: [{containerPort: 80}]
        resources: {requests: {cpu: 10m}}
---
apiVersion: v1
kind: Service
metadata: {name: php-apache}
spec:
  type: LoadBalancer
  selector: {app: php-apache}
  ports: [{port: 80}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: php-apache}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: php-apache}
  minReplicas: 1
  maxReplicas: 30
  metrics:
  - type: Resource
    resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}
  behavior:
    scaleUp:
      policies: [{type: Percent, value: 100, periodSeconds: 5}]
    scaleDown:
      stabilizationWindowSeconds: 0
      policies: [{type: Pods, value: 1, periodSeconds: 1}]
";

/// Returns the number of requests that each pod served, by counting its lines in
/// `kubectl logs --prefix`.
fn count_requests_by_pod(kube: &KubeCluster, app: &str) -> BTreeMap<String, u64> {
    let command = format!("logs -l app={app} --prefix --tail=-1");
    let mut counts = BTreeMap::new();
    for line in kubectl(kube, &command).lines() {
        // Each line starts with `[pod/NAME/CONTAINER]`.
        let pod = line.split('/').nth(1).unwrap_or_default();
        *counts.entry(pod.to_owned()).or_default() += 1;
    }
    counts
}

/// Asserts that each of three pods served a third of the `total` requests, within 10 %.
#[track_caller]
fn assert_even_distribution(
    before: &BTreeMap<String, u64>,
    after: &BTreeMap<String, u64>,
    total: u64,
) {
    assert_eq!(after.len(), 3, "{after:?}");
    let shares: Vec<u64> = after
        .iter()
        .map(|(pod, count)| count - before[pod])
        .collect();
    assert_eq!(shares.iter().sum::<u64>(), total, "{shares:?}");
    let third = total / 3;
    let tolerance = third * 9 / 10..=third * 11 / 10;
    assert!(
        shares.iter().all(|share| tolerance.contains(share)),
        "{shares:?}"
    );
}
