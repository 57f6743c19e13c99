//! A lab for clients in pods and on the node, with one dual-stack Service whose backends report the
//! client's address.

use std::{
    io::{self, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use naru_lab::{IpFamilies, Topology};
use serde_json::json;

use super::{
    cgroup::CgroupScene,
    scene::{NetNs, json_rows, string_field, wait_until},
};

/// The IPv4 cluster IP of the Service.
pub const CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 90);
pub const NODE_PORT: u16 = 30_090;
/// The port of the Service's backends. The Service's own port is 80.
pub const TARGET_PORT: u16 = 8090;
/// The interval at which an idle server checks whether its test has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Python functions for the clients. `ask` returns the backend's name and the client address that it
/// saw, or the name of the error.
const CLIENT_PRELUDE: &str = "import errno, socket, time
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
def new(kind, to, port=0):
    s = socket.socket(socket.AF_INET6 if \":\" in to[0] else socket.AF_INET, kind); s.settimeout(3)
    if port: s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1); s.bind((\"\", port))
    return s
def ask(s, to=None, payload=b\"?\"):
    try:
        if to: s.connect(to); assert s.getpeername()[:2] == to, s.getpeername()
        s.send(payload); name, client, echo = s.recv(9000).split(b\" \")
        assert echo == payload, len(echo)
        return (name + b\" \" + client).decode()
    except OSError as error: return errno.errorcode.get(error.errno, \"timeout\")
";

/// A scene with `--cgroup`, and the servers that a test has started in it.
pub struct InternalScene {
    pub fixture: CgroupScene,
    has_ended: Arc<AtomicBool>,
}

impl InternalScene {
    pub fn start(topology: Topology, agent_args: &[&str]) -> Self {
        Self {
            fixture: CgroupScene::with_topology(topology, agent_args),
            has_ended: Arc::default(),
        }
    }

    pub fn netns(&self, name: &str) -> &NetNs {
        self.fixture.scene.lab.netns(name)
    }

    /// Returns `address` in each family of the lab.
    pub fn map_to_families(&self, address: Ipv4Addr) -> Vec<IpAddr> {
        let families: IpFamilies = self.fixture.scene.lab.topology().ip_families;
        families.map_address(address)
    }

    /// Answers each TCP or UDP message to `address` with `name`, the client's address and the
    /// message.
    pub fn start_server(&self, machine: &NetNs, address: SocketAddr, name: &str) {
        let bind = || (TcpListener::bind(address), UdpSocket::bind(address));
        let (listener, datagrams) = machine.run_inside(bind).unwrap();
        let (listener, datagrams) = (listener.unwrap(), datagrams.unwrap());
        listener.set_nonblocking(true).unwrap();
        datagrams.set_read_timeout(Some(POLL_INTERVAL)).unwrap();
        let (name, has_ended) = (name.to_owned(), Arc::clone(&self.has_ended));
        let format_answer = move |client: SocketAddr, message: &[u8]| {
            [format!("{name} {} ", client.ip()).as_bytes(), message].concat()
        };
        thread::spawn(move || {
            let mut buffer = [0; 9000];
            while !has_ended.load(Ordering::Relaxed) {
                if let Ok((len, client)) = datagrams.recv_from(&mut buffer) {
                    // An ICMP error about an earlier answer fails the call, and does no harm.
                    let _ = datagrams.send_to(&format_answer(client, &buffer[..len]), client);
                }
                let Ok((mut stream, client)) = listener.accept() else {
                    continue;
                };
                let format_answer = format_answer.clone();
                thread::spawn(move || -> io::Result<()> {
                    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
                    loop {
                        match io::Read::read(&mut stream, &mut buffer)? {
                            0 => return Ok(()),
                            len => stream.write_all(&format_answer(client, &buffer[..len]))?,
                        }
                    }
                });
            }
        });
    }

    /// Starts a backend's server on the addresses of the machine `name`.
    pub fn start_backend(&self, name: &str, address: Ipv4Addr) {
        for ip in self.map_to_families(address) {
            self.start_server(self.netns(name), (ip, TARGET_PORT).into(), name);
        }
    }

    /// Makes `backend` on `node` the only endpoint of the Service, and waits until the agent has
    /// applied that.
    pub fn set_backend(&self, backend: Ipv4Addr, node: &str) {
        let ports = |service_fields: serde_json::Value| {
            ["TCP", "UDP"].map(|protocol| {
                let mut port = service_fields.clone();
                (port["name"], port["protocol"]) =
                    (protocol.to_lowercase().into(), protocol.into());
                port
            })
        };
        let mut objects = vec![json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": "probe"},
            "spec": {
                "type": "NodePort",
                "clusterIPs": self.map_to_families(CLUSTER_IP),
                "ports": ports(json!({"port": 80, "targetPort": TARGET_PORT, "nodePort": NODE_PORT})),
            },
        })];
        for ip in self.map_to_families(backend) {
            let family = if ip.is_ipv4() { "IPv4" } else { "IPv6" };
            objects.push(json!({
                "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
                "metadata": {
                    "name": format!("probe-{}", family.to_lowercase()),
                    "labels": {"kubernetes.io/service-name": "probe"},
                },
                "addressType": family,
                "ports": ports(json!({"port": TARGET_PORT})),
                "endpoints": [{"addresses": [ip], "nodeName": node}],
            }));
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        let manifests = &self.fixture.scene.manifests;
        manifests
            .write_file("probe.json", &list.to_string())
            .unwrap();
        self.wait_for_backend(backend, true);
    }

    /// Deletes the Service, whose endpoint is `backend`.
    pub fn delete_service(&self, backend: Ipv4Addr) {
        let manifests = &self.fixture.scene.manifests;
        manifests.remove_file("probe.json").unwrap();
        self.wait_for_backend(backend, false);
    }

    fn wait_for_backend(&self, backend: Ipv4Addr, is_listed: bool) {
        let address = format!("{backend}:{TARGET_PORT}");
        wait_until("the Service is applied", || {
            let backends = self.fixture.scene.cli_json("backends");
            let mut rows = json_rows(&backends).iter();
            let is_backend = |row: &serde_json::Value| {
                row["address"] == address && string_field(row, "service").contains("/probe:")
            };
            rows.any(is_backend) == is_listed
        });
    }

    /// Runs a Python program with [`CLIENT_PRELUDE`] in `machine`, and returns its output lines.
    pub fn run_client(&self, machine: &NetNs, program: &str) -> Vec<String> {
        let program = format!("{CLIENT_PRELUDE}{program}");
        self.fixture.run_python(machine, &program)
    }

    /// Runs the Python statements `before` and `after` in one process, and `change` between them.
    pub fn run_client_across(
        &self,
        machine: &NetNs,
        [before, after]: [&str; 2],
        change: impl FnOnce(),
    ) -> Vec<String> {
        let marker = self.fixture.scene.lab.dir().join("client-is-waiting");
        let program = format!(
            "{before}
import os
marker, end = \"{}\", time.time() + 60
open(marker, \"w\").close()
while os.path.exists(marker) and time.time() < end: time.sleep(0.01)
{after}",
            marker.display()
        );
        thread::scope(|scope| {
            let client = scope.spawn(|| self.run_client(machine, &program));
            wait_until("the client waits", || {
                marker.exists() || client.is_finished()
            });
            if !client.is_finished() {
                change();
                std::fs::remove_file(&marker).unwrap();
            }
            client.join().unwrap()
        })
    }
}

impl Drop for InternalScene {
    fn drop(&mut self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }
}
