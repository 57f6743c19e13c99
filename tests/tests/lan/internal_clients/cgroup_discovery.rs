//! The agent finds the cgroup v2 mount on hosts with a hybrid hierarchy, and detects another agent
//! on its cgroup.

use std::{fs, os::unix::fs::symlink};

use lb_datapath::has_third_party_connect_programs;
use naru_lab::{AgentOptions, Topology};

use crate::support::{
    cgroup::CgroupScene,
    scene::{self, NODE, Scene, URL, assert_contains_all, string_field},
};

#[test]
fn cgroup_v2_is_found_in_the_unified_subdirectory_of_a_hybrid_hierarchy() {
    let (lab, manifests) = scene::build_lab(scene::topology_with_pods(1));
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let hybrid = lab.dir().join("hybrid");
    fs::create_dir_all(hybrid.join("cpu")).unwrap();
    symlink(cgroup.path(), hybrid.join("unified")).unwrap();
    let scene = Scene::start_agent(lab, manifests, &["--cgroup", hybrid.to_str().unwrap()]);

    let status = scene.agent.run_cli_json(&["status"]).unwrap();
    assert!(string_field(&status, "cgroup").ends_with("hybrid/unified"));
    let fixture = CgroupScene { scene, cgroup };
    assert_eq!(
        fixture
            .curl_ten_times(fixture.scene.lab.netns(NODE), URL)
            .len(),
        10
    );
}

#[test]
fn a_second_agent_on_the_same_cgroup_is_refused_only_if_it_serves_the_same_addresses() {
    // The first agent's `uname` reports Linux 2.6, so aya takes the kernel for as old as on Raspberry Pi OS.
    // Only the kernels of Debian and Ubuntu tell aya their version in another way.
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let options = scene::agent_options(&manifests)
        .args(["--cgroup", cgroup.path().to_str().unwrap()])
        .with_launcher(["setarch", "--uname-2.6"].map(String::from).into());
    let scene = Scene {
        agent: lab.start_agent(NODE, options).unwrap(),
        manifests,
        lab,
    };
    let fixture = CgroupScene { scene, cgroup };
    let (scene, cgroup) = (&fixture.scene, fixture.cgroup.path().to_str().unwrap());
    let same_vip = scene::agent_options(&scene.manifests).args(["--cgroup", cgroup]);
    let refusal = scene
        .lab
        .start_agent("nuc02", same_vip)
        .unwrap_err()
        .to_string();
    assert_contains_all(&refusal, &["another naru agent", cgroup, "--cgroup"]);
    let has_other_programs =
        || has_third_party_connect_programs(fixture.cgroup.path(), scene.agent.pin_dir()).unwrap();
    assert!(!has_other_programs());

    let other_vip = AgentOptions::new(scene::naru_binary())
        .args(["--vip=192.168.56.12:80", "--backend=10.244.2.2:3000"])
        .args(["--max-flows=16384", "--cgroup", cgroup]);
    let second = scene.lab.start_agent("nuc02", other_vip).unwrap();
    assert_contains_all(&second.read_log(), &["another naru agent also serves"]);
    assert!(has_other_programs());
    assert_eq!(fixture.curl_ten_times(scene.lab.netns(NODE), URL).len(), 10);
}
