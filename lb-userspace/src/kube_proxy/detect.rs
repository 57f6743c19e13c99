//! Finds the service proxy that runs on this node.
//!
//! All evidence is visible without the host's PID namespace and without `CAP_SYS_ADMIN`. Netfilter
//! rules are no evidence, because kube-proxy leaves them behind.

use std::{
    fs,
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use lb_common::Protocol;
use lb_datapath::has_third_party_connect_programs;
use lb_linux::net::list_listeners;
use lb_source::tcp_table;
use nix::net::if_::if_nametoindex;

use super::role::{DetectedProxy, KUBE_ROUTER_INTERFACE, ServiceProxy};

/// kube-proxy's port for `/healthz`.
pub(crate) const HEALTHZ_PORT: u16 = 10256;
/// kube-proxy's port for `/metrics`.
const METRICS_PORT: u16 = 10249;
/// The metric that kube-proxy sets once it has programmed its rules.
const LAST_SYNC_METRIC: &str = "kubeproxy_sync_proxy_rules_last_timestamp_seconds";
const METRICS_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_METRICS_BYTES: u64 = 4 << 20;
/// The directory in which Calico pins its maps.
const CALICO_MAPS_DIR: &str = "/sys/fs/bpf/tc/globals";

pub(super) struct ServiceProxyDetector {
    cgroup: PathBuf,
    pin_dir: PathBuf,
    /// The ports that the agent itself listens on, which must not be mistaken for kube-proxy's.
    agent_listen_ports: Vec<u16>,
    /// The index of a [`KUBE_ROUTER_INTERFACE`] that a removed kube-router has left behind.
    leftover_kube_router_ifindex: Option<u32>,
    warned_tcp_sockets_unreadable: bool,
}

impl ServiceProxyDetector {
    /// Creates a detector. `naru_serves` is whether the previous agent's programs still serve the
    /// cluster IPs. If so, kube-router cannot be running, so an existing kube-router interface is
    /// ignored as a leftover.
    pub(super) fn new(
        cgroup: PathBuf,
        pin_dir: PathBuf,
        agent_listen_ports: Vec<u16>,
        naru_serves: bool,
    ) -> Self {
        let kube_router_ifindex = if_nametoindex(KUBE_ROUTER_INTERFACE).ok();
        Self {
            cgroup,
            pin_dir,
            agent_listen_ports,
            leftover_kube_router_ifindex: kube_router_ifindex.filter(|_| naru_serves),
            warned_tcp_sockets_unreadable: false,
        }
    }

    /// Detects another service proxy on this node. With `check_sync`, also reads kube-proxy's
    /// metrics to learn whether it has programmed its rules. This call blocks.
    pub(super) fn detect(&mut self, check_sync: bool) -> Option<DetectedProxy> {
        let without_sync_report = |proxy| DetectedProxy {
            proxy,
            has_programmed_rules: None,
        };
        self.find_ebpf_proxy()
            .map(without_sync_report)
            .or_else(|| self.find_kube_proxy(check_sync))
            .or_else(|| self.find_kube_router().map(without_sync_report))
    }

    /// Detects Cilium and Calico by their eBPF data planes, which persist while their agents
    /// restart.
    fn find_ebpf_proxy(&self) -> Option<ServiceProxy> {
        // Calico's Felix creates this interface only in eBPF mode, in which it always implements
        // Services.
        if if_nametoindex("bpfin.cali").is_ok() {
            return Some(ServiceProxy::Calico);
        }
        // The name of another program is readable only with CAP_SYS_ADMIN, so the socket program is
        // attributed to the network plugin that is installed.
        let plugin = if if_nametoindex("cilium_host").is_ok() {
            ServiceProxy::Cilium
        } else if has_calico_service_map() {
            ServiceProxy::Calico
        } else {
            return None;
        };
        // The query fails on a host without cgroup2, where neither Cilium nor Calico can have
        // attached a program.
        let has_program = has_third_party_connect_programs(&self.cgroup, &self.pin_dir).ok()?;
        has_program.then_some(plugin)
    }

    fn find_kube_proxy(&mut self, check_sync: bool) -> Option<DetectedProxy> {
        // `/proc` needs no kernel module, but takes milliseconds to walk the hash table of all connections.
        let listeners = list_listeners(Protocol::Tcp)
            .map(|listeners| listeners.iter().map(|listener| listener.addr).collect())
            .or_else(|_| tcp_table::listening_addresses());
        let listeners = listeners.unwrap_or_else(|error| {
            if !std::mem::replace(&mut self.warned_tcp_sockets_unreadable, true) {
                tracing::warn!("cannot look for kube-proxy's ports in /proc/net/tcp: {error}");
            }
            Vec::new()
        });
        let listener = |port| {
            let found = listeners.iter().find(|address| address.port() == port);
            found.filter(|_| !self.agent_listen_ports.contains(&port))
        };
        let metrics = listener(METRICS_PORT);
        if metrics.or(listener(HEALTHZ_PORT)).is_none()
            && !is_kube_proxy_systemd_unit_running(&self.cgroup)
        {
            return None;
        }
        let metrics = metrics.filter(|_| check_sync);
        let page = metrics.and_then(|address| fetch_kube_proxy_metrics(*address).ok());
        Some(DetectedProxy {
            proxy: ServiceProxy::KubeProxy,
            has_programmed_rules: page.and_then(|page| kube_proxy_has_synced_rules(&page)),
        })
    }

    fn find_kube_router(&self) -> Option<ServiceProxy> {
        let ifindex = if_nametoindex(KUBE_ROUTER_INTERFACE).ok()?;
        (Some(ifindex) != self.leftover_kube_router_ifindex).then_some(ServiceProxy::KubeRouter)
    }
}

/// Returns whether Calico has pinned its BPF map of Service frontends. Only the start of the map's name
/// is compared, because Calico appends a version number.
fn has_calico_service_map() -> bool {
    let mut pins = fs::read_dir(CALICO_MAPS_DIR)
        .into_iter()
        .flatten()
        .flatten();
    pins.any(|pin| {
        pin.file_name()
            .to_string_lossy()
            .starts_with("cali_v4_nat_fe")
    })
}

/// Returns whether a systemd unit such as `kube-proxy.service` or `snap.k8s.kube-proxy.service` has a
/// running process, according to the unit's cgroup below `root_cgroup`. Returns false on a host without
/// systemd.
fn is_kube_proxy_systemd_unit_running(root_cgroup: &Path) -> bool {
    let units = fs::read_dir(root_cgroup.join("system.slice")).into_iter();
    units.flatten().flatten().any(|unit| {
        unit.file_name()
            .to_string_lossy()
            .ends_with("kube-proxy.service")
            && fs::read_to_string(unit.path().join("cgroup.events"))
                .is_ok_and(|events| events.contains("populated 1"))
    })
}

fn fetch_kube_proxy_metrics(mut address: SocketAddr) -> io::Result<String> {
    if address.ip().is_unspecified() {
        // Go's wildcard listeners accept both families.
        address.set_ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    let mut stream = TcpStream::connect_timeout(&address, METRICS_TIMEOUT)?;
    stream.set_read_timeout(Some(METRICS_TIMEOUT))?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut page = String::new();
    stream.take(MAX_METRICS_BYTES).read_to_string(&mut page)?;
    Ok(page)
}

/// Returns whether kube-proxy's metrics page shows that it has programmed its rules. Returns `None`
/// if the page is not kube-proxy's.
fn kube_proxy_has_synced_rules(page: &str) -> Option<bool> {
    let samples = page
        .lines()
        .filter(|line| line.starts_with(LAST_SYNC_METRIC));
    let mut values = samples.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    let synced = values.any(|seconds| seconds > 0.0);
    page.contains("\nkubeproxy_").then_some(synced)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_rule_sync_is_detected_from_kube_proxy_metrics() {
        let page = |sample: &str| format!("HTTP/1.0 200 OK\r\n\r\nkubeproxy_other 1\n{sample}\n");
        let synced = format!("{LAST_SYNC_METRIC}{{ip_family=\"IPv4\"}} 1.79e+09");
        assert_eq!(kube_proxy_has_synced_rules(&page(&synced)), Some(true));
        assert_eq!(
            kube_proxy_has_synced_rules(&page(&format!("{LAST_SYNC_METRIC} 0"))),
            Some(false)
        );
        assert_eq!(kube_proxy_has_synced_rules(&page("")), Some(false));
        assert_eq!(
            kube_proxy_has_synced_rules("HTTP/1.0 404 Not Found\r\n\r\n"),
            None
        );
    }
}
