//! The processes that are the pods.

use std::net::{SocketAddr, TcpStream};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::ip_families::twin;
use crate::netns::NetNs;
use crate::nginx;
use crate::process::Process;
use crate::topology::{PodKind, PodSpec};

/// How long a pod may take to serve.
const PATIENCE: Duration = Duration::from_secs(10);

/// A server in its namespace. Its address and links stay while it is down.
#[derive(Debug)]
pub struct Pod {
    spec: PodSpec,
    namespace: NetNs,
    program: PathBuf,
    process: Process,
}

/// One that is asked to end serves for two more seconds and finishes what it has begun.
impl Deref for Pod {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl Pod {
    pub(crate) fn new(spec: PodSpec, namespace: NetNs, program: &Path, dir: &Path) -> Self {
        let log = dir.join(format!("{}.log", spec.name));
        Self {
            process: Process::new(format!("pod {}", spec.name), log),
            spec,
            namespace,
            program: program.to_owned(),
        }
    }

    /// What it was made from.
    pub fn spec(&self) -> &PodSpec {
        &self.spec
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Its namespace.
    pub fn namespace(&self) -> &NetNs {
        &self.namespace
    }

    /// Starts it again (nothing happens where it runs); returns when it serves.
    pub fn start(&self) -> Result<()> {
        self.launch()?;
        self.wait_serving()
    }

    /// Starts the process, where it does not run, without waiting for it to serve.
    pub(crate) fn launch(&self) -> Result<()> {
        match self.is_running() {
            true => Ok(()),
            false => self.process.launch(&mut self.server()?),
        }
    }

    /// Waits until it serves, seen from its own namespace.
    pub(crate) fn wait_serving(&self) -> Result<()> {
        let to = SocketAddr::from((self.spec.address, self.spec.port));
        let connect = || TcpStream::connect_timeout(&to, Duration::from_millis(200));
        let serves = || connect().map(drop).map_err(Error::io(to));
        self.namespace.enter(|| self.wait_ready(PATIENCE, serves))?
    }

    fn server(&self) -> Result<Command> {
        let PodSpec {
            name,
            address,
            port,
            kind,
            ..
        } = &self.spec;
        let echo = |address: &str| {
            let args = format!("pod --name {name} --listen {address}:{port}");
            (self.program.as_path(), args)
        };
        let (program, args) = match kind {
            PodKind::Echo => echo(&address.to_string()),
            PodKind::EchoDual => echo(&format!("[{}]:{port} --listen {address}", twin(*address))),
            PodKind::EchoAny => echo("0.0.0.0"),
            PodKind::Http => {
                let config = self.log_file().with_extension("conf");
                // At every address that is routed to the pod.
                nginx::write(&config, name, &port.to_string(), false)?;
                let args = format!("-e stderr -c {}", config.display());
                (Path::new("nginx"), args)
            }
            PodKind::Dns => {
                let args = format!(
                    "--no-daemon --no-resolv --no-hosts --bind-interfaces --conf-file=/dev/null \
                     --pid-file= --user=root --port={port} --listen-address={address} \
                     --txt-record=who.test,{name} --host-record=who.test,{address}"
                );
                (Path::new("dnsmasq"), args)
            }
        };
        let mut command = self.namespace.command(program);
        command.args(args.split(' '));
        Ok(command)
    }
}
