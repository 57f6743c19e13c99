//! What `naru status` shows first, and what monitoring and the administrator's program learn.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    time::{Duration, Instant},
};

use naru_lab::{Cluster, Endpoint, Topology, UPLINK};

use crate::{
    failover,
    scene::{self, NODE, SERVICE, Scene, VIP, cluster_options, rows, services, wait},
};

const GOES_ON: &str = "the kernel goes on balancing";

/// Exit status and all that `naru status` says.
fn status(scene: &Scene, args: &[&str]) -> (i32, String) {
    let mut command = scene.agent.command(&[&["status"], args].concat());
    let output = command.output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    let code = output.status.code().unwrap();
    (code, String::from_utf8(said).unwrap())
}

#[test]
fn a_service_without_backends_and_an_address_that_nobody_answers_for_come_first() {
    let scene = Scene::with(scene::class_room(2), &["--metrics", "127.0.0.1:7948"]);
    let check = || status(&scene, &["--check"]);
    assert_eq!(check().0, 0);
    scene.set_endpoints::<Endpoint>([]);
    let (code, said) = check();
    let trouble = "TROUBLE: default/nest-datagrams:80 has no backend that takes connections";
    assert!(code == 4 && said.starts_with(trouble), "{code}: {said}");
    let metric = |row: String| {
        let metrics = scene.node().sh("curl -sS http://127.0.0.1:7948/metrics");
        metrics.unwrap().contains(&format!("\n{row}\n"))
    };
    let without = |value: u8| {
        let name = "naru_service_without_backend";
        metric(format!("{name}{{service=\"{SERVICE}\"}} {value}"))
    };
    assert!(without(1));

    // Under the policy Local, other nodes serve it.
    scene.set_endpoints(&scene.by(false));
    let local = |it: naru_lab::ServiceSpec| it.with("externalTrafficPolicy", "Local");
    scene.change(local, |row| row["backends"] == 0);
    assert!(without(0));
    for service in services() {
        scene.manifests.service(&service).unwrap();
    }
    scene.set_endpoints(scene.pods());
    assert_eq!(check().0, 0);

    // The cable is out.
    let link = |state: &str| {
        let line = format!("link set {UPLINK} {state}");
        scene.node().ip(&line).unwrap();
    };
    let unanswered = |value: u8| metric(format!("naru_address_unanswered{{ip=\"{VIP}\"}} {value}"));
    wait("it is announced", || unanswered(0));
    link("down");
    wait("the address is nobody's for a while", || check().0 == 4);
    let (code, said) = status(&scene, &[]);
    let trouble = format!("TROUBLE: no node announces {VIP} of");
    assert!(code == 0 && said.starts_with(&trouble), "{code}: {said}");
    assert_eq!(said.matches("no node announces").count(), 1, "{said}");
    let troubles = scene.status()["troubles"].take();
    let kinds: Vec<_> = rows(&troubles).iter().map(|it| &it["kind"]).collect();
    assert_eq!(kinds, ["unanswered"]);
    assert!(unanswered(1));
    link("up");
    wait("it is announced again", || unanswered(0));
}

#[test]
fn a_hung_and_a_missing_agent_are_reported_at_once_while_the_kernel_goes_on() {
    let scene = Scene::new();
    scene.client().resolve(VIP.into()).unwrap();
    scene.agent.pause().unwrap();
    let remedy = format!("kill -CONT {}", scene.agent.pid().unwrap());
    for (args, expected) in [(&[][..], 1), (&["--check"], 5)] {
        let asked = Instant::now();
        let (code, said) = status(&scene, args);
        // Other commands wait for 30 s.
        assert!(asked.elapsed() < Duration::from_secs(5), "{said}");
        assert_eq!(code, expected, "{said}");
        assert!(said.contains(GOES_ON) && said.contains(&remedy), "{said}");
    }
    scene.answers(10);
    scene.agent.resume().unwrap();
    wait("it answers again", || status(&scene, &["--check"]).0 == 0);

    scene.agent.kill().unwrap();
    let (code, said) = status(&scene, &["--check"]);
    assert!(code == 3 && said.contains(GOES_ON), "{code}: {said}");
    scene.answers(10);
    scene.agent.detach().unwrap();
    let (code, said) = status(&scene, &[]);
    assert!(code == 3 && !said.contains(GOES_ON), "{code}: {said}");
}

/// A program for `--notify` in this directory, and how often all nodes have told it this.
fn notified(dir: &Path) -> (String, impl Fn(&str) -> usize + use<>) {
    let (program, log) = (dir.join("notify"), dir.join("told"));
    let file = log.display();
    let script = format!("#!/bin/sh\necho \"$NARU_NODE $1 $2\" >> {file}\n");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let told = move |line: &str| {
        let text = fs::read_to_string(&log).unwrap_or_default();
        text.lines().filter(|it| *it == line).count()
    };
    (program.display().to_string(), told)
}

#[test]
fn the_program_of_the_administrator_is_told_of_addresses_and_services() {
    let (lab, manifests) = scene::set_up(scene::class_room(1));
    let (program, all) = notified(&lab.dir());
    let scene = Scene::start(lab, manifests, &["--notify", &program]);
    let told = |event: &str, times: usize| {
        wait(&format!("{event}, {times} times"), || {
            all(&format!("{NODE} {event}")) == times
        });
    };
    told("address-gained 192.168.56.11", 1);
    scene.set_endpoints::<Endpoint>([]);
    told("service-down default/nest-server:80", 1);
    told("address-lost 192.168.56.11", 1);
    scene.set_endpoints(scene.pods());
    told("service-up default/nest-server:80", 1);
    told("address-gained 192.168.56.11", 2);
    // The next agent finds all as it was.
    scene.agent.restart().unwrap();
    scene.agent.stop().unwrap();
    told("address-gained 192.168.56.11", 2);
    told("address-lost 192.168.56.11", 1);
}

#[test]
fn both_nodes_tell_of_an_address_that_moves() {
    let dir = tempfile::tempdir().unwrap();
    let (program, told) = notified(dir.path());
    let options = cluster_options().args(["--notify", &program]);
    let cluster = Cluster::start(Topology::nuc(), &options).unwrap();
    let owner = failover::owner(&cluster);
    let times = |node: &str, event: &str| told(&format!("{node} address-{event} {VIP}"));
    wait("its owner has told", || times(&owner, "gained") > 0);
    let lost = times(&owner, "lost");
    let gained = ["nuc01", "nuc02", "nuc03"].map(|it| (it, times(it, "gained")));
    cluster.agent(&owner).unwrap().stop().unwrap();
    // An agent waits for what it has to tell before it ends.
    assert_eq!(times(&owner, "lost"), lost + 1);
    let next = failover::owner(&cluster);
    assert_ne!(next, owner);
    wait("the next one has told", || {
        gained
            .iter()
            .any(|(it, before)| *it == next && times(it, "gained") > *before)
    });
}
