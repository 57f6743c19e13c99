//! Cards without native XDP, on which the TC programs do the whole job.

use std::{fs, path::Path};

use naru_lab::{Topology, UPLINK};
use serde_json::json;

use crate::{
    forwarding::{
        plain_servers::{
            ask_nginx, both_families, format_config, start_agent_with_config, start_nginx,
        },
        traffic_matrix::assert_all_traffic_works,
    },
    support::{
        probe,
        scene::{self, NODE, Scene, VIP, cli_json, json_rows},
    },
};

#[test]
fn gro_stays_on_and_its_packets_are_forwarded_whole() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    // A veth delivers each frame at once, and so aggregates nothing unless GRO may wait.
    let set_timeout = format!("echo 200000 > /sys/class/net/{UPLINK}/gro_flush_timeout");
    let with_own_sysfs =
        format!("unshare --mount sh -c 'mount -t sysfs none /sys && {set_timeout}'");
    lab.netns(NODE).run_shell(&with_own_sysfs).unwrap();
    let scene = Scene::start_agent(lab, manifests, &[]);
    let link = scene.node().run("ip", &["link", "show", UPLINK]).unwrap();
    assert!(!link.contains("xdp"), "{link}");

    probe::assert_echoes(scene.pods().iter().map(|_| scene.connect()), 5_000_000);
    let status = scene.status();
    for verdict in ["forward_local", "forward_nat", "reply_nat"] {
        let row = scene::find_row(&status["verdicts"], "verdict", verdict);
        let [bytes, packets] = ["bytes", "packets"].map(|field| row[field].as_u64().unwrap());
        assert!(bytes / packets > 1_514, "{row}");
    }
}

#[test]
fn the_vip_and_a_dedicated_address_are_snat_sources() {
    let topology =
        Topology::three_nodes_no_pods().with_ip_families(naru_lab::IpFamilies::DualStack);
    let lab = naru_lab::Lab::build(topology).unwrap();
    let _nginx = start_nginx(&lab, "nuc02", &["8080"]);
    let server = lab.topology().machine_address("nuc02").unwrap();
    let config = format_config("nat", &[server], 8080);
    let dedicated = both_families([192, 168, 56, 60].into());
    let flags = dedicated.map(|ip| format!("--snat-address={ip}"));
    let from_vip = config.replace("mode: nat", "snat_source: vip");
    for (config, args, sources) in [
        (&from_vip, &[][..], both_families(VIP)),
        (&config, &[&*flags[0], &flags[1]], dedicated),
    ] {
        let agent = start_agent_with_config(&lab, config, args);
        for (vip, source) in both_families(VIP).into_iter().zip(sources) {
            let answer = ask_nginx(lab.netns("client"), (vip, 80));
            assert_eq!(answer, format!("nuc02 {source} 8080"));
        }
        assert_eq!(cli_json(&agent, "status")["warnings"], json!([]));
    }
}

#[test]
fn the_xdp_program_of_other_software_stays_beside_naru() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    lab.attach_xdp_pass(NODE, UPLINK).unwrap();
    // The value `generic` means `tc`.
    let scene = Scene::start_agent(lab, manifests, &["--attach", "generic"]);
    assert_all_traffic_works(&scene);
    assert_eq!(json_rows(&scene.status()["attachments"]).len(), 1);
    let pins = list_link_pins(scene.agent.pin_dir());
    assert!(!pins.iter().any(|pin| pin.contains("xdp")), "{pins:?}");
}

/// Returns the names of an agent's pinned links.
pub fn list_link_pins(pin_dir: &Path) -> Vec<String> {
    let pins = fs::read_dir(pin_dir.join("links")).unwrap();
    pins.map(|pin| pin.unwrap().file_name().into_string().unwrap())
        .collect()
}
