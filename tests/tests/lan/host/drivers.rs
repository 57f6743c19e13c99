//! Restarts do not involve the network driver, and nodes take turns when they must involve it. A card whose
//! firmware handles ARP is made promiscuous.

use std::{
    fs, thread,
    time::{Duration, SystemTime},
};

use lb_datapath::{PromiscuousCards, needs_promiscuous_mode};
use lb_linux::net::Link;
use naru_lab::{Lab, NetNs, Topology, UPLINK};
use naru_tests::xdp::{DriverAttachment, read_dispatched_program_id};

use crate::support::scene::{
    NATIVE_XDP_ARGS, NODE, START_TIMEOUT, Scene, agent_options, assert_round_robin, build_lab,
    retry_until_ok, wait_until,
};

#[test]
fn restarts_replace_the_xdp_program_without_attaching_to_the_driver() {
    let mut scene = Scene::with_native_xdp();
    let pin_dir = scene.agent.pin_dir().to_owned();
    let first = DriverAttachment::read_from_pins(&pin_dir);

    // The pin alone must keep the program in the dispatcher's array.
    scene.udp_responders(19_000..19_005);
    scene.agent.kill().unwrap();
    assert_round_robin(&scene.udp_responders(20_000..20_010), scene.pods());

    let first_program = read_dispatched_program_id(&pin_dir);
    let without_sys_admin = ["setpriv", "--bounding-set=-sys_admin"].map(String::from);
    let options = agent_options(&scene.manifests).args(NATIVE_XDP_ARGS);
    let options = options.with_launcher(without_sys_admin.into());
    scene.agent.restart_with(options).unwrap();
    assert_round_robin(&scene.udp_responders(21_000..21_010), scene.pods());
    assert_ne!(read_dispatched_program_id(&pin_dir), first_program);
    assert_eq!(DriverAttachment::read_from_pins(&pin_dir), first);

    fs::remove_dir_all(pin_dir.join("v0")).unwrap();
    wait_until("the agent replaces the unpinned dispatcher", || {
        DriverAttachment::read_from_pins(&pin_dir) != first
    });
    assert_round_robin(&scene.udp_responders(22_000..22_010), scene.pods());
}

#[test]
fn only_a_card_whose_firmware_handles_arp_is_promiscuous_and_only_while_it_announces() {
    let lab = Lab::build(Topology::with_node_count(1)).unwrap();
    let node = lab.netns(NODE);
    let read_link = || {
        let shown = node.run("ip", &["-details", "-json", "link", "show", UPLINK]);
        serde_json::from_str::<serde_json::Value>(&shown.unwrap()).unwrap()[0].take()
    };
    let (mut cards, mut link) = (PromiscuousCards::default(), Link::default());
    link.index = read_link()["ifindex"].as_u64().unwrap() as u32;
    for (driver, is_announcing, requests) in [
        ("bcmgenet", true, 0),
        ("brcmfmac", true, 1),
        ("brcmfmac", true, 1),
        ("brcmfmac", false, 0),
    ] {
        link.card.driver = driver.to_owned();
        let is_wanted = is_announcing && needs_promiscuous_mode(&link.card);
        let wanted = is_wanted.then(|| (link.index, UPLINK.to_owned()));
        let sync = || cards.sync(&wanted.into_iter().collect());
        node.run_inside(sync).unwrap().unwrap();
        assert_eq!(read_link()["promiscuity"], requests, "{driver}");
    }
}

/// Waits until `interface` has an XDP program, and returns the time at which that was seen.
fn wait_for_xdp_program(node: &NetNs, interface: &str) -> SystemTime {
    retry_until_ok(START_TIMEOUT, || {
        let shown = node.run("ip", &["link", "show", interface]).unwrap();
        shown.contains(" xdp ").then(SystemTime::now).ok_or(shown)
    })
    .unwrap()
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn nodes_take_turns_at_the_first_attachment_to_an_uplink_and_to_a_later_interface() {
    let (lab, manifests) = build_lab(Topology::three_nodes_five_pods());
    manifests.write_nodes(lab.topology()).unwrap();
    let names = ["nuc01", "nuc02", "nuc03"];
    let assert_attached_in_turns = |interface: &str| {
        let mut times = thread::scope(|scope| {
            let nodes = names.map(|name| lab.netns(name));
            let watchers = nodes.map(|node| scope.spawn(|| wait_for_xdp_program(node, interface)));
            watchers.map(|watcher| watcher.join().unwrap())
        });
        times.sort();
        for pair in times.windows(2) {
            let gap = pair[1].duration_since(pair[0]).unwrap();
            assert!(gap > Duration::from_secs(5), "{interface}: {times:?}");
        }
    };
    let options = agent_options(&manifests)
        .args(["--no-announce", "--stagger-attach", "always"])
        .args(["--attach", "native"])
        .args(["--interface", UPLINK, "--interface", "late*"]);
    let agents = thread::scope(|scope| {
        let starts = names.map(|name| scope.spawn(|| lab.start_agent(name, options.clone())));
        assert_attached_in_turns(UPLINK);
        starts.map(|start| start.join().unwrap().unwrap())
    });

    // The interface gets its name last, so that the agent first sees it with a carrier.
    let add_interface = "link add new0 up type veth peer name peer0\n\
                         link set peer0 up\n\
                         link set new0 name late0\n";
    for name in names {
        lab.netns(name).run_ip_batch(add_interface).unwrap();
    }
    thread::scope(|scope| {
        scope.spawn(|| assert_attached_in_turns("late0"));
        wait_until("a node reports that it waits", || {
            agents.iter().any(|agent| {
                let status = agent.cli_command(&["status"]).output().unwrap();
                String::from_utf8_lossy(&status.stdout).contains("late0: attaching native XDP")
            })
        });
    });
}
