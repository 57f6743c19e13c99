//! The kernel side without its agent, and under the next one.

use std::{thread::sleep, time::Duration};

use naru_lab::{HeldOpen, Load, LoadOptions, Topology, UPLINK};

use crate::{
    probe,
    scene::{NODE, Scene, URL, VIP, assert_alive, assert_everyone, assert_in_turn, services},
};

const SHORT: Duration = Duration::from_millis(300);

/// Load on connections of all kinds, which no restart may disturb.
pub struct Busy {
    loads: [Load; 2],
    open: HeldOpen,
}

impl Busy {
    pub fn start(scene: &Scene) -> Self {
        let load = |keep_alive| {
            let options = LoadOptions {
                connections: 2,
                keep_alive,
                ..LoadOptions::default()
            };
            scene.client().load(URL, options)
        };
        Self {
            loads: [false, true].map(load),
            open: scene.open(5),
        }
    }

    pub fn goes_on_for(&self, time: Duration) {
        let answered = || self.loads.iter().map(|it| it.so_far().ok).sum::<u64>();
        let before = answered();
        sleep(time);
        assert!(answered() > before, "no answer within {time:?}");
    }

    /// The agent is killed, and is back after a while.
    pub fn outlives_its_agent(&self, scene: &Scene) {
        self.goes_on_for(SHORT);
        scene.agent.kill().unwrap();
        self.goes_on_for(Duration::from_secs(2));
        scene.agent.restart().unwrap();
        self.goes_on_for(SHORT);
    }

    pub fn end(self) {
        for load in self.loads {
            let tally = load.stop().unwrap();
            assert_eq!(tally.failed, 0, "{:?}", tally.failures);
        }
        assert_alive(&self.open, &[]);
    }
}

#[test]
fn an_agent_killed_twice_under_load_loses_no_request() {
    let scene = Scene::new();
    let busy = Busy::start(&scene);
    busy.outlives_its_agent(&scene);
    busy.outlives_its_agent(&scene);
    busy.end();
}

#[test]
fn an_agent_stopped_and_an_upgrade_with_other_flags_lose_no_request() {
    let mut scene = Scene::new();
    let busy = Busy::start(&scene);
    scene.agent.stop().unwrap();
    busy.goes_on_for(Duration::from_secs(1));
    scene.agent.restart().unwrap();
    busy.goes_on_for(SHORT);

    // Flows keep the source ports that they have; new ones get theirs out of the new range.
    let ports = ["--snat-ports", "50001-50400"];
    scene.upgrade(&[&ports[..], &["--attach", "native", "--seed", "7"]].concat());
    busy.goes_on_for(SHORT);
    assert_eq!(scene.status()["attachments"][0]["native"], true);
    let mut remote = 0;
    for _ in scene.pods() {
        let (pod, seen) = probe::seen_as(&mut scene.connect());
        if scene.pod(&pod).node != NODE {
            assert!((50_001..=50_400).contains(&seen.port()), "{seen}");
            remote += 1;
        }
    }
    assert!(remote > 0);
    busy.end();
}

#[test]
fn what_changed_while_the_agent_was_away_is_in_force_when_it_is_back() {
    let scene = Scene::new();
    // While no agent answers ARP, clients live on what they know.
    scene.client().resolve(VIP.into()).unwrap();
    scene.agent.kill().unwrap();
    let (last, left) = scene.pods().split_last().unwrap();
    for service in services() {
        scene.manifests.endpoints(&service, left).unwrap();
    }
    let before = scene.ask_from(20_000..20_010);
    assert_in_turn(&before, scene.pods());
    scene.agent.restart().unwrap();
    assert_in_turn(&scene.ask_from(21_000..21_008), left);
    // Flows of before go on where they were.
    let again = scene.ask_from(20_000..20_010);
    for (old, new) in before.iter().zip(&again) {
        assert!(old == new || *old == last.name, "{old} became {new}");
    }
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn an_upgrade_between_filters_and_links_loses_no_request_and_leaves_one_of_them() {
    let mut scene = Scene::new();
    let busy = Busy::start(&scene);
    for kind in ["clsact", "clsact", "tcx", "clsact", "auto"] {
        scene.upgrade(&["--tc", kind]);
        busy.goes_on_for(SHORT);
        let expected = if kind == "clsact" { "clsact" } else { "tcx" };
        assert_eq!(scene.status()["attachments"][0]["tc"], expected, "{kind}");
        let filters = usize::from(kind == "clsact");
        assert_eq!(scene.filters(), [filters; 2], "{kind}");
    }
    // Killed with filters in force, which then carry on, and taken away without an agent.
    scene.upgrade(&["--tc", "clsact"]);
    scene.agent.kill().unwrap();
    busy.goes_on_for(Duration::from_millis(500));
    busy.end();
    scene.agent.detach().unwrap();
    assert_eq!(scene.filters(), [0, 0]);
}

#[test]
fn filters_that_another_hand_took_away_are_made_anew_by_the_next_agent() {
    let scene = Scene::with(Topology::nuc(), &["--tc", "clsact"]);
    let delete = format!("tc qdisc delete dev {UPLINK} clsact");
    scene.node().sh(&delete).unwrap();
    assert_eq!(scene.filters(), [0, 0]);
    scene.agent.restart().unwrap();
    assert_eq!(scene.filters(), [1, 1]);
}

impl Scene {
    /// How many of Naru's filters the uplink has, for what comes in and what goes out.
    fn filters(&self) -> [usize; 2] {
        ["ingress", "egress"].map(|direction| {
            let show = format!("tc filter show dev {UPLINK} {direction}");
            let shown = self.node().sh(&show).unwrap();
            shown.matches("handle 0x6e617275 ").count()
        })
    }
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn an_upgrade_to_the_other_kind_of_xdp_and_back_serves_on() {
    let mut scene = Scene::new();
    let mut open = scene.connect();
    let pod = probe::who(&mut open).unwrap();
    for (kind, native) in [("generic", false), ("native", true), ("auto", false)] {
        scene.upgrade(&["--attach", kind]);
        let status = scene.status();
        assert_eq!(status["attachments"][0]["native"], native, "{kind}");
        assert_eq!(probe::who(&mut open).unwrap(), pod);
        assert_everyone(&scene.ask_from(20_000..20_010), scene.pods());
    }
}
