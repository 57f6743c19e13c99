//! One turn of a candidate: it starts, idles, and follows changes.

use std::{
    fs::{self, Permissions},
    net::Ipv4Addr,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use naru_lab::{Agent, AgentOptions, Cgroup, ControlPlane, Endpoint, Process, http_get};
use serde_json::Value;

use super::objects::{build_idle_service, build_node, build_service, build_slice};
use crate::{
    args::ClusterArgs,
    rounds::median,
    update::{
        scale::read_anon_and_peak_rss_mib,
        testbed::{NODE, Testbed},
    },
};

/// The machine that runs the control plane and the client.
const CLIENT: &str = "client";
/// The name and the node port of the Service whose endpoint changes.
const PROBED: (&str, u16) = ("probed", 30_080);
/// The names and the node ports of the Services that are created in each turn.
const ADDED: [(&str, u16); 3] = [("first", 30_081), ("second", 30_082), ("third", 30_083)];
const CHANGES_PER_TURN: usize = 10;
/// The time between a change's first answer and the next change, in which deferred work is done.
const PAUSE_BETWEEN_CHANGES: Duration = Duration::from_millis(200);
/// The time after the first answer that still counts as part of the start.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The time over which the CPU time without changes is measured.
const IDLE_TIME: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);
/// The pause between two requests, as a fraction of the time waited so far. It is the resolution of the
/// measurement, and keeps the client from taking CPU time from a slow candidate.
const RESOLUTION: f64 = 0.02;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy)]
pub(super) enum Candidate {
    Naru,
    KubeProxy,
}

/// The results of one turn. CPU times include child processes, such as `nft`.
pub(super) struct Sample {
    pub(super) start_s: f64,
    pub(super) start_cpu_s: f64,
    pub(super) idle_cpu_ms_per_s: f64,
    /// The median over the changes of the turn.
    pub(super) change_ms: f64,
    /// The mean over the changes of the turn, less the CPU time that the candidate needs without them.
    pub(super) change_cpu_ms: f64,
    pub(super) new_service_ms: f64,
    pub(super) memory_mib: f64,
}

/// A node with two pods, and a machine with the API server.
pub(super) struct Cluster {
    // Fields drop in declaration order, so the control plane ends before the lab is removed.
    control_plane: ControlPlane,
    testbed: Testbed,
    node_address: Ipv4Addr,
    /// The cgroup that counts the CPU time of the running candidate.
    cgroup: Cgroup,
    agent_options: AgentOptions,
    kube_proxy: PathBuf,
    pods: Vec<Endpoint>,
    service_count: usize,
    endpoints_per_service: usize,
}

enum Running {
    Naru(Box<Agent>),
    KubeProxy(Process),
}

// === impl Cluster ===

impl Cluster {
    pub(super) fn start(args: &ClusterArgs) -> Result<Self> {
        let testbed = Testbed::build(2)?;
        let (lab, topology) = (&testbed.lab, testbed.lab.topology());
        let control_plane = ControlPlane::start_without_controllers(
            &args.control_plane,
            lab.netns(CLIENT).clone(),
            topology.machine_address(CLIENT)?,
            &lab.dir().join("control-plane"),
        )?;
        let node_address = topology.machine_address(NODE)?;
        control_plane.apply_yaml(&build_node(node_address).to_string())?;
        control_plane.apply_objects(&[build_service(PROBED.0, Some(PROBED.1))])?;
        let (cgroup, gossip_key) = (lab.create_cgroup(NODE)?, lab.dir().join("gossip.key"));
        fs::write(&gossip_key, "the key of a group that has one member")?;
        fs::set_permissions(&gossip_key, Permissions::from_mode(0o600))?;
        // These are the options of the DaemonSet.
        let agent_options = AgentOptions::new(crate::select_naru_binary(args.naru.as_deref())?)
            .with_launcher(cgroup.build_launcher())
            .args(["--kubernetes", "--replace-kube-proxy=auto", "--kubeconfig"])
            .arg(control_plane.kubeconfig_path())
            .arg("--gossip-key")
            .arg(gossip_key)
            .arg("--cgroup")
            .arg(cgroup.path());
        let pods = testbed.permanent_backend_pods();
        Ok(Self {
            pods: pods.iter().map(Endpoint::from).collect(),
            kube_proxy: args.control_plane.join("kube-proxy"),
            control_plane,
            testbed,
            node_address,
            cgroup,
            agent_options,
            service_count: 1,
            endpoints_per_service: args.endpoints.into(),
        })
    }

    /// Adds idle Services until there are `count`.
    pub(super) fn grow_to(&mut self, count: usize) -> Result<()> {
        let objects = (self.service_count..count)
            .flat_map(|number| build_idle_service(number, self.endpoints_per_service));
        self.control_plane
            .apply_objects(&objects.collect::<Vec<_>>())?;
        self.service_count = count;
        Ok(())
    }

    pub(super) fn teardown(self) -> Result<()> {
        drop(self.control_plane);
        Ok(self.testbed.lab.teardown()?)
    }

    pub(super) fn measure_turn(&self, candidate: Candidate) -> Result<Sample> {
        let services = ADDED.iter().chain([&PROBED]);
        let slices: Vec<_> = services
            .map(|(name, _)| build_slice(name, &self.pods[..1]))
            .collect();
        self.control_plane.apply_objects(&slices)?;
        let ((running, start), start_cpu) = self.measure_cpu_time(|| {
            let started_at = Instant::now();
            let (running, answered_at) =
                self.run_until_answer(PROBED.1, &self.pods[0], || self.start_candidate(candidate))?;
            sleep(SETTLE_TIME);
            Ok((running, answered_at - started_at))
        })?;
        let ((), idle_cpu) = self.measure_cpu_time(|| {
            sleep(IDLE_TIME);
            Ok(())
        })?;
        let idle_share = idle_cpu.div_duration_f64(IDLE_TIME);
        let changes_began_at = Instant::now();
        let (latencies_ms, changes_cpu) = self.measure_cpu_time(|| self.time_endpoint_changes())?;
        let changes_cpu =
            changes_cpu.saturating_sub(changes_began_at.elapsed().mul_f64(idle_share));
        let [memory_mib, _] = read_anon_and_peak_rss_mib(running.process())?;
        let new_service_ms = median(&self.time_new_services()?);
        self.stop_candidate(running)?;
        let deletion = [
            ["delete", "service", "--wait=false"],
            ADDED.map(|(name, _)| name),
        ];
        self.control_plane.kubectl(deletion.as_flattened())?;
        Ok(Sample {
            start_s: start.as_secs_f64(),
            start_cpu_s: start_cpu.as_secs_f64(),
            idle_cpu_ms_per_s: idle_share * 1e3,
            change_ms: median(&latencies_ms),
            change_cpu_ms: changes_cpu.as_secs_f64() * 1e3 / CHANGES_PER_TURN as f64,
            new_service_ms,
            memory_mib,
        })
    }

    fn measure_cpu_time<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<(T, Duration)> {
        let before = self.cgroup.read_cpu_time()?;
        let result = work()?;
        Ok((result, self.cgroup.read_cpu_time()? - before))
    }

    /// Replaces the only endpoint of the probed Service again and again. Returns the latencies.
    fn time_endpoint_changes(&self) -> Result<Vec<f64>> {
        let pods = self.pods.iter().cycle().skip(1).take(CHANGES_PER_TURN);
        pods.map(|pod| {
            let slice = build_slice(PROBED.0, std::slice::from_ref(pod));
            let latency_ms = self.time_write_ms(&slice, PROBED.1, pod);
            sleep(PAUSE_BETWEEN_CHANGES);
            latency_ms
        })
        .collect()
    }

    fn time_new_services(&self) -> Result<Vec<f64>> {
        let latencies_ms = ADDED.into_iter().map(|(name, node_port)| {
            sleep(PAUSE_BETWEEN_CHANGES);
            self.time_write_ms(
                &build_service(name, Some(node_port)),
                node_port,
                &self.pods[0],
            )
        });
        latencies_ms.collect()
    }

    /// Writes `object`, and returns the time until `pod` answers at `node_port`.
    fn time_write_ms(&self, object: &Value, node_port: u16, pod: &Endpoint) -> Result<f64> {
        let write = || Ok(self.control_plane.apply_object_after_handshake(object)?);
        let (sent_at, answered_at) = self.run_until_answer(node_port, pod, write)?;
        Ok((answered_at - sent_at).as_secs_f64() * 1e3)
    }

    /// Runs `action` while the client asks `node_port`. Also returns the time of `pod`'s first answer.
    fn run_until_answer<T>(
        &self,
        node_port: u16,
        pod: &Endpoint,
        action: impl FnOnce() -> Result<T>,
    ) -> Result<(T, Instant)> {
        let url = format!("http://{}:{node_port}/", self.node_address);
        let client = self.testbed.lab.netns(CLIENT);
        let has_failed = AtomicBool::new(false);
        let wait = || wait_for_answer(&url, &pod.pod, &has_failed);
        thread::scope(|scope| {
            let asking = scope.spawn(|| client.run_inside(wait));
            let result = action().inspect_err(|_| has_failed.store(true, Relaxed))?;
            let answer = asking
                .join()
                .map_err(|_| anyhow!("the client has failed"))?;
            Ok((result, answer??))
        })
    }

    fn start_candidate(&self, candidate: Candidate) -> Result<Running> {
        let lab = &self.testbed.lab;
        if let Candidate::Naru = candidate {
            let agent = lab.start_agent(NODE, self.agent_options.clone())?;
            return Ok(Running::Naru(Box::new(agent)));
        }
        let mut words = self.cgroup.build_launcher();
        words.extend([
            self.kube_proxy.display().to_string(),
            format!(
                "--kubeconfig={}",
                self.control_plane.kubeconfig_path().display()
            ),
            format!("--hostname-override={NODE}"),
            "--proxy-mode=nftables".to_owned(),
            // By default kube-proxy would delay a change until a second after the previous one.
            "--iptables-min-sync-period=1ms".to_owned(),
            // The size of the conntrack table is a setting of the whole machine.
            "--conntrack-max-per-core=0".to_owned(),
            "--oom-score-adj=0".to_owned(),
        ]);
        let (program, args) = words.split_first().context("the launcher is empty")?;
        let log = lab.dir().join("kube-proxy.log");
        let process = lab.netns(NODE).spawn_process(program, args, &log)?;
        Ok(Running::KubeProxy(process))
    }

    /// Ends the candidate, and removes what it has left in the kernel.
    fn stop_candidate(&self, running: Running) -> Result<()> {
        match running {
            Running::Naru(agent) => agent.detach()?,
            Running::KubeProxy(process) => {
                process.kill()?;
                let node = self.testbed.lab.netns(NODE);
                node.run_shell("nft flush ruleset; conntrack --flush 2>&1")?;
            }
        }
        Ok(())
    }
}

// === impl Running ===

impl Running {
    fn process(&self) -> &Process {
        match self {
            Self::Naru(agent) => agent,
            Self::KubeProxy(process) => process,
        }
    }
}

fn wait_for_answer(url: &str, pod: &str, is_cancelled: &AtomicBool) -> Result<Instant> {
    let started_at = Instant::now();
    while !http_get(url, REQUEST_TIMEOUT).is_ok_and(|response| response.pod == pod) {
        let waited = started_at.elapsed();
        ensure!(
            waited < ANSWER_TIMEOUT && !is_cancelled.load(Relaxed),
            "{url}: {pod} does not answer"
        );
        sleep(waited.mul_f64(RESOLUTION));
    }
    Ok(Instant::now())
}
