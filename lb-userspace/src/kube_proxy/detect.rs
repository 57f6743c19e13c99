//! Finds the service proxy that runs on this node.
//!
//! Netfilter rules are no evidence, because kube-proxy leaves them behind.

use std::{
    fs,
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use lb_node::datapath::CgroupConnectPrograms;
use lb_source::tcp_table;

use super::role::{DetectedProxy, ServiceProxy};

/// kube-proxy's port for `/healthz`.
pub(crate) const HEALTHZ_PORT: u16 = 10256;
/// kube-proxy's port for `/metrics`.
const METRICS_PORT: u16 = 10249;
/// The metric that kube-proxy sets once it has programmed its rules.
const LAST_SYNC_METRIC: &str = "kubeproxy_sync_proxy_rules_last_timestamp_seconds";
/// The minimum interval between scans of `/proc`, which cost a system call for each process on the
/// node.
const PROCESS_SCAN_INTERVAL: Duration = Duration::from_secs(3);
const METRICS_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_METRICS_BYTES: u64 = 4 << 20;

pub(super) struct ServiceProxyDetector {
    cgroup_connect_programs: CgroupConnectPrograms,
    /// The ports that the agent itself listens on, which must not be mistaken for kube-proxy's.
    agent_listen_ports: Vec<u16>,
    proxy_processes: Vec<ServiceProxy>,
    last_process_scan: Option<Instant>,
    warned_tcp_sockets_unreadable: bool,
}

impl ServiceProxyDetector {
    pub(super) fn new(cgroup: PathBuf, own_ports: Vec<u16>) -> Self {
        Self {
            cgroup_connect_programs: CgroupConnectPrograms::new(cgroup),
            agent_listen_ports: own_ports,
            proxy_processes: Vec::new(),
            last_process_scan: None,
            warned_tcp_sockets_unreadable: false,
        }
    }

    /// Detects another service proxy on this node. With `check_sync`, also reads kube-proxy's
    /// metrics to learn whether it has programmed its rules. This call blocks.
    pub(super) fn detect(&mut self, check_sync: bool) -> Option<DetectedProxy> {
        if let Some(proxy) = self.find_ebpf_proxy() {
            let synced = None;
            return Some(DetectedProxy {
                proxy,
                has_programmed_rules: synced,
            });
        }
        if self
            .last_process_scan
            .is_none_or(|last_scan| last_scan.elapsed() >= PROCESS_SCAN_INTERVAL)
        {
            self.proxy_processes = find_proxy_processes();
            self.last_process_scan = Some(Instant::now());
        }
        let listeners = tcp_table::listening_addresses().unwrap_or_else(|error| {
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
        let listens = metrics.or(listener(HEALTHZ_PORT)).is_some();
        let runs = |proxy| self.proxy_processes.contains(&proxy);
        let proxy = if runs(ServiceProxy::KubeRouter) {
            ServiceProxy::KubeRouter
        } else if runs(ServiceProxy::KubeProxy) {
            ServiceProxy::KubeProxy
        } else if listens && runs(ServiceProxy::K3s) {
            ServiceProxy::K3s
        } else if listens {
            ServiceProxy::KubeProxy
        } else {
            return None;
        };
        let metrics = metrics.filter(|_| check_sync);
        let page = metrics.and_then(|address| fetch_kube_proxy_metrics(*address).ok());
        let synced = page.and_then(|page| kube_proxy_has_synced_rules(&page));
        Some(DetectedProxy {
            proxy,
            has_programmed_rules: synced,
        })
    }

    /// Detects Cilium and Calico by their eBPF data planes, which persist while their agents
    /// restart.
    fn find_ebpf_proxy(&mut self) -> Option<ServiceProxy> {
        // Calico's Felix creates this interface only in eBPF mode, in which it always implements
        // Services.
        if nix::net::if_::if_nametoindex("bpfin.cali").is_ok() {
            return Some(ServiceProxy::Calico);
        }
        // The query fails on a host without cgroup2, where neither Cilium nor Calico can have
        // attached a program.
        let names = self.cgroup_connect_programs.program_names().ok()?;
        names
            .iter()
            .find_map(|name| proxy_from_bpf_program_name(name))
    }
}

fn proxy_from_bpf_program_name(name: &str) -> Option<ServiceProxy> {
    if name.starts_with("cil_sock4_conn") {
        Some(ServiceProxy::Cilium)
    } else {
        name.starts_with("calico_connect")
            .then_some(ServiceProxy::Calico)
    }
}

/// Lists the proxies among the processes of this network namespace. Processes that end during the
/// scan, or that the agent may not inspect, are skipped.
fn find_proxy_processes() -> Vec<ServiceProxy> {
    let own_netns = fs::read_link("/proc/thread-self/ns/net").ok();
    let inspect = |dir: &Path| {
        let name = fs::read_to_string(dir.join("comm")).ok()?;
        let arguments = || fs::read_to_string(dir.join("cmdline")).unwrap_or_default();
        let proxy = proxy_from_process_name(name.trim_end(), arguments)?;
        (Some(fs::read_link(dir.join("ns/net")).ok()?) == own_netns).then_some(proxy)
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| inspect(&entry.path())).collect()
}

fn proxy_from_process_name(name: &str, command_line: impl Fn() -> String) -> Option<ServiceProxy> {
    let has_none_of = |flags: &[&str]| !command_line().split('\0').any(|arg| flags.contains(&arg));
    match name {
        "kube-proxy" => has_none_of(&["--cleanup", "--cleanup=true", "--init-only", "--version"])
            .then_some(ServiceProxy::KubeProxy),
        "kube-router" => has_none_of(&["--run-service-proxy=false", "--cleanup-config"])
            .then_some(ServiceProxy::KubeRouter),
        "k3s" | "k3s-server" | "k3s-agent" => Some(ServiceProxy::K3s),
        _ => None,
    }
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
    fn process_counts_as_a_service_proxy_only_if_it_handles_kubernetes_services() {
        let classify = |name, line: &str| proxy_from_process_name(name, || line.replace(' ', "\0"));
        let kube_proxy = classify("kube-proxy", "kube-proxy --config=x");
        assert_eq!(kube_proxy, Some(ServiceProxy::KubeProxy));
        assert_eq!(classify("kube-proxy", "kube-proxy --cleanup"), None);
        let kube_router = classify("kube-router", "kube-router --run-firewall=true");
        assert_eq!(kube_router, Some(ServiceProxy::KubeRouter));
        let policies_only = "kube-router --run-service-proxy=false";
        assert_eq!(classify("kube-router", policies_only), None);
        assert_eq!(classify("vim", "vim kube-proxy"), None);
    }

    #[test]
    fn other_service_proxies_are_recognized_by_their_truncated_bpf_program_names() {
        assert_eq!(
            proxy_from_bpf_program_name("cil_sock4_conne"),
            Some(ServiceProxy::Cilium)
        );
        assert_eq!(
            proxy_from_bpf_program_name("calico_connect_"),
            Some(ServiceProxy::Calico)
        );
        assert_eq!(proxy_from_bpf_program_name("naru_connect4"), None);
    }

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
