//! Helpers for clients on the node and in its pods, which an agent with `--cgroup` serves.

use std::net::Ipv4Addr;

use naru_lab::{Cgroup, Topology};

use super::scene::{self, NODE, NetNs, Scene};

/// The default scene, with the agent's socket hooks attached to the node's cgroup.
pub struct CgroupScene {
    pub scene: Scene,
    pub cgroup: Cgroup,
}

impl CgroupScene {
    pub fn new() -> Self {
        Self::with_topology(Topology::three_nodes_five_pods(), &[])
    }

    /// Starts a scene with the given topology and extra agent arguments.
    pub fn with_topology(topology: Topology, args: &[&str]) -> Self {
        let (lab, manifests) = scene::build_lab(topology);
        let cgroup = lab.create_cgroup(NODE).unwrap();
        let path = cgroup.path().display().to_string();
        let scene = Scene::start_agent(lab, manifests, &[&["--cgroup", &path], args].concat());
        Self { scene, cgroup }
    }

    /// Returns the network namespaces of the agent's node and of one pod on it.
    pub fn node_and_pod(&self) -> [NetNs; 2] {
        let pod = self.scene.first_pod(true).name;
        [NODE, &pod].map(|name| self.scene.lab.netns(name).clone())
    }

    /// Runs a shell script in the cgroup and in the machine's network namespace. Returns its
    /// trimmed output.
    pub fn run_shell(&self, machine: &NetNs, script: &str) -> naru_lab::Result<String> {
        let output = self.cgroup.run_script(machine.command("sh"), script);
        output.map(|stdout| stdout.trim().to_owned())
    }

    /// Runs a Python program in the cgroup and in the machine's network namespace. Returns its
    /// output lines.
    pub fn run_python(&self, machine: &NetNs, program: &str) -> Vec<String> {
        let output = self.run_shell(machine, &format!("exec python3 -c '{program}'"));
        output.unwrap().lines().map(str::to_owned).collect()
    }

    /// Sends ten HTTP requests from the cgroup, each on a new connection. Returns the names of the
    /// responding pods.
    pub fn curl_ten_times(&self, machine: &NetNs, url: &str) -> Vec<String> {
        let curl = format!("for n in 0 1 2 3 4 5 6 7 8 9; do curl -sS --max-time 3 {url}; done");
        let output = self.run_shell(machine, &curl).unwrap();
        output.lines().map(str::to_owned).collect()
    }

    /// Returns the pods that respond on port 80 of `address`, and asserts that TCP, connected UDP
    /// and unconnected UDP all reach the same set.
    pub fn responding_pods(&self, machine: &NetNs, address: Ipv4Addr) -> Vec<String> {
        let datagrams = |send_code: &str| {
            let program = format!(
                "import socket
to = (\"{address}\", 80)
for _ in range(6):
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(3); {send_code}
    data, peer = s.recvfrom(99); assert peer == to, peer; print(data.decode())"
            );
            self.run_python(machine, &program)
        };
        let tcp = self.curl_ten_times(machine, &format!("http://{address}/"));
        let connected = datagrams("s.connect(to); s.send(b\"who?\")");
        let mut pods = [tcp, connected, datagrams("s.sendto(b\"who?\", to)")];
        // Each of the three socket types must reach all of the pods.
        pods.iter_mut().for_each(|names| names.sort());
        pods.iter_mut().for_each(Vec::dedup);
        assert!(
            pods.iter().all(|names| *names == pods[0]),
            "{address}: {pods:?}"
        );
        pods[0].clone()
    }
}
