//! Connections that are open while their VIP moves to another node.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    thread::sleep,
    time::Duration,
};

use naru_lab::{Algorithm, Cluster, LongLivedConnections, ServiceSpec};

use crate::support::{
    group::{GroupBuilder, PAIR_ADDRESSES, join_group, wait_for_stable_owner, write_config},
    scene::{VIP, assert_connections_alive, cli_json, json_rows, wait_until},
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
fn an_unreplicated_connection_to_the_successors_own_server_outlasts_an_outage_of_the_owner() {
    const NODES: [&str; 2] = ["nuc01", "nuc02"];
    const FIRST_PORT: u16 = 80;
    let lab = GroupBuilder::nodes(2).build_hosts();
    let services = PAIR_ADDRESSES
        .iter()
        .zip(FIRST_PORT..)
        .map(|(server, port)| {
            format!(
                "- {{frontend: '{VIP}:{port}', backends: ['{server}:8080'], snat_source: vip}}\n"
            )
        });
    let options = write_config(&lab, &format!("services:\n{}", String::from_iter(services)));
    let cgroups = NODES.map(|node| lab.create_cgroup(node).unwrap());
    let _agents = [0, 1].map(|index| {
        let options = options.clone().arg("--cgroup").arg(cgroups[index].path());
        let options = join_group(&lab, options, &[PAIR_ADDRESSES[1 - index]]);
        lab.start_agent(NODES[index], options).unwrap()
    });
    let list_owners = || {
        let owners = lab.probe_arp_responders("client", VIP, Duration::from_millis(150));
        owners.unwrap()
    };
    let mut history = Vec::new();
    wait_until("one node keeps the address", || {
        history.insert(0, list_owners());
        history.get(..20).is_some_and(|last| {
            last.iter()
                .all(|owners| *owners == last[0] && owners.len() == 1)
        })
    });
    let owner = history.remove(0).remove(0);
    let successor = usize::from(owner == NODES[0]);
    let listen = || TcpListener::bind("0.0.0.0:8080").unwrap();
    let listener = lab.netns(NODES[successor]).run_inside(listen).unwrap();

    // The owner loses the datagrams that would replicate the connection.
    let rule = "add table ip lossy; add chain ip lossy output { type filter hook output priority 0; }; \
                add rule ip lossy output udp dport 7947 drop";
    lab.netns(&owner).run("nft", &[rule]).unwrap();
    let connect = || TcpStream::connect((VIP, FIRST_PORT + successor as u16)).unwrap();
    let mut client = lab.netns("client").run_inside(connect).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    lab.unplug_cable(&owner).unwrap();
    wait_until("the successor owns the address", || {
        list_owners() == [NODES[successor]]
    });
    // Otherwise the successor's stack goes on sending to the owner for a while.
    lab.netns(NODES[successor])
        .run_shell(&format!("ip neigh flush to {VIP}"))
        .unwrap();
    server.write_all(b"x").unwrap();
    sleep(Duration::from_secs(2));
    assert!(server.take_error().unwrap().is_none());

    lab.netns(&owner)
        .run("nft", &["delete table ip lossy"])
        .unwrap();
    lab.replug_cable(&owner).unwrap();
    client
        .set_read_timeout(Some(Duration::from_secs(20)))
        .unwrap();
    client.read_exact(&mut [0]).unwrap();
}
