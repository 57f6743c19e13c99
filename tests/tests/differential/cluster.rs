//! A cluster with kube-proxy or with Naru: applies objects to it, and runs tasks on its machines.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, ChildStdout, Stdio},
    time::Duration,
};

use lb_common::Protocol;
use naru_lab::{Agent, AgentOptions, Cgroup, Lab, Process, retry_until_ok};
use serde_json::{Value, json};

use crate::{
    api_server::ApiServer,
    machine::{FAMILIES, Machine, POD_CIDR, SERVICE_CIDR, format_subnet},
    network,
    service::{EndpointState, Port, SENTINEL_TARGET_PORT, SLOTS, Service, ServiceType},
    worker::{Failure, MACHINE_VARIABLE, Outcome, SocketKind, Target, Task},
};

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) struct Cluster {
    // Fields drop in declaration order, so all processes end before the lab is removed.
    proxies: Proxies,
    workers: BTreeMap<Machine, Worker>,
    /// The number of the current sentinel Service.
    generation: u8,
    _lab: Lab,
}

enum Proxies {
    KubeProxy(Vec<(Machine, Process, ApiServer)>),
    Naru(Vec<(Agent, ApiServer)>),
}

struct Worker {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Cluster {
    pub(crate) fn start_with_kube_proxy(kube_proxy: &Path) -> Self {
        Self::start_with(|lab, _| {
            let start = |node: Machine| {
                let (name, namespace) = (node.name(), lab.netns(&node.name()));
                let server = ApiServer::start_in(namespace);
                server.replace_objects(build_base_objects(node).iter());
                let pod_cidrs = FAMILIES.map(|family| format_subnet(POD_CIDR, family));
                let args = [
                    format!("--master=http://{}", server.address),
                    "--kube-api-content-type=application/json".to_owned(),
                    format!("--hostname-override={name}"),
                    "--proxy-mode=nftables".to_owned(),
                    format!("--cluster-cidr={}", pod_cidrs.join(",")),
                    // This flag also applies to the nftables mode.
                    "--iptables-min-sync-period=200ms".to_owned(),
                    // The size of the conntrack table is a setting of the whole machine.
                    "--conntrack-max-per-core=0".to_owned(),
                    "--oom-score-adj=0".to_owned(),
                ];
                let log = lab.dir().join(format!("{name}.kube-proxy.log"));
                let process = namespace.spawn_process(kube_proxy.to_str().unwrap(), &args, &log);
                (node, process.unwrap(), server)
            };
            Proxies::KubeProxy(Machine::NODES.map(start).into())
        })
    }

    pub(crate) fn start_with_naru() -> Self {
        Self::start_with(|lab, cgroups| {
            let start = |node: Machine| {
                let server = ApiServer::start_in(lab.netns(&node.name()));
                server.replace_objects(build_base_objects_for_naru().iter());
                let kubeconfig = lab.dir().join(format!("{}.kubeconfig", node.name()));
                fs::write(&kubeconfig, server.format_kubeconfig()).unwrap();
                let options = AgentOptions::new(naru_tests::naru_binary())
                    .args(["--kubernetes", "--kubeconfig"])
                    .arg(kubeconfig)
                    .args(["--no-announce", "--cgroup"])
                    .arg(cgroups[&node].path());
                (lab.start_agent(&node.name(), options).unwrap(), server)
            };
            Proxies::Naru(Machine::NODES.map(start).into())
        })
    }

    fn start_with(start_proxies: impl FnOnce(&Lab, &BTreeMap<Machine, Cgroup>) -> Proxies) -> Self {
        let lab = network::build_network();
        let create_cgroup = |node: Machine| (node, lab.create_cgroup(&node.name()).unwrap());
        let cgroups = BTreeMap::from(Machine::NODES.map(create_cgroup));
        let workers = Machine::list_all().map(|machine| {
            let cgroup = machine.node().map(|node| &cgroups[&node]);
            (machine, Worker::spawn_on(&lab, machine, cgroup))
        });
        let mut cluster = Self {
            workers: workers.collect(),
            proxies: start_proxies(&lab, &cgroups),
            generation: 0,
            _lab: lab,
        };
        cluster.apply_objects(&[]);
        cluster
    }

    /// Replaces the cluster's Services and EndpointSlices, and waits until both nodes serve them.
    ///
    /// A sentinel Service shows that a proxy has begun to apply the objects. It is replaced a second
    /// time, because the proxy finishes that work, such as deleting conntrack entries, before it
    /// applies anything else.
    pub(crate) fn apply_objects(&mut self, objects: &[Value]) {
        for _ in 0..2 {
            let old_sentinel = build_sentinel(self.generation);
            self.generation = (self.generation + 1) % 200;
            let sentinel = build_sentinel(self.generation);
            self.publish_objects(&[objects, &sentinel.build_objects()].concat());
            let result = retry_until_ok(CONVERGENCE_TIMEOUT, || {
                self.check_node_port(&sentinel, None)?;
                self.check_node_port(&old_sentinel, Some(&Failure::Refused))
            });
            if let Err(problem) = result {
                panic!("a change is not applied: {problem}\n{}", self.read_logs());
            }
        }
    }

    fn publish_objects(&self, objects: &[Value]) {
        match &self.proxies {
            Proxies::KubeProxy(proxies) => {
                for (node, _, server) in proxies {
                    server.replace_objects(build_base_objects(*node).iter().chain(objects));
                }
            }
            Proxies::Naru(agents) => {
                for (_, server) in agents {
                    server.replace_objects(build_base_objects_for_naru().iter().chain(objects));
                }
            }
        }
    }

    /// Checks that a Service's node port answers, or fails as expected, on all nodes and in both
    /// families.
    fn check_node_port(
        &mut self,
        service: &Service,
        expected_failure: Option<&Failure>,
    ) -> Result<(), String> {
        let addresses = Machine::NODES.map(|node| FAMILIES.map(|family| node.address(family)));
        let tasks = addresses.as_flattened().iter().map(|address| {
            let target = Target {
                address: (*address, service.ports[0].node_port).into(),
                socket_kind: SocketKind::Tcp,
                is_large: false,
            };
            let task = Task::Sample {
                target,
                count: 1,
                keep_as: None,
            };
            (Machine::Outside, task)
        });
        let outcomes = self.run_tasks(&tasks.collect::<Vec<_>>());
        let mut results = outcomes.iter().flatten().map(|outcome| &outcome.result);
        match results.all(|result| result.as_ref().err() == expected_failure) {
            true => Ok(()),
            false => Err(format!("the sentinel at {addresses:?} gives {outcomes:?}")),
        }
    }

    /// Runs all tasks concurrently, each on its machine. Returns the outcomes of each task.
    pub(crate) fn run_tasks(&mut self, tasks: &[(Machine, Task)]) -> Vec<Vec<Outcome>> {
        for (machine, worker) in &mut self.workers {
            let own_tasks = tasks.iter().filter(|(client, _)| client == machine);
            let own_tasks: Vec<&Task> = own_tasks.map(|(_, task)| task).collect();
            let line = serde_json::to_string(&own_tasks).unwrap() + "\n";
            let stdin = worker.child.stdin.as_mut().unwrap();
            stdin.write_all(line.as_bytes()).unwrap();
        }
        let mut outcomes = BTreeMap::new();
        for (machine, worker) in &mut self.workers {
            let mut line = String::new();
            worker.stdout.read_line(&mut line).unwrap();
            assert!(!line.is_empty(), "the worker on {machine:?} has exited");
            let own_outcomes: Vec<Vec<Outcome>> = serde_json::from_str(&line).unwrap();
            outcomes.insert(*machine, own_outcomes.into_iter());
        }
        let take_next = |machine| outcomes.get_mut(machine).unwrap().next().unwrap();
        let machines = tasks.iter().map(|(machine, _)| machine);
        machines.map(take_next).collect()
    }

    fn read_logs(&self) -> String {
        match &self.proxies {
            Proxies::KubeProxy(proxies) => proxies.iter().map(|proxy| proxy.1.read_log()).collect(),
            Proxies::Naru(agents) => agents.iter().map(|(agent, _)| agent.read_log()).collect(),
        }
    }
}

// === impl Worker ===

impl Worker {
    fn spawn_on(lab: &Lab, machine: Machine, cgroup: Option<&Cgroup>) -> Self {
        // The servers need more files than the usual soft limit allows.
        let mut command = lab.netns(&machine.name()).command("prlimit");
        let mut child = command
            .arg("--nofile=8192")
            .arg(std::env::current_exe().unwrap())
            .env(MACHINE_VARIABLE, serde_json::to_string(&machine).unwrap())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        if let Some(cgroup) = cgroup {
            cgroup.add_process(child.id()).unwrap();
        }
        let stdout = BufReader::new(child.stdout.take().unwrap());
        Self { child, stdout }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // `wait` closes stdin, which ends the worker. The lab's cleanup kills one that is left.
        let _ = self.child.wait();
    }
}

/// Returns the objects that kube-proxy needs besides Services and EndpointSlices.
fn build_base_objects(node: Machine) -> [Value; 2] {
    let addresses =
        FAMILIES.map(|family| json!({"type": "InternalIP", "address": node.address(family)}));
    [
        json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": node.name()},
            "status": {"addresses": addresses},
        }),
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "ServiceCIDR",
            "metadata": {"name": "kubernetes"},
            "spec": {"cidrs": FAMILIES.map(|family| format_subnet(SERVICE_CIDR, family))},
        }),
    ]
}

/// Returns all Nodes, and a pool with the load balancer addresses.
fn build_base_objects_for_naru() -> [Value; 3] {
    let [[first_node, _], [second_node, _]] = Machine::NODES.map(build_base_objects);
    let pool = json!({
        "apiVersion": "metallb.io/v1beta1",
        "kind": "IPAddressPool",
        "metadata": {"name": "lan", "namespace": "naru-system"},
        "spec": {"addresses": ["172.20.0.0/14", "fd00::ac14:0/110"]},
    });
    [first_node, second_node, pool]
}

fn build_sentinel(generation: u8) -> Service {
    Service {
        slot: SLOTS,
        number: generation,
        is_deleted: false,
        service_type: ServiceType::NodePort,
        families: FAMILIES.into(),
        ports: vec![Port {
            number: 80,
            protocol: Protocol::Tcp,
            node_port: 32_000 + u16::from(generation),
            target_port: SENTINEL_TARGET_PORT,
            is_listed: true,
        }],
        entry_node: Machine::BridgeNode,
        has_external_ip: false,
        is_internal_policy_local: false,
        is_external_policy_local: false,
        has_affinity: false,
        source_ranges: Vec::new(),
        endpoints: [(Machine::BridgePodA, EndpointState::Ready)].into(),
    }
}
