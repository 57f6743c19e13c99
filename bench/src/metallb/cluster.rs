//! A Kubernetes cluster with one of the two load balancers, and what happens to it.

use std::{
    net::{Ipv4Addr, SocketAddrV4},
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use naru_lab::{
    KubeCluster, KubeOptions, KubeProxyMode, SourcePorts, Topology, UdpProber, retry_until_ok,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;

use super::{
    lost_requests::LostRequests,
    outage::{ARP_CLIENT, CLIENT, Outage},
};
use crate::{args::MetallbArgs, failover::wait_for_stable_vip_owner};

/// The node of the control plane and of the backends. Nothing happens to it, so an outage shows the load
/// balancer, and not the time that Kubernetes takes to notice a dead node.
const STABLE_NODE: &str = "nuc01";
const FIRST_VIP: Ipv4Addr = Ipv4Addr::new(192, 168, 56, 11);
const POOL: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: lan, namespace: NAMESPACE}
spec: {addresses: [192.168.56.11-192.168.56.29]}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: lan, namespace: NAMESPACE}
";
const SERVICE_PORT: u16 = 80;
const POD_PORT: u16 = 3000;
/// The pause before a new Service. kube-proxy delays a change until a second after the previous one.
const PAUSE_BEFORE_NEW_SERVICE: Duration = Duration::from_secs(3);
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Balancer {
    Naru,
    Metallb,
}

/// Something that happens to the node that announces a VIP.
#[derive(Clone, Copy)]
pub(super) enum Event {
    AgentKilled,
    Upgrade,
    NodeDies,
}

pub(super) struct Cluster {
    kube: KubeCluster,
    balancer: Balancer,
    vips: Vec<Ipv4Addr>,
}

// === impl Balancer ===

impl Balancer {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Naru => "Naru",
            Self::Metallb => "MetalLB",
        }
    }

    const fn namespace(self) -> &'static str {
        match self {
            Self::Naru => "naru-system",
            Self::Metallb => "metallb-system",
        }
    }

    const fn controller_deployment(self) -> &'static str {
        match self {
            Self::Naru => "naru-controller",
            Self::Metallb => "controller",
        }
    }

    /// Returns the DaemonSet of the agents, and the first words of their command line.
    const fn daemon_set_and_command(self) -> (&'static str, &'static [&'static str]) {
        match self {
            Self::Naru => ("daemonset/naru-agent", &["/naru", "agent"]),
            Self::Metallb => ("daemonset/speaker", &["/speaker"]),
        }
    }
}

// === impl Event ===

impl Event {
    /// The events of a round. The upgrade follows the kill, because new pods end the kubelet's back-off.
    pub(super) const ALL: [Self; 3] = [Self::AgentKilled, Self::Upgrade, Self::NodeDies];

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::AgentKilled => "The owner's agent is killed",
            Self::Upgrade => "The DaemonSet is rolled out again",
            Self::NodeDies => "The owner loses power",
        }
    }
}

// === impl Cluster ===

impl Cluster {
    /// Starts three nodes with `balancer`, a pool and three backends.
    pub(super) fn start(args: &MetallbArgs, balancer: Balancer) -> Result<Self> {
        let kube = KubeCluster::start(KubeOptions {
            topology: Topology::three_nodes_no_pods().with_client(ARP_CLIENT),
            kube_proxy: KubeProxyMode::Iptables,
            installs_naru: balancer == Balancer::Naru,
            ..KubeOptions::new(crate::naru_binary_path()?, &args.image, &args.control_plane)
        })?;
        if balancer == Balancer::Metallb {
            let manifest = args.control_plane.join("metallb/metallb-native.yaml");
            kube.control_plane()
                .kubectl(&["apply", "-f", &manifest.to_string_lossy()])?;
        }
        let labels = json!({"app": "web"});
        kube.control_plane().apply_objects(&[json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "web", "namespace": "default"},
            "spec": {"replicas": 3, "selector": {"matchLabels": labels}, "template": {
                "metadata": {"labels": labels},
                "spec": {"nodeName": STABLE_NODE, "containers": [{"name": "web", "image": "nest-server"}]},
            }},
        })])?;
        pin_controller_to_stable_node(&kube, balancer)?;
        // MetalLB's webhook answers some time after its pod is ready.
        let pool = POOL.replace("NAMESPACE", balancer.namespace());
        retry_until_ok(WAIT_TIMEOUT, || kube.apply_yaml(&pool))?;
        kube.kubectl("rollout status deployment/web --timeout=300s")?;
        let mut cluster = Self {
            kube,
            balancer,
            vips: Vec::new(),
        };
        cluster.wait_for_agents()?;
        // The first Service would include the election of the controller.
        cluster.time_new_service_ms()?;
        Ok(cluster)
    }

    pub(super) fn teardown(self) -> Result<()> {
        Ok(self.kube.teardown()?)
    }

    /// Creates a Service, and returns the time until a client has its first answer. Both balancers assign
    /// the lowest free address, so the client can ask it from the start.
    pub(super) fn time_new_service_ms(&mut self) -> Result<u64> {
        sleep(PAUSE_BEFORE_NEW_SERVICE);
        let number = self.vips.len() as u32;
        let vip = Ipv4Addr::from(u32::from(FIRST_VIP) + number);
        self.vips.push(vip);
        let (client, frontend) = (
            self.kube.lab().netns(CLIENT),
            SocketAddrV4::new(vip, SERVICE_PORT),
        );
        let (interval, start) = (Duration::from_millis(5), Instant::now());
        let requests = UdpProber::start(
            client,
            frontend.into(),
            interval,
            SourcePorts::NewPerProbe,
            start,
        );
        let accepted_at = self.kube.control_plane().apply_objects(&[json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": format!("web-{number}"), "namespace": "default"},
            "spec": {
                "type": "LoadBalancer",
                "selector": {"app": "web"},
                "ports": [
                    {"name": "udp", "port": SERVICE_PORT, "targetPort": POD_PORT, "protocol": "UDP"},
                    {"name": "tcp", "port": SERVICE_PORT, "targetPort": POD_PORT, "protocol": "TCP"},
                ],
            },
        })])?;
        let accepted_at = *accepted_at.first().context("the Service was not written")? - start;
        loop {
            let replies = requests
                .snapshot()
                .0
                .into_iter()
                .filter_map(|probe| probe.reply);
            if let Some(answered_at) = replies.map(|(at, _)| at).min() {
                return Ok(answered_at.saturating_sub(accepted_at).as_millis() as u64);
            }
            ensure!(start.elapsed() < WAIT_TIMEOUT, "{vip} does not answer");
            sleep(Duration::from_millis(200));
        }
    }

    /// Returns the process ID of the agent on a node that announces a VIP.
    pub(super) fn find_announcing_agent(&self) -> Result<u32> {
        let (_, owner) = self.find_vip_away_from_stable_node()?;
        self.find_agent(&owner)
    }

    /// Measures what clients see of `event`, and then waits until the cluster is whole again.
    pub(super) fn measure_outage(&self, event: Event) -> Result<Outage> {
        let (vip, owner) = self.find_vip_away_from_stable_node()?;
        let frontend = SocketAddrV4::new(vip, SERVICE_PORT);
        let outage = Outage::measure_during_event(self.kube.lab(), frontend, || match event {
            Event::AgentKilled => kill_and_await_restart(|| self.find_agent(&owner)),
            Event::Upgrade => self
                .run_rollout_command("restart")
                .and_then(|()| self.wait_for_agents()),
            Event::NodeDies => Ok(self.kube.power_off(&owner)?),
        })?;
        if self.kube.is_powered_off(&owner) {
            self.kube.power_on(&owner)?;
            retry_until_ok(WAIT_TIMEOUT, || self.find_agent(&owner))?;
        }
        self.wait_for_agents()?;
        Ok(outage)
    }

    /// Kills the server in one pod, and counts the requests that fail until the pod is ready again. The pods
    /// take turns, because the kubelet delays a container's second restart.
    pub(super) fn measure_killed_pod(&self, round: usize) -> Result<LostRequests> {
        let (vip, _) = self.find_vip_away_from_stable_node()?;
        let pods = self
            .kube
            .kubectl("get pods -l app=web -o jsonpath={.items[*].metadata.name}")?;
        let pod = pods
            .split_whitespace()
            .cycle()
            .nth(round)
            .context("the Deployment has no pod")?;
        let node = self.kube.node_cgroup(STABLE_NODE)?;
        let find_server = || {
            let pid = node.find_process(&["naru-lab", "pod", "--log", "--name", pod]);
            pid.with_context(|| format!("{pod}: no server runs"))
        };
        let client = self.kube.lab().netns(CLIENT);
        LostRequests::count_during_event(client, (vip, SERVICE_PORT).into(), || {
            kill_and_await_restart(find_server)?;
            self.kube
                .kubectl(&format!("wait --for=condition=Ready pod/{pod}"))?;
            Ok(())
        })
    }

    fn find_agent(&self, node: &str) -> Result<u32> {
        let (_, command) = self.balancer.daemon_set_and_command();
        let pid = self.kube.node_cgroup(node)?.find_process(command);
        pid.with_context(|| format!("{node}: no agent runs"))
    }

    fn wait_for_agents(&self) -> Result<()> {
        self.run_rollout_command("status --timeout=300s")
    }

    fn run_rollout_command(&self, command: &str) -> Result<()> {
        let (namespace, (daemon_set, _)) = (
            self.balancer.namespace(),
            self.balancer.daemon_set_and_command(),
        );
        self.kube
            .kubectl(&format!("-n {namespace} rollout {command} {daemon_set}"))?;
        Ok(())
    }

    /// Returns a VIP that a node other than [`STABLE_NODE`] announces, and that node.
    fn find_vip_away_from_stable_node(&self) -> Result<(Ipv4Addr, String)> {
        for &vip in &self.vips {
            let owner = wait_for_stable_vip_owner(self.kube.lab(), vip)?;
            if owner != STABLE_NODE {
                return Ok((vip, owner));
            }
        }
        bail!("{STABLE_NODE} announces every address")
    }
}

/// Kills a container's process, and waits until the kubelet has started another.
fn kill_and_await_restart(find_pid: impl Fn() -> Result<u32>) -> Result<()> {
    let pid = find_pid()?;
    kill(Pid::from_raw(pid.try_into()?), Signal::SIGKILL)
        .with_context(|| format!("killing process {pid}"))?;
    retry_until_ok(WAIT_TIMEOUT, || {
        ensure!(find_pid()? != pid, "process {pid} still runs");
        Ok(())
    })
}

/// Moves a controller away from the nodes that lose power, and waits for its rollout.
fn pin_controller_to_stable_node(kube: &KubeCluster, balancer: Balancer) -> Result<()> {
    let (namespace, deployment) = (balancer.namespace(), balancer.controller_deployment());
    let patch = json!({"spec": {"template": {"spec": {"nodeName": STABLE_NODE}}}});
    kube.kubectl(&format!(
        "-n {namespace} patch deployment {deployment} -p {patch}"
    ))?;
    kube.kubectl(&format!(
        "-n {namespace} rollout status deployment/{deployment} --timeout=300s"
    ))?;
    Ok(())
}
