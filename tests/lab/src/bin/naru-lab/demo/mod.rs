//! The demo: the balancer shown at work in six steps, each with what is expected of it.

mod report;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use naru_lab::{
    Agent, AgentOptions, Algorithm, Client, Connection, HeldOpen, Lab, LoadOptions, Manifests,
    PodSpec, ServiceSpec, Tally, Topology, UPLINK, until,
};
use serde_json::Value;

use report::{Report, counts, heading, in_order, of, picture};

/// Where the agent runs; two of the five pods are there too, so that both ways of
/// forwarding are used.
const NODE: &str = "nuc01";
/// How long a written manifest may take to be in force.
const IN_FORCE: Duration = Duration::from_secs(5);
/// So many connections that every pod has some, by Maglev too.
const OPEN: usize = 50;
/// A connection without a line for so long is dead.
const SILENT: Duration = Duration::from_secs(1);

/// Runs the demo; fails where an expectation did not hold.
pub(crate) fn run(naru: &Path, once: bool) -> anyhow::Result<()> {
    let began = Instant::now();
    let mut report = Report::default();

    heading(1, "The agent, with the eBPF program in it");
    let path = naru.display();
    let version = Command::new(naru).arg("--version").output();
    let version = version.with_context(|| {
        format!("{path} does not run; `cargo xtask run` builds it, or give its path with --naru")
    })?;
    let version = String::from_utf8_lossy(&version.stdout);
    println!("   {} ({path})", version.trim());

    heading(2, "A LAN with three nodes, a client and five pods");
    let lab = Lab::build(Topology::nuc())?;
    let id = lab.id().to_owned();
    println!("{}", picture(lab.topology()));
    let took = began.elapsed().as_secs_f64();
    println!("   Namespaces naru-{id}-*, made in {took:.1} s.");

    let stay = !once && std::io::stdout().is_terminal();
    if let Err(error) = steps(&lab, naru, stay, &mut report) {
        let error = format!("{error:#}");
        report.expect("the demo comes to its end", "yes", error, false);
    }
    let removed = lab.teardown();
    let left = naru_lab::left_of(&id)?.len();
    let seen = match removed {
        Ok(()) => format!("{left} things left"),
        Err(error) => error.to_string(),
    };
    println!();
    report.expect("everything is removed", "0 things left", seen, left == 0);
    println!("   {:.0} s in all.", began.elapsed().as_secs_f64());
    report.finish()
}

/// Steps three to six.
fn steps(lab: &Lab, naru: &Path, stay: bool, report: &mut Report) -> anyhow::Result<()> {
    heading(3, "The agent on nuc01, with ordinary Kubernetes YAML");
    let service = ServiceSpec::nest_server();
    let manifests = Manifests::create(lab.dir().join("manifests"))?;
    manifests.service(&service)?;
    manifests.endpoints(&service, &lab.topology().pods)?;
    let yaml = service.yaml().replace('\n', "\n     ");
    println!("     {}", yaml.trim_end());
    println!("   and an EndpointSlice with the five pods.");
    let began = Instant::now();
    let agent = lab.agent(NODE, AgentOptions::new(naru).manifests(&manifests))?;
    let took = began.elapsed().as_millis();
    println!("   The agent is ready after {took} ms.");
    let demo = Demo {
        lab,
        service,
        manifests,
        agent,
        client: lab.client(),
    };

    heading(4, "The client asks");
    demo.arp(report)?;
    demo.distribution(report)?;
    heading(5, "A pod dies; then the agent dies");
    let to = (demo.service.address, demo.service.port).into();
    let open = HeldOpen::open(demo.client.namespace(), to, OPEN)?;
    let victim = demo.pod_dies(&open, report)?;
    demo.agent_dies(&open, &victim, report)?;
    drop(open);
    heading(6, if stay { "Live" } else { "The end" });
    if stay {
        let background = LoadOptions {
            connections: 2,
            pause: Duration::from_millis(10),
            limit: Duration::MAX,
            ..LoadOptions::default()
        };
        let load = demo.client.load(&demo.service.url("/"), background);
        let shown = demo.agent.command(&["top"]).status();
        report.expect_all_answered("requests while `naru top` was shown", &load.stop()?);
        shown?;
    }
    demo.agent.detach()?;
    println!("   The agent is stopped and detached.");
    Ok(())
}

struct Demo<'lab> {
    lab: &'lab Lab,
    service: ServiceSpec,
    manifests: Manifests,
    agent: Agent,
    client: Client,
}

impl Demo<'_> {
    fn arp(&self, report: &mut Report) -> anyhow::Result<()> {
        let mac = |bytes: [u8; 6]| bytes.map(|byte| format!("{byte:02x}")).join(":");
        let expected = mac(self.lab.node(NODE).mac(UPLINK)?);
        let seen = self.client.resolve(self.service.address.into());
        let seen = seen.map_or_else(|error| error.to_string(), mac);
        let held = seen == expected;
        let what = format!("{} resolves by ARP to {NODE}", self.service.address);
        report.expect(what, expected, seen, held);
        Ok(())
    }

    /// Ten requests by round robin, a thousand by Maglev.
    fn distribution(&self, report: &mut Report) -> anyhow::Result<()> {
        let url = self.service.url("/");
        println!("   Ten requests, each on a connection of its own:");
        let ten = self.client.many(&url, 10)?;
        let order = in_order(&ten);
        for (number, pod) in order.iter().enumerate() {
            println!("   {:>4}  {pod}", number + 1);
        }
        let in_turn = Tally::of(&ten);
        let pods = &self.lab.topology().pods;
        let twice = pods.iter().all(|pod| of(&in_turn, &pod.name) == 2);
        let turns = order[..5] == order[5..];
        let seen = match (twice, turns) {
            (true, true) => "twice each, in turn".to_owned(),
            (true, false) => "twice each, in another order".to_owned(),
            _ => spread(&in_turn, pods),
        };
        let what = "ten requests by round robin";
        report.expect(what, "twice each, in turn", seen, twice && turns);

        println!("\n   Now the annotation naru.dev/algorithm: maglev, and a thousand requests.");
        let maglev = self.service.clone().by(Algorithm::Maglev);
        self.manifests.service(&maglev)?;
        self.in_force("the service is balanced by Maglev", || {
            let services = self.agent.json(&["services"])?;
            Ok(services[0]["algorithm"] == Algorithm::Maglev.name())
        })?;
        let hashed = Tally::of(&self.client.many(&url, 1000)?);
        let tallies = [("round robin", &in_turn), ("Maglev", &hashed)];
        println!("{}", counts(self.lab.topology(), &tallies));
        report.expect_all_answered("a thousand requests by Maglev", &hashed);
        let everyone = pods.iter().all(|pod| of(&hashed, &pod.name) > 0);
        let seen = spread(&hashed, pods);
        report.expect("pods that Maglev uses", "all five", seen, everyone);
        Ok(())
    }

    /// Kills a pod that has connections, on another node than the agent's.
    fn pod_dies(&self, open: &HeldOpen, report: &mut Report) -> anyhow::Result<PodSpec> {
        let connections = open.so_far();
        println!("   Open connections: {}", by_pod(&connections));
        let pods = &self.lab.topology().pods;
        let used = |pod: &&PodSpec| connections.iter().any(|it| it.pod == pod.name);
        let victim = pods.iter().filter(|pod| pod.node != NODE).find(used);
        let victim = victim.context("no connection goes to a pod on another node")?;
        println!(
            "   {} on {} is killed and taken out of the EndpointSlice.",
            victim.name, victim.node
        );
        self.lab.pod(&victim.name).kill()?;
        let left = pods.iter().filter(|pod| *pod != victim);
        self.manifests.endpoints(&self.service, left)?;
        self.in_force("the dead pod is no backend", || {
            let backends = self.agent.json(&["backends"])?;
            let mut backends = backends.as_array().into_iter().flatten();
            // The agent may list it while it drains.
            let is_ready = |it: &Value| it["name"] == victim.name && it["condition"] == "ready";
            Ok(!backends.any(is_ready))
        })?;

        let after = Tally::of(&self.client.many(&self.service.url("/"), 300)?);
        report.expect_all_answered("requests after the change", &after);
        let late = of(&after, &victim.name);
        report.expect("answers of the dead pod", 0, late, late == 0);
        sleep(SILENT);
        expect_alive(
            "connections to the other pods live on",
            open,
            victim,
            report,
        );
        Ok(victim.clone())
    }

    /// Kills the agent while requests are made, and starts it again.
    fn agent_dies(
        &self,
        open: &HeldOpen,
        gone: &PodSpec,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        println!("\n   Requests on four connections at a time; the agent is killed (SIGKILL).");
        let url = self.service.url("/");
        let load = self.client.load(&url, LoadOptions::default());
        sleep(Duration::from_secs(1));
        self.agent.kill()?;
        let killed = load.so_far().ok;
        sleep(Duration::from_secs(2));
        let alone = load.so_far().ok - killed;
        println!("   {alone} answers without any agent; now it starts again.");
        let restarted = self.agent.restart();
        sleep(Duration::from_secs(1));
        let tally = load.stop()?;
        restarted?;
        let slowest = tally.slowest.as_millis();
        println!("   The slowest answer took {slowest} ms.");
        report.expect_all_answered("requests while the agent was killed and restarted", &tally);
        expect_alive(
            "connections live on under the new agent",
            open,
            gone,
            report,
        );
        Ok(())
    }

    /// Waits until a change is in force, and tells how long that took.
    fn in_force(&self, what: &str, so: impl Fn() -> naru_lab::Result<bool>) -> anyhow::Result<()> {
        let began = Instant::now();
        until(IN_FORCE, || match so()? {
            true => Ok(()),
            false => bail!("{IN_FORCE:?} after the manifest was written, not yet: {what}"),
        })?;
        println!("   In force after {} ms.", began.elapsed().as_millis());
        Ok(())
    }
}

/// Expects all connections to live but those of a pod that is gone.
fn expect_alive(what: &str, open: &HeldOpen, gone: &PodSpec, report: &mut Report) {
    let mut others = open.so_far();
    others.retain(|it| it.pod != gone.name);
    println!("   Open connections: {}", by_pod(&others));
    let dead: Vec<&Connection> = others.iter().filter(|it| !it.is_alive(SILENT)).collect();
    let (all, alive) = (others.len(), others.len() - dead.len());
    report.expect(what, format!("all {all}"), alive, dead.is_empty());
    for connection in dead {
        let why = connection.ended.as_deref().unwrap_or("silent");
        println!("     to {}: {why}", connection.pod);
    }
}

/// Living connections of all, by pod.
fn by_pod(open: &[Connection]) -> String {
    let mut pods: BTreeMap<&str, u32> = BTreeMap::new();
    for connection in open {
        *pods.entry(&connection.pod).or_default() += u32::from(connection.is_alive(SILENT));
    }
    let counts = pods.iter().map(|(pod, alive)| format!("{pod} {alive}"));
    counts.collect::<Vec<_>>().join(", ")
}

/// From the least used pod to the most used.
fn spread(tally: &Tally, pods: &[PodSpec]) -> String {
    let counts = || pods.iter().map(|pod| of(tally, &pod.name));
    let used = counts().filter(|count| *count > 0).count();
    let (least, most) = (counts().min().unwrap_or(0), counts().max().unwrap_or(0));
    format!("{used} of {}, {least} to {most} requests each", pods.len())
}
