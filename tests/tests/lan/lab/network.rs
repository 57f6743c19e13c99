//! Tests of the lab itself, without an agent. They need root, and fail with a clear message
//! otherwise.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{
    Client, Lab, LoadOptions, LongLivedConnections, NetNs, Pod, Topology, interrupt,
    leftover_resources, remove_orphaned_labs,
};

use crate::support::{probe, scene::wait_until};

/// Returns the PIDs of the processes in a network namespace.
fn pids_in_namespace(namespace: &NetNs) -> Vec<String> {
    let pids = format!("ip netns pids {}", namespace.name());
    let listed = Command::new("sh").args(["-c", &pids]).output().unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    listed.lines().map(str::to_owned).collect()
}

fn assert_nothing_left(id: &str) {
    assert_eq!(leftover_resources(id).unwrap(), Vec::<PathBuf>::new());
}

#[test]
fn the_lab_connects_nodes_and_pods_and_its_teardown_leaves_nothing_behind() {
    let began = Instant::now();
    let lab = Lab::build(Topology::three_nodes_five_pods().with_cni_masquerade()).unwrap();
    println!("built in {:?}", began.elapsed());
    let id = lab.id().to_owned();
    assert!(!leftover_resources(&id).unwrap().is_empty());
    let (first, second) = (lab.netns("nuc01"), lab.netns("nuc02"));

    // The client reaches a node, but has no route to the pods.
    let client = lab.client();
    client
        .namespace()
        .run_shell("ping -c1 -W2 192.168.56.101")
        .unwrap();
    let mac = client.resolve_mac("192.168.56.102".parse().unwrap());
    assert_eq!(mac.unwrap(), second.mac_address("eth0").unwrap());
    let pod_on = |node: &str| {
        let mut pods = lab.pods().iter();
        pods.find(|pod| pod.spec().node == node).unwrap()
    };
    let (pod, other) = (pod_on("nuc02"), pod_on("nuc01"));
    let url = format!("http://{}:3000", pod.spec().address);
    let short = client.with_timeout(Duration::from_millis(300));
    short.get(&url).unwrap_err();

    // A pod on nuc02 is reachable from nuc01 and from a pod on nuc01, whose address is not
    // masqueraded.
    let node = Client::new(first.clone());
    assert_eq!(node.get(&url).unwrap().body, pod.name());
    let neighbour = Client::new(other.namespace().clone());
    let source = neighbour.get(&format!("{url}/ip")).unwrap().body;
    let address = other.spec().address.to_string();
    assert!(source.starts_with(&address), "{source}");
    let udp = probe::socket_addr(pod.spec().address, 3000);
    assert_eq!(probe::query_udp(first, 0, udp).unwrap(), pod.name());
    // Echo a megabyte to check that checksums and segmentation work on the links.
    probe::assert_echoes([probe::connect(first, 0, udp).unwrap()], 1 << 20);
    // The CNI-style rules are installed, and conntrack inspects forwarded packets.
    let rules = first.run_shell("nft list ruleset").unwrap();
    let expected = ["masquerade", "ct state invalid drop"];
    assert!(expected.iter().all(|rule| rules.contains(rule)), "{rules}");

    let servers = lab
        .pods()
        .iter()
        .map(|pod| pids_in_namespace(pod.namespace()));
    let servers = servers.collect::<Vec<_>>().concat();
    assert_eq!(servers.len(), 5);
    // Teardown also kills processes that a test started and did not stop.
    let mut forgotten = lab.netns("nuc03").command("sleep");
    let mut forgotten = forgotten.arg("60").spawn().unwrap();
    wait_until("the process has started", || {
        !pids_in_namespace(lab.netns("nuc03")).is_empty()
    });
    lab.teardown().unwrap();
    assert_nothing_left(&id);
    let is_alive = |pid: &String| Path::new("/proc").join(pid).exists();
    assert!(!servers.iter().any(is_alive), "{servers:?}");
    assert!(!forgotten.wait().unwrap().success());
}

#[test]
fn lab_pods_can_be_killed_restarted_and_terminated_gracefully() {
    let lab = Lab::build(Topology::three_nodes_five_pods()).unwrap();
    let client = Client::new(lab.netns("nuc03").clone());
    let (first, second) = (&lab.pods()[0], &lab.pods()[1]);
    let url = |pod: &Pod| format!("http://{}:3000", pod.spec().address);

    let to = probe::socket_addr(first.spec().address, 3000);
    let open = LongLivedConnections::open(client.namespace(), to, 1).unwrap();
    let options = LoadOptions {
        keep_alive: true,
        ..LoadOptions::default()
    };
    let load = client.start_load(&url(second), options);
    wait_until("the load is answered", || load.snapshot().succeeded > 50);
    let stream = || open.snapshot().remove(0);
    crate::support::scene::assert_connections_alive(&open, &[]);
    assert_eq!(stream().pod, first.name());

    first.kill().unwrap();
    client.get(&url(first)).unwrap_err();
    wait_until("the connection to the killed pod has ended", || {
        stream().close_reason.is_some()
    });
    let tally = load.stop().unwrap();
    assert!(tally.failed == 0 && tally.succeeded > 50, "{tally:?}");
    assert_eq!(tally.responses_by_pod[second.name()], tally.succeeded);
    first.start().unwrap();
    assert_eq!(client.get(&url(first)).unwrap().pod, first.name());

    // After a graceful termination request, the pod keeps serving for two seconds and completes
    // requests in flight.
    let began = Instant::now();
    second.terminate().unwrap();
    let slow = client.get(&format!("{}/slow?ms=1500", url(second)));
    assert_eq!(slow.unwrap().pod, second.name());
    assert!(second.is_running());
    second.wait_for_exit(Duration::from_secs(10)).unwrap();
    let took = began.elapsed();
    assert!(took >= Duration::from_secs(2), "{took:?}");
}

#[test]
fn orphan_cleanup_removes_the_resources_left_by_a_killed_test_lab_process() {
    let mut owner = spawn_demo_lab("killed");
    let id = wait_for_lab_id(&owner);
    let log = format!("/run/naru-lab/{id}/nuc01.agent.log");
    wait_until("the lab has started an agent", || Path::new(&log).exists());
    owner.kill().unwrap();
    owner.wait().unwrap();
    // A killed process cannot clean up; the next lab has to.
    assert!(leftover_resources(&id).unwrap().len() > 10);
    // A child process that the lab was just starting may hold the lab's lock a little longer.
    wait_until("the leftovers are removed", || {
        remove_orphaned_labs().unwrap();
        leftover_resources(&id).unwrap().is_empty()
    });
    // The pods of a lab that another test is just building or removing look orphaned for a moment.
    wait_until("no pod outlives its lab", || {
        find_orphaned_processes("naru-lab\0pod\0--name\0").is_empty()
    });
}

#[test]
fn a_lab_process_cleans_up_on_sigint() {
    // Interrupt the lab at several points during setup, and once while it is running.
    for after in [0, 50, 150, 1000] {
        let mut owner = spawn_demo_lab("interrupted");
        let id = wait_for_lab_id(&owner);
        sleep(Duration::from_millis(after));
        let pid = owner.id().to_string();
        let sent = Command::new("kill").args(["-INT", &pid]).status();
        assert!(sent.unwrap().success());
        let code = owner.wait().unwrap().code();
        assert_eq!(code, Some(interrupt::EXIT_CODE), "after {after} ms");
        assert_nothing_left(&id);
    }
}

/// Spawns `naru-lab demo` in another process, with a fake agent that never becomes ready.
fn spawn_demo_lab(test: &str) -> Child {
    let naru = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("naru-{test}"));
    let script = "#!/bin/sh\ncase $1 in agent) exec sleep 60 ;; status) exit 1 ;; esac\n";
    fs::write(&naru, script).unwrap();
    fs::set_permissions(&naru, Permissions::from_mode(0o755)).unwrap();
    let lab = std::env::var_os("NARU_LAB_BIN").expect("NARU_LAB_BIN names naru-lab");
    let mut demo = Command::new(lab);
    demo.args(["demo", "--once", "--naru"]).arg(naru);
    demo.stdout(Stdio::null()).stderr(Stdio::null());
    demo.spawn().unwrap()
}

/// Waits until the process has registered its lab, and returns the lab's ID.
fn wait_for_lab_id(owner: &Child) -> String {
    let pid = format!("\"pid\":{}}}", owner.id());
    let mut found = None;
    wait_until("the lab is registered", || {
        let files = Path::new("/run/naru-lab").read_dir().into_iter().flatten();
        let files = files.filter_map(|entry| Some(entry.ok()?.path()));
        let mut records = files.filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "json")
        });
        found = records.find(|path| fs::read_to_string(path).is_ok_and(|text| text.contains(&pid)));
        found.is_some()
    });
    let record = found.unwrap();
    record.file_stem().unwrap().to_string_lossy().into_owned()
}

/// Returns the `/proc` paths of processes whose command line contains `program` and whose network
/// namespace has been deleted from `/run/netns`.
fn find_orphaned_processes(program: &str) -> Vec<PathBuf> {
    let inode = |path: &Path| fs::metadata(path).ok().map(|file| file.ino());
    let paths = |dir: &str| {
        let entries = Path::new(dir).read_dir().unwrap();
        entries.map(|entry| entry.unwrap().path())
    };
    let named: Vec<_> = paths("/run/netns").map(|path| inode(&path)).collect();
    let mut processes: Vec<PathBuf> = paths("/proc").collect();
    processes.retain(|path| {
        let line = fs::read_to_string(path.join("cmdline"));
        let namespace = inode(&path.join("ns/net"));
        line.is_ok_and(|line| line.contains(program))
            && namespace.is_some()
            && !named.contains(&namespace)
    });
    processes
}
