//! The daemon that owns an interactive lab and executes requests from the `lab` subcommands.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use naru_lab::KubeProxyMode;

use super::lab_info::{self, LabInfo};
use super::managed_cluster::{self, ManagedCluster};
use super::output;
use super::protocol::{Reply, Request};
use super::scenario::ScenarioLab;
use super::{KubernetesFiles, LabConfig};

/// Creates the lab and serves requests on a Unix socket until it receives `Down`.
pub(super) fn run(
    naru: &Path,
    kubernetes_files: &KubernetesFiles,
    config: &LabConfig,
) -> anyhow::Result<()> {
    let name = config.name.as_str();
    let Some(_lock) = lab_info::try_lock_daemon(name)? else {
        bail!("a lab {name} already exists");
    };
    let cluster = match config.scenario()? {
        Some(scenario) => Box::new(ScenarioLab::start(scenario, naru)?),
        None => managed_cluster::start_cluster(naru, kubernetes_files, config)?,
    };
    let info = LabInfo::from_cluster(name, naru, &*cluster)?;
    let listener =
        UnixListener::bind(&info.socket).with_context(|| info.socket.display().to_string())?;
    fs::set_permissions(&info.socket, fs::Permissions::from_mode(0o600))?;
    info.save()?;
    for stream in listener.incoming() {
        let stream = stream.context("waiting for a command")?;
        let request = read_request(&stream);
        if let Ok(Request::Down) = request {
            let start_time = Instant::now();
            let removed = cluster.teardown();
            let elapsed = start_time.elapsed().as_secs_f64();
            let reply = removed.map(|()| format!("lab {name} is removed, {elapsed:.1} s"));
            return write_reply(&stream, reply.map_err(Into::into));
        }
        // Ignore write errors: a client that has disconnected must not stop the lab.
        let _ = write_reply(
            &stream,
            request.and_then(|request| handle_request(&*cluster, &request)),
        );
    }
    Ok(())
}

fn read_request(stream: &UnixStream) -> anyhow::Result<Request> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

fn write_reply(mut stream: &UnixStream, reply: anyhow::Result<String>) -> anyhow::Result<()> {
    let reply: Reply = reply.map_err(|error| format!("{error:#}"));
    writeln!(stream, "{}", serde_json::to_string(&reply)?)?;
    Ok(())
}

fn handle_request(cluster: &dyn ManagedCluster, request: &Request) -> anyhow::Result<String> {
    Ok(match request {
        Request::Cut { node } => {
            cluster.lab().unplug_cable(node)?;
            format!("{node}: the cable is unplugged")
        }
        Request::Heal { node } if cluster.is_powered_off(node) => {
            bail!("{node} has no power: `lab on {node}`")
        }
        Request::Heal { node } => {
            cluster.lab().replug_cable(node)?;
            format!("{node}: the cable is plugged in again")
        }
        Request::Off { node } => {
            cluster.power_off(node)?;
            format!(
                "{node} has no power: its agent and pods have stopped, and its kernel state is \
                     gone"
            )
        }
        Request::On { node } if !cluster.is_powered_off(node) => bail!("{node} has power"),
        Request::On { node } => {
            let start_time = Instant::now();
            cluster.power_on(node)?;
            let elapsed = start_time.elapsed().as_secs_f64();
            format!("{node} is on again; its agent was ready after {elapsed:.1} s")
        }
        Request::KubeProxy { mode } => {
            cluster.set_kube_proxy(*mode)?;
            match mode {
                KubeProxyMode::None => "kube-proxy and its rules are removed".to_owned(),
                mode => format!("kube-proxy runs in {} mode", mode.name()),
            }
        }
        Request::Event { seconds } => cluster.run_event(Duration::from_secs(*seconds))?,
        Request::Status => output::format_status(cluster)?,
        Request::Down => String::new(),
    })
}
