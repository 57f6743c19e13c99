//! The option `close_connections`, for every algorithm and kind of client.

use std::{
    fs,
    io::{ErrorKind, Read},
    net::TcpStream,
    thread,
};

use naru_lab::{AgentOptions, Lab, Topology};

use crate::support::{
    probe,
    scene::{self, NODE, VIP, json_rows, naru_binary, wait_until},
};

/// The port of each service, and its fields. All have the same backends and the same check, but only
/// the last keeps the connections.
const SERVICES: [(u16, &str); 5] = [
    (80, "algorithm: round-robin"),
    (81, "algorithm: maglev"),
    (82, "algorithm: least-connections"),
    // The node's sockets are not connected straight to a backend.
    (83, "source_ranges: 0.0.0.0/0"),
    (KEEPING_PORT, "algorithm: round-robin"),
];
const KEEPING_PORT: u16 = 84;

/// Opens a connection through the service at `port` to the pod `name`.
fn connect_to_pod(lab: &Lab, machine: &str, port: u16, name: &str) -> TcpStream {
    let found = (0..200).find_map(|_| {
        let frontend = probe::socket_addr(VIP, port);
        let mut stream = probe::connect(lab.netns(machine), 0, frontend).unwrap();
        (probe::query_pod_name(&mut stream).unwrap() == name).then_some(stream)
    });
    found.expect("a connection to the pod")
}

#[test]
fn only_the_connections_to_an_unhealthy_backend_of_a_closing_service_are_reset() {
    let (lab, _manifests) = scene::build_lab(Topology::three_nodes_five_pods());
    let (lab, dir, pods) = (&lab, lab.dir().display().to_string(), &lab.topology().pods);
    let local = pods.iter().find(|pod| pod.node == NODE).unwrap();
    let mut remote = pods.iter().filter(|pod| pod.node != NODE);
    let (remote, healthy) = (remote.next().unwrap(), remote.next().unwrap());
    let backends = [local, remote, healthy].map(|pod| format!("{}:3000", pod.address));
    let services = SERVICES.map(|(port, fields)| {
        let closes = port != KEEPING_PORT;
        format!(
            "- {{frontend: '{VIP}:{port}', {fields}, backends: {backends:?}, health_check: {{command: \
             [/usr/bin/test, '!', -e, '{dir}/$(NARU_BACKEND_ADDRESS)'], interval: 300ms, fall: 1, \
             timeout: 10s, close_connections: {closes}}}}}\n"
        )
    });
    let config = format!("{dir}/naru.yaml");
    fs::write(&config, format!("services:\n{}", services.concat())).unwrap();
    let cgroup = lab.create_cgroup(NODE).unwrap();
    let options =
        AgentOptions::new(naru_binary()).args(["--max-flows", "16384", "--config", &config]);
    let agent = lab
        .start_agent(NODE, options.arg("--cgroup").arg(cgroup.path()))
        .unwrap();
    wait_until("the address is announced", || {
        !json_rows(&scene::cli_json(&agent, "status")["announced"]).is_empty()
    });

    let client_pod = pods.iter().rfind(|pod| pod.node == NODE).unwrap();
    assert_ne!(client_pod.name, local.name);
    let (mut to_close, mut to_keep) = (Vec::new(), Vec::new());
    for machine in ["client", &client_pod.name] {
        for (port, _) in SERVICES {
            for pod in [local, remote, healthy] {
                let stream = connect_to_pod(lab, machine, port, &pod.name);
                let description = format!("from {machine} through port {port} to {}", pod.name);
                match port == KEEPING_PORT || pod.name == healthy.name {
                    true => to_keep.push((stream, description)),
                    false => to_close.push((stream, description)),
                }
            }
        }
    }
    // Each shell prints its port and whether its idle connection to the remote pod has timed out.
    let script = format!(
        r#"watch() {{
            for attempt in $(seq 100); do
                exec 3<>/dev/tcp/{VIP}/$1
                printf "GET / HTTP/1.1\r\nHost: naru\r\n\r\n" >&3
                while read -t 5 line <&3 && [ ${{#line}} -gt 1 ]; do :; done
                read -t 5 name <&3
                [ "$name" = {name} ] && break
            done
            touch {dir}/open-$1
            until [ -e {dir}/{address} ]; do sleep 0.05; done
            timeout 6 cat <&3 >/dev/null 2>&1
            [ $? = 124 ] && echo $1 open || echo $1 closed
        }}
        (watch 80 & watch 83 & watch {KEEPING_PORT} & wait) | sort"#,
        name = remote.name,
        address = remote.address,
    );
    fs::write(format!("{dir}/watch"), script).unwrap();
    let outcomes = thread::scope(|scope| {
        let watches = scope.spawn(|| {
            cgroup.run_script(
                lab.netns(NODE).command("sh"),
                &format!("timeout 60 bash {dir}/watch"),
            )
        });
        wait_until("the node's sockets are connected", || {
            [80, 83, KEEPING_PORT]
                .iter()
                .all(|port| lab.dir().join(format!("open-{port}")).exists())
        });
        for pod in [local, remote] {
            fs::write(format!("{dir}/{}", pod.address), "").unwrap();
        }
        watches.join().unwrap().unwrap()
    });
    for (mut stream, description) in to_close {
        stream.set_read_timeout(Some(scene::WAIT_TIMEOUT)).unwrap();
        let outcome = stream.read(&mut [0]).map_err(|error| error.kind());
        assert_eq!(outcome, Err(ErrorKind::ConnectionReset), "{description}");
    }
    for (mut stream, description) in to_keep {
        probe::query_pod_name(&mut stream).expect(&description);
    }
    assert_eq!(outcomes.trim(), "80 closed\n83 closed\n84 open");
}
