//! Maps that start small, grow with need, and change their size with `--max-flows`, under traffic.

use std::{
    collections::{BTreeMap, VecDeque},
    fs, io,
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    thread::sleep,
    time::{Duration, Instant},
};

use aya::maps::MapInfo;
use lb_datapath::maps_dir;
use naru_lab::{AgentOptions, Algorithm, BackgroundTask, Endpoint, ServiceSpec, Topology};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::support::{
    probe,
    scene::{
        self, CLIENT_ADDRESS, NODE, NetNs, START_TIMEOUT, Scene, VIP, json_rows, naru_binary,
        wait_until, wait_with_timeout,
    },
};

const MIB: u64 = 1 << 20;
/// The number of connections that each thread of [`ConnectionChurn`] keeps open.
const OPEN_CONNECTIONS: usize = 20;

/// Clients that open connections all the time, and use each again before they close it.
struct ConnectionChurn {
    /// Each thread counts its connections, and ends with the first error.
    threads: Vec<BackgroundTask<(usize, Option<String>)>>,
    /// Connections that stay silent, each with the name of its pod.
    idle: Vec<(TcpStream, String)>,
}

fn connect_to_vip() -> io::Result<(TcpStream, String)> {
    // The timeout allows for a SYN that is dropped while the flow table is switched.
    let vip = probe::socket_addr(VIP, 80);
    let mut stream = probe::connect_in_current_netns(0, vip, Duration::from_secs(5))?;
    let pod = probe::query_pod_name(&mut stream)?;
    Ok((stream, pod))
}

fn check_same_pod((mut stream, pod): (TcpStream, String)) -> io::Result<()> {
    match probe::query_pod_name(&mut stream)? {
        answer if answer == pod => Ok(()),
        answer => Err(io::Error::other(format!("moved from {pod} to {answer}"))),
    }
}

impl ConnectionChurn {
    fn start(clients: &[&NetNs]) -> Self {
        let spawn = |client: &&NetNs| {
            BackgroundTask::spawn(client, (0, None), |progress| {
                let mut open = VecDeque::new();
                let mut churn = || {
                    while !progress.is_stop_requested() {
                        open.push_back(connect_to_vip()?);
                        let excess = open.len().saturating_sub(OPEN_CONNECTIONS);
                        open.drain(..excess).try_for_each(check_same_pod)?;
                        progress.lock_results().0 += 1;
                        sleep(Duration::from_millis(4));
                    }
                    open.drain(..).try_for_each(check_same_pod)
                };
                let failure = churn().err();
                progress.lock_results().1 = failure.map(|error| error.to_string());
                Ok(())
            })
        };
        let open_idle = || {
            (0..10)
                .map(|_| connect_to_vip().unwrap())
                .collect::<Vec<_>>()
        };
        let idle = clients
            .iter()
            .flat_map(|client| client.run_inside(open_idle).unwrap());
        Self {
            idle: idle.collect(),
            threads: clients.iter().map(spawn).collect(),
        }
    }

    /// Lets each client replace all its connections once more, and asserts that none has broken.
    fn assert_none_broke(self) {
        for thread in self.threads {
            let enough = thread.snapshot().0 + OPEN_CONNECTIONS;
            wait_until("more connections are opened", || {
                let (count, failure) = thread.snapshot();
                count > enough || failure.is_some()
            });
            assert_eq!(thread.stop().unwrap().1, None);
        }
        self.idle.into_iter().try_for_each(check_same_pod).unwrap();
    }
}

/// Returns the kernel memory in bytes of each map that the agent has open, by name and ID.
fn read_map_memory(scene: &Scene) -> BTreeMap<(String, u32), u64> {
    let descriptors = fs::read_dir(format!("/proc/{}/fdinfo", scene.agent.pid().unwrap()));
    let read_map = |descriptor: io::Result<fs::DirEntry>| {
        let text = fs::read_to_string(descriptor.ok()?.path()).ok()?;
        let field = |name| {
            let value = text.lines().find_map(|line| line.strip_prefix(name))?;
            value.trim().parse::<u64>().ok()
        };
        let id = field("map_id:")? as u32;
        let name = MapInfo::from_id(id).ok()?.name_as_str()?.to_owned();
        Some(((name, id), field("memlock:")?))
    };
    descriptors.unwrap().filter_map(read_map).collect()
}

/// Waits until the pinned map `name` has the expected total size of its values, in bytes.
fn wait_for_map_size(scene: &Scene, name: &str, is_expected: impl Fn(u64) -> bool) {
    wait_with_timeout(START_TIMEOUT, &format!("{name} is resized"), || {
        let info = MapInfo::from_pin(maps_dir(scene.agent.pin_dir()).join(name));
        info.is_ok_and(|info| {
            is_expected(u64::from(info.value_size()) * u64::from(info.max_entries()))
        })
    });
}

/// Sends one datagram from each of `count` new sockets, which makes as many flows.
fn open_udp_flows(machine: &NetNs, count: u16, to: SocketAddr) {
    let send = |port| {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)).unwrap();
        socket.send_to(b"?", to).unwrap();
    };
    let ports = 2_000..2_000 + count;
    machine.run_inside(|| ports.for_each(send)).unwrap();
}

fn assert_no_resize_failed(scene: &Scene) {
    let log = scene.agent.read_log();
    println!("{log}");
    assert!(!log.contains("resizing the BPF maps failed"));
    assert!(!log.contains("one after the other"));
}

fn numbered_service(number: u8) -> ServiceSpec {
    let address = Ipv4Addr::new(192, 168, 56, 20 + number);
    ServiceSpec::new(&format!("extra-{number}"), address, 80, 3000)
}

#[test]
fn maps_start_at_about_22_mib_and_grow_without_breaking_a_connection() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let pods = lab.topology().pods.clone();
    for service in (0..8).map(numbered_service) {
        manifests.write_service(&service).unwrap();
        manifests.write_endpoints(&service, &pods).unwrap();
    }
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let options = AgentOptions::new(naru_binary()).with_manifests(&manifests);
    let cpus = u64::from(aya::util::nr_cpus().unwrap().get());
    let options = options
        .args((cpus > 16).then_some("--grow-flow-table"))
        .arg("--cgroup")
        .arg(cgroup.path());
    let scene = Scene {
        agent: lab.start_agent(NODE, options).unwrap(),
        manifests,
        lab,
    };
    assert_eq!(json_rows(&scene.cli_json("services")).len(), 10);
    let memory = read_map_memory(&scene);
    let total: u64 = memory.values().sum();
    println!("{total} bytes at the start: {memory:?}");
    // Beyond 16 CPUs, the LRU maps start at their largest size.
    let limit = 22 * MIB + cpus * MIB / 2 + u64::from(cpus > 16) * 26 * MIB;
    assert!((MIB..=limit).contains(&total), "{total} bytes");

    wait_until("the VIP is announced", || {
        scene.announced_vips().contains(&VIP.to_string())
    });
    let client = scene.lab.netns("client");
    let pod = scene.lab.netns(&scene.first_pod(true).name);
    let churn = ConnectionChurn::start(&[client, client, pod]);
    open_udp_flows(scene.node(), 4_500, (CLIENT_ADDRESS, 9).into());
    open_udp_flows(client, 8_000, (VIP, 80).into());
    wait_for_map_size(&scene, "FLOWS", |bytes| bytes > MIB);
    wait_for_map_size(&scene, "HOST_FLOWS", |bytes| bytes >= MIB);

    // This one change needs more slots and more backends than the small maps have.
    let added =
        [8, 9, 10, 11].map(|number| numbered_service(number).with_algorithm(Algorithm::Maglev));
    let large = &added[3];
    let unready = (0..9_000).map(|number| Endpoint {
        address: Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 244, 128, 0)) + number),
        ready: false,
        serving: false,
        ..Endpoint::from(&pods[0])
    });
    let ready: Vec<Endpoint> = pods.iter().map(Endpoint::from).collect();
    let objects = added.iter().map(|service| {
        format!(
            "{}\n---\n{}",
            service.to_yaml(),
            service.endpoints_yaml(&ready)
        )
    });
    let objects = objects.chain([large.endpoint_slice_yaml(7, &unready.collect::<Vec<_>>())]);
    let text = objects.collect::<Vec<_>>().join("\n---\n");
    scene.manifests.write_file("large.yaml", &text).unwrap();
    wait_for_map_size(&scene, "SLOTS", |bytes| bytes == 16 * MIB);
    wait_for_map_size(&scene, "BACKENDS", |bytes| bytes == 8 * MIB);
    let curl = format!("curl -fsS --max-time 3 {}", large.url("/"));
    wait_until("the large Service is served", || {
        client.run_shell(&curl).is_ok()
    });
    // The socket programs use the new maps too.
    cgroup
        .run_script(scene.node().command("sh"), &curl)
        .unwrap();
    churn.assert_none_broke();
    assert_no_resize_failed(&scene);
    let total: u64 = read_map_memory(&scene).values().sum();
    println!("{total} bytes after growing");

    // A reboot leaves only the state file.
    scene.agent.detach().unwrap();
    scene.manifests.write_file("large.yaml", "").unwrap();
    scene.agent.restart().unwrap();
    wait_for_map_size(&scene, "FLOWS", |bytes| bytes > MIB);
}

#[test]
fn the_first_maglev_table_and_affinity_delay_no_endpoint_of_another_service() {
    let scene = Scene::with_topology(scene::topology_with_pods(2), &[]);
    let pods: Vec<Endpoint> = scene.pods().iter().map(Endpoint::from).collect();
    let (old, new) = (numbered_service(0), numbered_service(1));
    let new =
        (new.with_algorithm(Algorithm::Maglev)).with_spec_field("sessionAffinity", "ClientIP");
    let write = |services: &[(&ServiceSpec, &[Endpoint])]| {
        let objects = (services.iter())
            .flat_map(|(service, pods)| [service.to_yaml(), service.endpoints_yaml(pods)]);
        let text = objects.collect::<Vec<_>>().join("\n---\n");
        scene.manifests.write_file("extra.yaml", &text).unwrap();
    };
    let wait_for_answer = |service: &ServiceSpec| {
        let curl = format!("curl -fsS --max-time 1 {}", service.url("/"));
        wait_until("the Service is served", || {
            scene.lab.netns("client").run_shell(&curl).is_ok()
        });
    };
    write(&[(&old, &pods[..1])]);
    wait_for_answer(&old);
    let earlier_len = scene.agent.read_log().len();
    write(&[(&old, &pods[1..]), (&new, &pods)]);
    wait_for_answer(&new);
    wait_for_map_size(&scene, "SLOTS", |bytes| bytes == 2 * MIB);
    let log = scene.agent.read_log().split_off(earlier_len);
    let (before_resize, _) = log.split_once("resized").unwrap();
    assert!(before_resize.contains("applied"), "{log}");
    assert_no_resize_failed(&scene);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn a_restart_with_another_max_flows_resizes_the_table_without_breaking_a_connection() {
    let (lab, manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let options = |max_flows| {
        let options = AgentOptions::new(naru_binary()).with_manifests(&manifests);
        options.args(["--tc", "clsact", "--max-flows", max_flows])
    };
    let [small, large, medium] = ["16384", "131072", "32768"].map(options);
    let mut scene = Scene {
        agent: lab.start_agent(NODE, small).unwrap(),
        manifests,
        lab,
    };
    wait_until("the VIP is announced", || {
        !scene.announced_vips().is_empty()
    });
    let client = scene.lab.netns("client");
    let churn = ConnectionChurn::start(&[client, client, client]);
    scene.agent.restart_with(large.clone()).unwrap();
    wait_for_map_size(&scene, "FLOWS", |bytes| bytes > 3 * MIB);
    scene.agent.restart_with(medium).unwrap();
    wait_for_map_size(&scene, "FLOWS", |bytes| bytes < MIB);
    churn.assert_none_broke();
    assert_no_resize_failed(&scene);
    wait_until("the status shows the new size", || {
        scene.status()["flow_table"]["max_flows"] == 32_768
    });

    // The agent dies when some links have their relays. Each relay has two pins.
    let (churn, relays) = (
        ConnectionChurn::start(&[client]),
        scene.agent.pin_dir().join("v0"),
    );
    let count_pins = |of_stages: bool| {
        let names = fs::read_dir(&relays).unwrap().flatten();
        let names = names.map(|pin| pin.file_name().into_string().unwrap());
        let is_selected = |name: &String| name.starts_with("relay-stages-") == of_stages;
        names.filter(is_selected).count()
    };
    let (count_relay_pins, stage_pins_at_rest) = (|| count_pins(false), count_pins(true));
    scene.agent.restart_with(large).unwrap();
    let (pid, started_at) = (scene.agent.pid().unwrap(), Instant::now());
    while count_relay_pins() < 5 {
        assert!(started_at.elapsed() < START_TIMEOUT);
    }
    kill(Pid::from_raw(pid as i32), Signal::SIGKILL).unwrap();
    // The pause of new connections has ended by then.
    sleep(Duration::from_secs(3));
    churn.assert_none_broke();
    scene.agent.restart().unwrap();
    wait_for_map_size(&scene, "FLOWS", |bytes| bytes > 3 * MIB);
    wait_until("the relays are gone", || count_relay_pins() == 0);
    wait_until("the old stages are gone", || {
        count_pins(true) <= stage_pins_at_rest
    });
}
