//! Backend selection: round robin and Maglev.

use std::collections::BTreeMap;

use naru_lab::{Algorithm, PodKind, Protocol, RequestStats, ServiceSpec, Topology};

use crate::support::scene::{
    self, CLIENT_ADDRESS, Scene, URL, VIP, assert_round_robin, assert_same_pods, json_rows,
    services, string_field,
};

#[test]
fn maglev_spreads_flows_evenly_and_always_maps_a_client_port_to_the_same_pod() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    for service in services() {
        manifests
            .write_service(&service.with_algorithm(Algorithm::Maglev))
            .unwrap();
    }
    let scene = Scene::start_agent(lab, manifests, &[]);
    let tally = RequestStats::from_results(&scene.client().get_many(URL, 1000).unwrap());
    let counts = (tally.succeeded, tally.failed);
    // If a connection is reset, the verdict counters show whether Naru sent the reset.
    let status_text = || scene.cli_text("status --verbose");
    assert_eq!(counts, (1000, 0), "{:?}\n{}", tally.failures, status_text());
    assert_same_pods(tally.responses_by_pod.keys(), scene.pods());

    let udp = || scene.udp_responders(20_000..21_000);
    let first = udp();
    let mut counts = BTreeMap::new();
    first
        .iter()
        .for_each(|pod| *counts.entry(pod).or_insert(0) += 1);
    // Each pod should get a fifth. The bounds are four standard deviations from that.
    let is_about_a_fifth = |count: &i32| (150..=250).contains(count);
    assert!(
        counts.len() == 5 && counts.values().all(is_about_a_fifth),
        "{counts:?}"
    );
    assert_eq!(udp(), first, "the same ports again");

    // A reset removes the flow entry immediately, so only the hash selects the backend next time.
    let tcp = || scene.tcp_responders(20_000..20_100);
    let connections = tcp();
    assert_same_pods(&connections, scene.pods());
    assert_eq!(tcp(), connections, "the same ports again");

    // Detaching discards all datapath state, yet the mapping must stay the same.
    scene.agent.detach().unwrap();
    scene.agent.restart().unwrap();
    assert_eq!(tcp(), connections, "the same ports through a new datapath");
    assert_eq!(udp(), first, "the same ports through a new datapath");
}

#[test]
fn dns_queries_to_the_vip_are_balanced_round_robin_over_udp_and_tcp() {
    let mut topology = Topology::three_nodes_no_pods().with_cni_masquerade();
    topology.add_pods("dns", PodKind::Dns, 5353, 3);
    let (lab, manifests) = scene::build_lab(topology);
    for service in services() {
        manifests.remove_service(&service.name).unwrap();
    }
    for (name, protocol) in [("dns", Protocol::Udp), ("dns-tcp", Protocol::Tcp)] {
        let service = ServiceSpec::new(name, VIP, 53, 5353).with_protocol(protocol);
        manifests.write_service(&service).unwrap();
        manifests
            .write_endpoints(&service, &lab.topology().pods)
            .unwrap();
    }
    let scene = Scene::start_agent(lab, manifests, &[]);
    let client = scene.lab.netns("client");

    // dig accepts a response only from the address and port that it queried.
    let dig = |args: &str| {
        let line = format!("dig @{VIP} who.test +short +tries=1 +timeout=3 {args}");
        let output = client.run_shell(&line).unwrap();
        output.trim().trim_matches('"').to_owned()
    };
    for transport in ["TXT +notcp", "TXT +tcp"] {
        let names: Vec<_> = (0..6).map(|_| dig(transport)).collect();
        assert_round_robin(&names, scene.pods());
    }
    let mut addresses: Vec<_> = (0..3).map(|_| dig("A +notcp")).collect();
    addresses.sort();
    let expected = scene.pods().iter().map(|pod| pod.address.to_string());
    let mut expected: Vec<_> = expected.collect();
    expected.sort();
    assert_eq!(addresses, expected);

    let flows = scene.cli_json("flows");
    let udp = json_rows(&flows["flows"]).iter();
    let udp = udp.filter(|flow| flow["protocol"] == "udp");
    assert!(udp.clone().count() >= 9, "{flows:#}");
    for flow in udp {
        let client = string_field(flow, "client");
        assert!(client.starts_with(&format!("{CLIENT_ADDRESS}:")), "{flow}");
        assert_eq!(string_field(flow, "frontend"), format!("{VIP}:53"));
        assert_eq!(flow["state"], "replied");
    }
}
