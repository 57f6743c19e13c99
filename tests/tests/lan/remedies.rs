//! Each remedy that `naru status` prints works when it is followed literally.

use std::net::Ipv4Addr;

use naru_lab::{ServiceSpec, TUNNEL, Topology, UPLINK};
use serde_json::json;

use crate::{
    discovery::{add_default_route, add_second_card},
    probe,
    scene::{self, NODE, Scene, VIP, rows, wait, wait_for},
};

impl Scene {
    /// Waits for the warning that contains `subject`. Returns its words from after `verb` to the end of
    /// the clause.
    fn remedy(&self, subject: &str, verb: &str) -> Vec<String> {
        let mut found = None;
        wait_for(scene::START, &format!("a warning of {subject}"), || {
            let status = self.status();
            let mut warnings = rows(&status["warnings"])
                .iter()
                .filter_map(|row| row.as_str());
            found = warnings
                .find(|text| text.contains(subject))
                .map(str::to_owned);
            found.is_some()
        });
        let warning = found.unwrap();
        let (_, rest) = warning.rsplit_once(verb).expect(&warning);
        let clause = rest.split([',', ';', '(', '`']).next().unwrap();
        clause.split_whitespace().map(str::to_owned).collect()
    }

    fn restart_with(&mut self, args: &[String]) {
        let options = scene::options(&self.manifests).discovering().args(args);
        self.agent.restart_with(options).unwrap();
    }

    fn wait_without_warnings(&self) {
        wait("no warning is left", || {
            self.status()["warnings"] == json!([])
        });
    }
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn adding_the_interface_of_the_answers_keeps_the_discovered_ones() {
    let (lab, manifests) = scene::set_up(scene::class_room(1));
    add_default_route(lab.node(NODE));
    add_second_card(&lab, "client");
    let node = lab.node(NODE);
    // The node knows only the client, and its pod's answers to it leave by the second card.
    node.sh("ping -c1 -W2 192.168.56.1").unwrap();
    node.ip("route add default via 172.16.0.2 table 9\nrule add from 10.244.1.2 to 192.168.56.0/24 lookup 9")
        .unwrap();
    let loose = [("ipv4/conf/all/rp_filter", "2")];
    lab.node("client").sysctl(&loose).unwrap();
    let mut scene = Scene::discovering(lab, manifests, &[]);

    let args = scene.remedy("answers leave by interface eth1", "; add ");
    scene.restart_with(&args);
    assert_eq!(scene.attached(), [UPLINK, "eth1"]);
    scene.assert_all_pods_serve();
    scene.wait_without_warnings();
}

#[test]
fn the_remedies_for_wrong_arguments_and_settings_lead_to_a_working_node() {
    let (lab, manifests) = scene::set_up(Topology::nuc().with_vxlan());
    let mut args = words("--interface eth0");
    let wrong = words("--node-name wrong --snat-address 172.31.0.9");
    let all = [&args[..], &wrong].concat();
    let all: Vec<&str> = all.iter().map(String::as_str).collect();
    let mut scene = Scene::discovering(lab, manifests, &all);

    args.extend(scene.remedy("which Naru is not attached to", "; add "));
    args.extend(scene.remedy("according to the route", "start the agent with "));
    let subnet = scene.remedy("--snat-address 172.31.0.9", "such a network (");
    assert_eq!(subnet, ["192.168.56.0/24)"]);
    args.extend(words("--snat-address 192.168.56.60"));
    // From now on the client answers ARP for the address, like a router with proxy ARP.
    let client = scene.lab.node("client").clone();
    scene.agent.detach().unwrap();
    client.ip(&format!("address add {VIP}/32 dev lo")).unwrap();
    let off = [("ipv4/conf/flannel.1/forwarding", "0")];
    scene.node().sysctl(&off).unwrap();
    scene.restart_with(&args);
    assert_eq!(scene.attached(), [UPLINK, TUNNEL]);

    let command = scene.remedy(
        "does not forward packets that arrive on flannel.1",
        "; set ",
    );
    scene.node().sh(&command.join(" ")).unwrap();
    args.extend(scene.remedy("is not announced: the host", "start the agent with "));
    scene.restart_with(&args);
    wait("the address is announced", || {
        scene.announced().contains(&VIP.to_string())
    });
    client
        .ip(&format!("address delete {VIP}/32 dev lo"))
        .unwrap();
    scene.assert_all_pods_serve();

    let pod = scene.first(true);
    scene.says(&format!("drain {}", pod.address));
    let others = scene.pods().iter().filter(|other| other.name != pod.name);
    scene.set_endpoints(others);
    let command = scene.remedy("is drained", "`naru ");
    scene.says(&command.join(" "));
    scene.wait_without_warnings();
}

#[test]
fn the_remedies_for_a_node_that_announces_nothing_make_it_announce() {
    let (lab, manifests) = scene::set_up(scene::class_room(1));
    for service in scene::services() {
        manifests.withdraw(&service.name).unwrap();
    }
    // There is no default route, the address is in no subnet, and the node is excluded.
    let service = ServiceSpec::new("nest-server", Ipv4Addr::new(172, 30, 0, 1), 80, 3000);
    scene::expose(&lab, &manifests, &service);
    let excluded = "{apiVersion: v1, kind: Node, metadata: {name: nuc01, labels: \
                    {node.kubernetes.io/exclude-from-external-load-balancers: ''}}}";
    manifests.write("node.yaml", excluded).unwrap();
    let route = format!("route add {} dev {UPLINK}", service.address);
    lab.node("client").ip(&route).unwrap();
    let mut scene = Scene::discovering(lab, manifests, &[]);

    let mut args = scene.remedy("waiting for an interface", ", add ");
    args.extend(scene.remedy("no node announces", "start all agents with "));
    // A bridge has no native XDP. It appears after the start, so the agent keeps running.
    args.extend(words("--interface late0"));
    scene.restart_with(&[&args[..], &words("--attach native")].concat());
    scene.node().ip("link add late0 up type bridge").unwrap();
    args.extend(scene.remedy("cannot run XDP programs natively", "; use "));
    scene.restart_with(&args);

    assert_eq!(scene.attached(), [UPLINK, "late0"]);
    wait("the address is announced", || !scene.announced().is_empty());
    let client = scene.lab.node("client");
    probe::connect(client, 0, probe::at(service.address, 80)).unwrap();
    scene.wait_without_warnings();
}
