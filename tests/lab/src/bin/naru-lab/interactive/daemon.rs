//! The process that owns a lab, and does what it is told.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, bail};
use naru_lab::KubeProxy;

use super::lab_info::{self, Record};
use super::managed_cluster::{self, Kept};
use super::output;
use super::protocol::{Reply, Request};
use super::{Parts, Wanted};

/// Makes the lab, and keeps it until it is told to take it down.
pub(super) fn run(naru: &Path, cluster: &Parts, wanted: &Wanted) -> anyhow::Result<()> {
    let name = wanted.name.text();
    let Some(_lock) = lab_info::lock(name)? else {
        bail!("a lab {name} already exists");
    };
    let kept = managed_cluster::make(naru, cluster, wanted)?;
    let record = Record::of(name, naru, &*kept)?;
    let listener =
        UnixListener::bind(&record.socket).with_context(|| record.socket.display().to_string())?;
    fs::set_permissions(&record.socket, fs::Permissions::from_mode(0o600))?;
    record.publish()?;
    for stream in listener.incoming() {
        let stream = stream.context("waiting for a command")?;
        let request = read(&stream);
        if let Ok(Request::Down) = request {
            let began = Instant::now();
            let removed = kept.teardown();
            let took = began.elapsed().as_secs_f64();
            let reply = removed.map(|()| format!("lab {name} is removed, {took:.1} s"));
            return answer(&stream, reply.map_err(Into::into));
        }
        // Who asked may be gone: that is no reason for the lab to end.
        let _ = answer(&stream, request.and_then(|it| act(&*kept, &it)));
    }
    Ok(())
}

fn read(stream: &UnixStream) -> anyhow::Result<Request> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

fn answer(mut stream: &UnixStream, reply: anyhow::Result<String>) -> anyhow::Result<()> {
    let reply: Reply = reply.map_err(|error| format!("{error:#}"));
    writeln!(stream, "{}", serde_json::to_string(&reply)?)?;
    Ok(())
}

fn act(kept: &dyn Kept, request: &Request) -> anyhow::Result<String> {
    Ok(match request {
        Request::Cut { node } => {
            kept.lab().cut(node)?;
            format!("{node}: the cable is unplugged")
        }
        Request::Heal { node } if kept.is_off(node) => {
            bail!("{node} has no power: `lab on {node}`")
        }
        Request::Heal { node } => {
            kept.lab().heal(node)?;
            format!("{node}: the cable is plugged in again")
        }
        Request::Off { node } => {
            kept.off(node)?;
            format!(
                "{node} has no power: its agent and pods have stopped, and its kernel state is \
                     gone"
            )
        }
        Request::On { node } if !kept.is_off(node) => bail!("{node} has power"),
        Request::On { node } => {
            let began = Instant::now();
            kept.on(node)?;
            let took = began.elapsed().as_secs_f64();
            format!("{node} is on again; its agent was ready after {took:.1} s")
        }
        Request::KubeProxy { mode } => {
            kept.set_kube_proxy(*mode)?;
            match mode {
                KubeProxy::None => "kube-proxy and its rules are removed".to_owned(),
                mode => format!("kube-proxy runs in {} mode", mode.name()),
            }
        }
        Request::Status => output::status(kept)?,
        Request::Down => String::new(),
    })
}
