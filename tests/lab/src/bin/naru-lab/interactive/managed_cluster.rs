//! What a keeper keeps: a LAN with manifests, or a cluster of Kubernetes.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context, bail};
use comfy_table::{Table, presets::NOTHING};
use naru_lab::{
    Algorithm, Cluster, ClusterOptions, Condition, Kube, KubeOptions, KubeProxy, Lab, Protocol,
    Result, ServiceSpec, tutorial_services,
};

use super::{Parts, Wanted};

/// A lab with an agent on every node.
pub(super) trait Kept {
    fn lab(&self) -> &Lab;
    /// The number of the agent's process on a node, while it runs.
    fn agent(&self, node: &str) -> Result<Option<u32>>;
    /// By which `naru` reaches it.
    fn environment(&self, node: &str) -> Result<BTreeMap<String, PathBuf>>;
    /// The file of its log, unless the cluster keeps that.
    fn log(&self, node: &str) -> Option<PathBuf>;
    /// The file that takes processes in, where those of a node have a cgroup.
    fn cgroup(&self, node: &str) -> Option<PathBuf>;
    fn is_off(&self, node: &str) -> bool;
    fn off(&self, node: &str) -> Result<()>;
    fn on(&self, node: &str) -> Result<()>;
    fn set_kube_proxy(&self, mode: KubeProxy) -> anyhow::Result<()>;
    /// What is served, and by whom, for people.
    fn services(&self) -> Result<String>;
    /// An address that is served, and its port.
    fn served(&self) -> SocketAddr;
    /// How to reach the API server, and where `kubectl` is.
    fn kubernetes(&self) -> Option<(PathBuf, PathBuf)>;
    fn teardown(self: Box<Self>) -> Result<()>;
}

/// Makes what is wanted.
pub(super) fn make(naru: &Path, cluster: &Parts, wanted: &Wanted) -> anyhow::Result<Box<dyn Kept>> {
    if wanted.kubernetes {
        return Ok(Box::new(kubernetes(naru, cluster, wanted)?));
    }
    let options = ClusterOptions::new(naru)
        .owner(wanted.owner())
        .services(services());
    Ok(Box::new(Cluster::start(wanted.topology(), &options)?))
}

/// The tutorial's service by both transports, and two more addresses: one by Maglev with
/// direct server return, one as users without pools of their own have it.
fn services() -> Vec<ServiceSpec> {
    let [tcp, udp] = tutorial_services();
    let more = |name: &str, last: u8| ServiceSpec {
        name: name.to_owned(),
        address: [192, 168, 56, last].into(),
        ..tcp.clone()
    };
    let maglev = more("nest-maglev", 12)
        .by(Algorithm::Maglev)
        .annotated("naru.dev/mode", "dsr");
    vec![tcp.clone(), udp, maglev, more("nest-third", 13)]
}

impl Kept for Cluster {
    fn lab(&self) -> &Lab {
        self.lab()
    }

    fn agent(&self, node: &str) -> Result<Option<u32>> {
        Ok(self.agent(node)?.pid())
    }

    fn environment(&self, node: &str) -> Result<BTreeMap<String, PathBuf>> {
        Ok(self.agent(node)?.environment())
    }

    fn log(&self, node: &str) -> Option<PathBuf> {
        Some(self.agent(node).ok()?.log_file().to_owned())
    }

    fn cgroup(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn is_off(&self, node: &str) -> bool {
        self.condition(node) == Condition::Off
    }

    fn off(&self, node: &str) -> Result<()> {
        self.off(node)
    }

    fn on(&self, node: &str) -> Result<()> {
        self.on(node)
    }

    fn set_kube_proxy(&self, _: KubeProxy) -> anyhow::Result<()> {
        bail!("this lab has no cluster for kube-proxy: create one with `lab up nuc --kubernetes`")
    }

    fn services(&self) -> Result<String> {
        let mut addresses = table(&["SERVICE", "ADDRESS", "OWNER"]);
        for service in self.services() {
            let owners = match &self.owners(service.address)?[..] {
                [] => "nobody".to_owned(),
                owners => owners.join(" and "),
            };
            let udp = if service.protocol == Protocol::Udp {
                "/udp"
            } else {
                ""
            };
            let frontend = format!("{}:{}{udp}", service.address, service.port);
            addresses.add_row([&service.name, &frontend, &owners]);
        }
        Ok(addresses.to_string())
    }

    fn served(&self) -> SocketAddr {
        let first = &self.services()[0];
        (first.address, first.port).into()
    }

    fn kubernetes(&self) -> Option<(PathBuf, PathBuf)> {
        None
    }

    fn teardown(self: Box<Self>) -> Result<()> {
        (*self).teardown()
    }
}

/// The addresses of the class room's pool.
const POOL: [Ipv4Addr; 2] = [
    Ipv4Addr::new(192, 168, 56, 11),
    Ipv4Addr::new(192, 168, 56, 20),
];

/// The tutorial's Deployment behind the first of them.
const OBJECTS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: nest-server, namespace: default}
spec:
  replicas: 5
  selector: {matchLabels: {app: nest-server}}
  template:
    metadata: {labels: {app: nest-server}}
    spec: {containers: [{name: nest-server, image: nest-server, ports: [{containerPort: 3000}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: nest-server, namespace: default}
spec:
  type: LoadBalancer
  loadBalancerIP: POOL
  selector: {app: nest-server}
  ports: [{port: 80, targetPort: 3000}]
";

fn kubernetes(naru: &Path, cluster: &Parts, wanted: &Wanted) -> anyhow::Result<Kube> {
    let plane = cluster.control_plane.as_ref();
    let plane = plane.context("--kubernetes needs --control-plane")?;
    let image = cluster.image.as_ref();
    let image = image.context("--kubernetes needs --image")?;
    let options = KubeOptions {
        topology: wanted.nodes(),
        pod_network: wanted.pod_network,
        kube_proxy: wanted.kube_proxy,
        network_policies: wanted.network_policies,
        ..KubeOptions::new(naru, image, plane)
    };
    let kube = Kube::start(options)?;
    kube.add_pool(POOL)?;
    let first = wanted.ip_families.primary(POOL[0]).to_string();
    kube.apply(&OBJECTS.replace("POOL", &first))?;
    kube.start_dns()?;
    kube.start_metrics()?;
    kube.kubectl("rollout status deployment nest-server --timeout=100s")?;
    let link = bin(&kube).join("kubectl");
    std::fs::create_dir_all(bin(&kube))
        .and_then(|()| symlink(plane.join("kubectl"), &link))
        .with_context(|| link.display().to_string())?;
    Ok(kube)
}

/// Where the programs are that a cluster brings.
fn bin(kube: &Kube) -> PathBuf {
    kube.lab().dir().join("bin")
}

impl Kept for Kube {
    fn lab(&self) -> &Lab {
        self.lab()
    }

    fn agent(&self, node: &str) -> Result<Option<u32>> {
        Ok(self.agent(node)?.pid())
    }

    fn environment(&self, node: &str) -> Result<BTreeMap<String, PathBuf>> {
        Ok(self.agent(node)?.environment())
    }

    fn log(&self, _: &str) -> Option<PathBuf> {
        None
    }

    fn cgroup(&self, node: &str) -> Option<PathBuf> {
        Some(self.cgroup(node).ok()?.procs())
    }

    fn is_off(&self, node: &str) -> bool {
        self.is_off(node)
    }

    fn off(&self, node: &str) -> Result<()> {
        self.off(node)
    }

    fn on(&self, node: &str) -> Result<()> {
        self.on(node)
    }

    fn set_kube_proxy(&self, mode: KubeProxy) -> anyhow::Result<()> {
        Ok(self.set_kube_proxy(mode)?)
    }

    fn services(&self) -> Result<String> {
        let services = self.kubectl("get services -A")?;
        let pods = self.kubectl("get pods -A -o wide")?;
        Ok(format!("{services}\n{}", pods.trim_end()))
    }

    fn served(&self) -> SocketAddr {
        let families = self.lab().topology().ip_families;
        (families.primary(POOL[0]), 80).into()
    }

    fn kubernetes(&self) -> Option<(PathBuf, PathBuf)> {
        Some((self.plane().kubeconfig(), bin(self)))
    }

    fn teardown(self: Box<Self>) -> Result<()> {
        (*self).teardown()
    }
}

/// A table without lines.
pub(super) fn table(head: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(NOTHING).set_header(head);
    table
}
