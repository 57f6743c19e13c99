//! The datapath keeps forwarding while the agent is stopped, killed, restarted or upgraded.

use std::{os::fd::AsFd, thread::sleep, time::Duration};

use aya::maps::{HashMap, Map, MapData};
use lb_common::{Addr, BridgePort, LinkProperty, PodVeth, Setting};
use naru_lab::{
    Agent, AgentOptions, LoadGenerator, LoadOptions, LongLivedConnections, Topology, UPLINK,
};

use crate::support::{
    probe,
    scene::{self, NODE, Scene, URL, VIP, assert_connections_alive, assert_same_pods},
};

const SHORT_PERIOD: Duration = Duration::from_millis(300);

/// Background traffic that an agent restart must not disturb: one request per connection,
/// keep-alive requests, and long-lived streams.
pub struct BackgroundTraffic {
    loads: [LoadGenerator; 2],
    held_connections: LongLivedConnections,
}

impl BackgroundTraffic {
    pub fn start(scene: &Scene) -> Self {
        let load = |keep_alive| {
            let options = LoadOptions {
                connections: 2,
                keep_alive,
                ..LoadOptions::default()
            };
            scene.client().start_load(URL, options)
        };
        Self {
            loads: [false, true].map(load),
            held_connections: scene.hold_connections(5),
        }
    }

    pub fn assert_progress_during(&self, period: Duration) {
        let response_count = || {
            self.loads
                .iter()
                .map(|load| load.snapshot().succeeded)
                .sum::<u64>()
        };
        let before = response_count();
        sleep(period);
        scene::wait_until("requests are answered", || response_count() > before);
    }

    /// Kills the agent and restarts it two seconds later, asserting that responses keep arriving
    /// before, during and after the outage.
    pub fn assert_survives_agent_kill(&self, scene: &Scene) {
        self.assert_progress_during(SHORT_PERIOD);
        scene.agent.kill().unwrap();
        self.assert_progress_during(Duration::from_secs(2));
        scene.agent.restart().unwrap();
        self.assert_progress_during(SHORT_PERIOD);
    }

    pub fn stop_and_assert_no_loss(self) {
        for load in self.loads {
            let tally = load.stop().unwrap();
            assert_eq!(tally.failed, 0, "{:?}", tally.failures);
        }
        assert_connections_alive(&self.held_connections, &[]);
    }
}

#[test]
fn killing_the_agent_twice_under_load_loses_no_request() {
    let scene = Scene::new();
    let traffic = BackgroundTraffic::start(&scene);
    traffic.assert_survives_agent_kill(&scene);
    traffic.assert_survives_agent_kill(&scene);
    traffic.stop_and_assert_no_loss();
}

#[test]
fn stopping_the_agent_and_restarting_it_with_other_flags_loses_no_request() {
    let mut scene = Scene::new();
    let traffic = BackgroundTraffic::start(&scene);
    scene.agent.stop().unwrap();
    traffic.assert_progress_during(Duration::from_secs(1));
    scene.agent.restart().unwrap();
    traffic.assert_progress_during(SHORT_PERIOD);

    // Existing flows keep their SNAT ports; new flows get ports from the new range.
    let ports = ["--snat-ports", "50001-50400"];
    scene.restart_agent_with(&[&ports[..], &["--attach", "native", "--seed", "7"]].concat());
    traffic.assert_progress_during(SHORT_PERIOD);
    assert_eq!(scene.status()["attachments"][0]["native"], true);
    let mut remote = 0;
    for _ in scene.pods() {
        let (pod, source) = probe::query_pod_and_source(&mut scene.connect());
        if scene.pod(&pod).node != NODE {
            assert!((50_001..=50_400).contains(&source.port()), "{source}");
            remote += 1;
        }
    }
    assert!(remote > 0);
    traffic.stop_and_assert_no_loss();
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn switching_between_clsact_and_tcx_loses_no_request_and_removes_the_old_attachment() {
    let mut scene = Scene::new();
    let traffic = BackgroundTraffic::start(&scene);
    for kind in ["clsact", "clsact", "tcx", "clsact", "auto"] {
        scene.restart_agent_with(&["--tc", kind]);
        traffic.assert_progress_during(SHORT_PERIOD);
        let expected = if kind == "clsact" { "clsact" } else { "tcx" };
        assert_eq!(scene.status()["attachments"][0]["tc"], expected, "{kind}");
        let filters = usize::from(kind == "clsact");
        assert_eq!(scene.tc_filter_counts(), [filters; 2], "{kind}");
    }
    // The clsact filters keep forwarding after the agent is killed, and `naru detach` removes them
    // without an agent.
    scene.restart_agent_with(&["--tc", "clsact"]);
    scene.agent.kill().unwrap();
    traffic.assert_progress_during(Duration::from_millis(500));
    traffic.stop_and_assert_no_loss();
    scene.agent.detach().unwrap();
    assert_eq!(scene.tc_filter_counts(), [0, 0]);
}

#[test]
fn externally_deleted_tc_filters_are_recreated_when_the_agent_restarts() {
    let scene = Scene::with_topology(Topology::three_nodes_five_pods(), &["--tc", "clsact"]);
    let delete = format!("tc qdisc delete dev {UPLINK} clsact");
    scene.node().run_shell(&delete).unwrap();
    assert_eq!(scene.tc_filter_counts(), [0, 0]);
    scene.agent.restart().unwrap();
    assert_eq!(scene.tc_filter_counts(), [1, 1]);
}

impl Scene {
    /// Returns the number of Naru's TC filters on the uplink, as `[ingress, egress]`.
    fn tc_filter_counts(&self) -> [usize; 2] {
        ["ingress", "egress"].map(|direction| {
            let show = format!("tc filter show dev {UPLINK} {direction}");
            let shown = self.node().run_shell(&show).unwrap();
            shown.matches("handle 0x6e617275 ").count()
        })
    }
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn switching_between_attach_modes_keeps_connections_working() {
    let mut scene = Scene::new();
    let mut stream = scene.connect();
    let pod = probe::query_pod_name(&mut stream).unwrap();
    for (kind, native) in [
        ("generic", false),
        ("native", true),
        ("tc", false),
        ("auto", false),
    ] {
        scene.restart_agent_with(&["--attach", kind]);
        let status = scene.status();
        assert_eq!(status["attachments"][0]["native"], native, "{kind}");
        assert_eq!(probe::query_pod_name(&mut stream).unwrap(), pod);
        assert_same_pods(&scene.udp_responders(20_000..20_010), scene.pods());
    }
}

#[allow(unsafe_code, reason = "the map's value is too large for the stack")]
fn read_setting(agent: &Agent, setting: Setting) -> u64 {
    let block = MapData::from_pin(agent.pin_dir().join("v1/AGENT_BLOCK")).unwrap();
    let mapping = memmap2::MmapOptions::new()
        .len(Setting::COUNT * size_of::<u64>())
        .map_raw(&block.fd().as_fd());
    let mapping = mapping.unwrap();
    // SAFETY: the block starts with one word for each setting.
    unsafe {
        mapping
            .as_ptr()
            .cast::<u64>()
            .add(setting as usize)
            .read_volatile()
    }
}

/// Returns the sorted keys of a hash map that each agent creates anew.
fn list_keys<K: aya::Pod + Ord, V: aya::Pod>(agent: &Agent, name: &str) -> Vec<K> {
    let map = Map::HashMap(MapData::from_pin(agent.pin_dir().join("v1").join(name)).unwrap());
    let mut keys = Vec::from_iter(
        HashMap::<_, K, V>::try_from(map)
            .unwrap()
            .keys()
            .map(Result::unwrap),
    );
    keys.sort();
    assert!(!keys.is_empty(), "{name}");
    keys
}

#[test]
fn the_maps_that_describe_the_host_are_complete_before_the_uplink_is_attached() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let options = AgentOptions::new(scene::naru_binary())
        .with_manifests(&manifests)
        .arg("--cgroup")
        .arg(cgroup.path());
    let rules = format!("ip rule add iif {UPLINK} lookup 100; ip rule add from {VIP} lookup 100");
    lab.netns(NODE).run_shell(&rules).unwrap();
    let read_maps = |agent: &Agent| {
        (
            list_keys::<Addr, Addr>(agent, "NODE_ADDRESSES"),
            list_keys::<u32, PodVeth>(agent, "POD_VETHS"),
            list_keys::<LinkProperty, BridgePort>(agent, "LINK_PROPERTIES"),
            [
                Setting::BypassingVeths,
                Setting::PolicyRouting,
                Setting::RulesMatchIngress,
            ]
            .map(|setting| read_setting(agent, setting)),
        )
    };
    let mut agent = lab.start_agent(NODE, options.clone()).unwrap();
    let read_map_id = |agent: &Agent| {
        aya::maps::MapInfo::from_pin(agent.pin_dir().join("v1/AGENT_BLOCK"))
            .unwrap()
            .id()
    };
    let (reconciled, first_id) = (read_maps(&agent), read_map_id(&agent));

    // With another XDP program there, the next agent exits when it attaches, and leaves its maps as they are then.
    let program = lab.dir().join("other.o");
    std::fs::write(
        &program,
        naru_lab::build_constant_program("xdp", 2).unwrap(),
    )
    .unwrap();
    lab.netns(NODE)
        .run_shell(&format!(
            "ip link set {UPLINK} xdpdrv obj {} sec xdp",
            program.display()
        ))
        .unwrap();
    agent
        .restart_with(options.args(["--attach", "native"]))
        .unwrap_err();
    assert_ne!(read_map_id(&agent), first_id);
    assert_eq!(read_maps(&agent), reconciled);
}
