//! The agent finds cgroup2 on hybrid hosts, and notices another agent on its cgroup.

use std::{fs, os::unix::fs::symlink};

use lb_node::datapath::ConnectPrograms;
use naru_lab::AgentOptions;

use crate::{
    cgroup::Inside,
    scene::{self, NODE, Scene, URL, assert_says, text},
};

#[test]
fn cgroup2_is_found_below_the_directory_of_a_hybrid_host() {
    let (lab, manifests) = scene::set_up(scene::class_room(1));
    let cgroup = lab.cgroup(NODE).unwrap();
    let hybrid = lab.dir().join("hybrid");
    fs::create_dir_all(hybrid.join("cpu")).unwrap();
    symlink(cgroup.path(), hybrid.join("unified")).unwrap();
    let scene = Scene::start(lab, manifests, &["--cgroup", hybrid.to_str().unwrap()]);

    let status = scene.agent.json(&["status"]).unwrap();
    assert!(text(&status, "cgroup").ends_with("hybrid/unified"));
    let mut programs = ConnectPrograms::new(cgroup.path().to_owned());
    assert_eq!(programs.names().unwrap(), ["naru_connect4"]);
    let inside = Inside { scene, cgroup };
    assert_eq!(inside.ten(inside.scene.lab.node(NODE), URL).len(), 10);
}

#[test]
fn a_second_agent_on_a_cgroup_is_refused_only_for_the_same_addresses() {
    let inside = Inside::new();
    let (scene, cgroup) = (&inside.scene, inside.cgroup.path().to_str().unwrap());
    let same = scene::options(&scene.manifests).args(["--cgroup", cgroup]);
    let refusal = scene.lab.agent("nuc02", same).unwrap_err().to_string();
    assert_says(&refusal, &["another naru agent", cgroup, "--cgroup"]);
    let mut programs = ConnectPrograms::new(cgroup.into());
    assert_eq!(programs.names().unwrap(), ["naru_connect4"]);

    let other = AgentOptions::new(scene::naru())
        .args(["--vip=192.168.56.12:80", "--backend=10.244.2.2:3000"])
        .args(["--max-flows=16384", "--cgroup", cgroup]);
    let second = scene.lab.agent("nuc02", other).unwrap();
    assert_says(&second.log(), &["another naru agent also serves"]);
    assert_eq!(inside.ten(scene.lab.node(NODE), URL).len(), 10);
}
