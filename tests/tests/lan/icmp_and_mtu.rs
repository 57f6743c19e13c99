//! What the network says about packets, and packets that it cuts.

use std::time::Duration;

use naru_lab::{Endpoint, Topology, UPLINK};

use crate::{
    probe,
    scene::{CLIENT_ADDRESS, NODE, Scene, VIP, assert_everyone},
};

/// Beyond any window, buffer or burst on the way.
const BODY: usize = 2_000_000;
/// The router of the test.
const ROUTER: &str = "nuc03";
/// Natively, and otherwise.
const WAYS: [&[&str]; 2] = [&[], &["--attach", "generic"]];

/// Links of MTU 1,280 behind the pods' nodes, which only these know of.
fn narrow_at_pods(scene: &Scene) {
    for (index, pod) in scene.pods().iter().enumerate() {
        let lines = format!("link set veth{index} mtu 1280\nlink set cni0 mtu 1280\n");
        scene.lab.node(&pod.node).ip(&lines).unwrap();
    }
}

/// A link of MTU 1,280 before the client: replies go by a router that alone knows of it.
fn narrow_at_client(scene: &Scene) {
    let via = scene.lab.topology().address_of(ROUTER).unwrap();
    let route = format!("route add {CLIENT_ADDRESS}/32 dev {UPLINK}");
    scene.node().ip(&format!("{route} via {via}")).unwrap();
    let narrow = format!("{route} mtu 1280");
    scene.lab.node(ROUTER).ip(&narrow).unwrap();
}

/// A large body to every pod and back.
fn echoes(scene: &Scene) {
    let streams = scene.pods().iter().map(|_| scene.connect());
    assert_everyone(&probe::assert_echoes(streams, BODY), scene.pods());
}

/// The hooks do not matter here: generic XDP leaves the work to TC.
fn seen(scene: &Scene, verdict: &str) -> u64 {
    let hooks = ["xdp", "tc-ingress", "tc-egress"].iter();
    hooks.map(|hook| scene.verdict(hook, verdict)).sum()
}

#[test]
fn uploads_find_the_mtu_of_links_behind_the_pods() {
    for args in WAYS {
        // Each learns it anew from every pod's node: one pod a scene.
        for node in [NODE, "nuc02"] {
            let mut topology = Topology::nuc();
            topology.pods.retain(|pod| pod.node == node);
            topology.pods.truncate(1);
            let scene = Scene::with(topology, args);
            narrow_at_pods(&scene);
            echoes(&scene);
            assert!(seen(&scene, "error_reply") > 0, "{node} {args:?}");
        }
    }
}

#[test]
fn datagrams_of_8_kb_come_in_fragments_and_downloads_find_the_mtu_of_a_link_before_the_client() {
    for args in WAYS {
        let scene = Scene::with(Topology::nuc(), args);
        let client = scene.lab.node("client");
        let patience = Duration::from_secs(3);
        let ask = |port| probe::echo_datagram(client, port, probe::at(VIP, 80), 8_000, patience);
        let served: Vec<_> = (20_000..20_010).map(|port| ask(port).unwrap()).collect();
        assert_everyone(&served, scene.pods());

        narrow_at_client(&scene);
        echoes(&scene);
        assert!(seen(&scene, "error_local") > 0, "to a pod here {args:?}");
        assert!(seen(&scene, "error_nat") > 0, "to a pod elsewhere {args:?}");
    }
}

#[test]
fn the_address_answers_pings_while_it_is_served() {
    let scene = Scene::new();
    let ping = || {
        let client = scene.lab.node("client");
        client.sh("ping -c1 -W1 192.168.56.11").is_ok()
    };
    assert!(ping());
    scene.set_endpoints::<Endpoint>([]);
    assert!(!ping(), "nobody serves it");
}
