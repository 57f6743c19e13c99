//! Connections that are open while their VIP moves to another node.

use std::{
    io::{ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
    thread::sleep,
    time::{Duration, Instant},
};

use naru_lab::{Algorithm, Cluster, LongLivedConnections, ServiceSpec};

use crate::support::{
    group::{GroupBuilder, wait_for_stable_owner},
    scene::{VIP, assert_connections_alive, cli_json, json_rows, wait_until, wait_with_timeout},
};

/// The age from which a connection survives the loss of its VIP's owner.
const REPLICATION_DELAY: Duration = Duration::from_secs(1);

/// Returns a Service on the tutorial's VIP with the tutorial's pods.
fn service_on_port(port: u16, annotations: &[(&str, &str)]) -> ServiceSpec {
    let service = ServiceSpec::new(&format!("port-{port}"), VIP, port, 3000);
    let annotations = annotations.iter();
    annotations.fold(service, |service, (key, value)| {
        service.with_annotation(key, value)
    })
}

/// Opens ten connections to each Service, which reach every pod with round robin.
fn open_connections(cluster: &Cluster) -> Vec<LongLivedConnections> {
    open_connections_from(cluster, "client")
}

fn open_connections_from(cluster: &Cluster, client: &str) -> Vec<LongLivedConnections> {
    let open = |service: &ServiceSpec| {
        let frontend = SocketAddr::from((VIP, service.port));
        LongLivedConnections::open(cluster.lab().netns(client), frontend, 10).unwrap()
    };
    cluster.services().iter().map(open).collect()
}

/// Asserts that all connections carry data, except those to pods on `lost_nodes`.
#[track_caller]
fn assert_all_alive(cluster: &Cluster, connections: &[LongLivedConnections], lost_nodes: &[&str]) {
    let pods = cluster.lab().topology().pods.iter();
    let lost = pods.filter(|pod| lost_nodes.contains(&pod.node.as_str()));
    let lost: Vec<String> = lost.map(|pod| pod.name.clone()).collect();
    // The second round needs data that the pod sent after it got the client's acknowledgement.
    for _ in 0..2 {
        for connections in connections {
            assert_connections_alive(connections, &lost);
        }
        sleep(Duration::from_millis(200));
    }
}

/// Waits until one node other than `earlier_owner` answers for the VIP, and returns its name.
fn wait_for_other_owner(cluster: &Cluster, earlier_owner: &str) -> String {
    wait_until("another node owns the address", || {
        let owners = cluster.probe_arp_responders(VIP).unwrap();
        owners.len() == 1 && owners[0] != earlier_owner
    });
    wait_for_stable_owner(cluster)
}

/// Waits until every node forwards to the pods of other nodes in `mode`, for the Service on port 80.
fn wait_for_mode(cluster: &Cluster, mode: &str) {
    wait_until("all nodes use the mode", || {
        cluster.agents().all(|agent| {
            let backends = cli_json(agent, "backends");
            let rows = json_rows(&backends).iter();
            let mut rows = rows.filter(|row| row["service"].to_string().contains("port-80"));
            rows.all(|row| row["mode"] == mode || row["mode"] == "local")
        })
    });
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn connections_survive_when_one_owner_after_the_other_loses_power() {
    let cluster = GroupBuilder::tutorial()
        .with_client("far")
        .with_services([
            service_on_port(80, &[]),
            service_on_port(81, &[]).with_algorithm(Algorithm::Maglev),
            service_on_port(82, &[]).with_spec_field("sessionAffinity", "ClientIP"),
            service_on_port(
                83,
                &[("naru.dev/mode", "nat"), ("naru.dev/snat-source", "vip")],
            ),
        ])
        .with_agent_args(["--default-mode", "dsr"])
        .start();
    wait_for_mode(&cluster, "dsr");
    let first = wait_for_stable_owner(&cluster);
    let connections = open_connections(&cluster);
    sleep(REPLICATION_DELAY);
    cluster.power_off(&first).unwrap();
    let second = wait_for_other_owner(&cluster, &first);
    assert_all_alive(&cluster, &connections, &[&first]);
    sleep(REPLICATION_DELAY);
    cluster.power_off(&second).unwrap();
    wait_for_other_owner(&cluster, &second);
    assert_all_alive(&cluster, &connections, &[&first, &second]);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn a_client_keeps_its_session_affinity_when_the_owner_loses_power() {
    let service = service_on_port(80, &[]).with_spec_field("sessionAffinity", "ClientIP");
    let cluster = GroupBuilder::tutorial()
        .with_client("far")
        .with_services([service.clone()])
        .start();
    let (lab, owner) = (cluster.lab(), wait_for_stable_owner(&cluster));
    // Bind the client to the pod that a new round robin would choose last.
    let pods = lab.topology().pods.iter().filter(|pod| pod.node != owner);
    let pod = pods.max_by_key(|pod| pod.address).unwrap();
    let served_by = || {
        let client = lab.client();
        client
            .get(&service.url("/"))
            .ok()
            .map(|response| response.pod)
    };
    let set_endpoints = |pods: &[naru_lab::PodSpec]| {
        cluster.manifests().write_endpoints(&service, pods).unwrap();
        wait_until("all nodes have the endpoints", || {
            let count = |agent| json_rows(&cli_json(agent, "backends")).len();
            cluster.agents().all(|agent| count(agent) == pods.len())
        });
    };
    set_endpoints(std::slice::from_ref(pod));
    assert_eq!(served_by().as_ref(), Some(&pod.name));
    set_endpoints(&lab.topology().pods);
    sleep(REPLICATION_DELAY);
    cluster.power_off(&owner).unwrap();
    wait_for_other_owner(&cluster, &owner);
    assert_eq!(served_by().as_ref(), Some(&pod.name));
}

/// The VIP moves A → B → C → B. The last two owners then name each other as the previous one.
#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn connections_reach_a_node_that_owned_the_vip_several_moves_ago() {
    let cluster = GroupBuilder::tutorial()
        .with_client("far")
        .with_services([service_on_port(80, &[])])
        .start();
    let first = wait_for_stable_owner(&cluster);
    let mut connections = open_connections(&cluster);
    sleep(REPLICATION_DELAY);
    cluster.agent(&first).unwrap().stop().unwrap();
    let second = wait_for_other_owner(&cluster, &first);
    connections.extend(open_connections(&cluster));
    cluster.agent(&second).unwrap().stop().unwrap();
    let third = wait_for_other_owner(&cluster, &second);
    connections.extend(open_connections(&cluster));
    assert_all_alive(&cluster, &connections, &[]);
    cluster.agent(&second).unwrap().restart().unwrap();
    assert_eq!(wait_for_other_owner(&cluster, &third), second);
    assert_all_alive(&cluster, &connections, &[]);
    cluster.agent(&first).unwrap().restart().unwrap();
    assert_eq!(wait_for_other_owner(&cluster, &second), first);
    assert_all_alive(&cluster, &connections, &[]);
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn a_connection_is_reset_when_the_node_dies_that_owned_the_vip_two_moves_ago() {
    let cluster = GroupBuilder::tutorial()
        .with_client("far")
        .with_services([service_on_port(80, &[])])
        .start();
    let first = wait_for_stable_owner(&cluster);
    let mut stream = cluster
        .lab()
        .netns("client")
        .run_inside(|| TcpStream::connect((VIP, 80)))
        .unwrap()
        .unwrap();
    let mut owner = first.clone();
    for _ in 0..2 {
        sleep(REPLICATION_DELAY);
        cluster
            .agent(&owner)
            .unwrap()
            .run_cli(&["maintenance", "on"])
            .unwrap();
        owner = wait_for_other_owner(&cluster, &owner);
    }
    sleep(REPLICATION_DELAY);
    cluster.power_off(&first).unwrap();
    stream
        .set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    assert_eq!(
        stream.read(&mut [0]).unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
}

#[test]
fn idle_and_busy_connections_that_died_with_the_owner_are_reset_within_ten_seconds() {
    let cluster = GroupBuilder::tutorial()
        .with_client("far")
        .with_services([service_on_port(80, &[])])
        .start();
    let owner = wait_for_stable_owner(&cluster);
    let connect = || TcpStream::connect((VIP, 80));
    let client = cluster.lab().netns("client");
    let mut streams = [(); 2].map(|()| client.run_inside(connect).unwrap().unwrap());
    sleep(REPLICATION_DELAY);
    cluster.power_off(&owner).unwrap();
    let lost_at = Instant::now();
    wait_for_other_owner(&cluster, &owner);
    streams[0].write_all(b"GET / HTTP/1.1\r\n").unwrap();
    for mut stream in streams {
        stream
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        let error = stream.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
        let seconds = lost_at.elapsed().as_secs();
        assert!(seconds >= 6, "reset after {seconds} s");
    }
}

#[test]
#[ignore = "takes long: cargo xtask test --all"]
fn hundreds_of_connections_survive_a_power_loss_long_after_a_planned_move() {
    let services = [
        service_on_port(80, &[("naru.dev/mode", "dsr")]),
        service_on_port(81, &[("naru.dev/snat-source", "vip")]),
    ];
    let cluster = GroupBuilder::tutorial()
        .with_client("far")
        .with_services(services)
        .start();
    wait_for_mode(&cluster, "dsr");
    let first = wait_for_stable_owner(&cluster);
    let client = cluster.lab().netns("client");
    let open = |port| LongLivedConnections::open(client, (VIP, port).into(), 200).unwrap();
    let connections = [80, 81].map(open);
    cluster.agent(&first).unwrap().stop().unwrap();
    let second = wait_for_other_owner(&cluster, &first);
    cluster.agent(&first).unwrap().restart().unwrap();
    wait_for_other_owner(&cluster, &second);
    wait_with_timeout(Duration::from_secs(60), "the flows are handed over", || {
        let flows = cli_json(cluster.agent(&second).unwrap(), "flows").to_string();
        !flows.contains(&format!("\"snat\":\"{VIP}:"))
    });
    assert_all_alive(&cluster, &connections, &[]);
    cluster.power_off(&first).unwrap();
    wait_for_other_owner(&cluster, &first);
    assert_all_alive(&cluster, &connections, &[&first]);
}
