//! Creates the network namespace in which a candidate runs, with the interfaces and routes of a
//! node.

use std::{
    fs::{self, File},
    io::Write,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use lb_common::Family;
use nix::{
    net::if_::if_nametoindex,
    sched::{CloneFlags, setns, unshare},
};

use super::net::{
    self, CLIENT_SUBNET, DEFAULT_BACKEND_COUNT, LOCAL_POD_SUBNET, NEIGHBOUR_MAC, NODE_MAC,
    NON_SERVICE_POD_SUBNET, PEER_NODE_MAC, REMOTE_POD_SUBNET,
};
use crate::card::{Card, check_gro_without_xdp};

/// Name of the interface that faces the LAN.
pub(crate) const UPLINK: &str = "uplink";

/// A candidate's network namespace and the indices of its interfaces. The kernel removes the
/// namespace when its last user is gone.
pub(crate) struct NodeNamespace {
    namespace_file: File,
    /// Index of the interface that faces the LAN.
    pub(crate) uplink_ifindex: u32,
    /// Index of the interface that faces the pods.
    pub(crate) pod_facing_ifindex: u32,
    /// Indices of the veth peers of the uplink and the pod interface, where the generator sends and
    /// receives frames.
    pub(crate) veth_peer_ifindices: [u32; 2],
}

/// The sysctls that are set in each candidate's namespace.
const SYSCTLS: [(&str, &str); 11] = [
    ("net/ipv4/conf/all/forwarding", "1"),
    ("net/ipv6/conf/all/forwarding", "1"),
    // Disable reverse-path filtering and its second route lookup, as on a node whose clients can be
    // anywhere.
    ("net/ipv4/conf/all/rp_filter", "0"),
    ("net/ipv4/conf/default/rp_filter", "0"),
    // Packets for remote pods leave through the interface on which they arrive.
    ("net/ipv4/conf/all/send_redirects", "0"),
    ("net/ipv4/conf/default/send_redirects", "0"),
    ("net/ipv6/conf/default/accept_dad", "0"),
    // On real hardware, the NIC has already verified the checksum.
    ("net/netfilter/nf_conntrack_checksum", "0"),
    // Reset connections must not fill the table.
    ("net/netfilter/nf_conntrack_tcp_timeout_close", "1"),
    // Conntrack entries must not expire while other candidates are being measured.
    (
        "net/netfilter/nf_conntrack_tcp_timeout_max_retrans",
        "86400",
    ),
    (
        "net/netfilter/nf_conntrack_tcp_timeout_unacknowledged",
        "86400",
    ),
];

impl NodeNamespace {
    /// Creates a network namespace with neighbour entries for `pod_count` pods and `queues` queues on
    /// each veth, and moves the calling thread into it.
    pub(crate) fn create_and_enter(pod_count: u32, queues: usize) -> Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET)
            .context("cannot create a network namespace; run as root")?;
        for (name, value) in SYSCTLS {
            let path = format!("/proc/sys/{name}");
            fs::write(&path, value).context(path)?;
        }
        run_with_stdin("ip", &["-batch", "-"], &ip_batch_script(pod_count, queues))?;
        let path = "/proc/thread-self/ns/net";
        let index = |name: &str| if_nametoindex(name).with_context(|| name.to_owned());
        Ok(Self {
            namespace_file: File::open(path).context(path)?,
            uplink_ifindex: index(UPLINK)?,
            pod_facing_ifindex: index("pods")?,
            veth_peer_ifindices: [index("far")?, index("pods-far")?],
        })
    }

    /// Moves the calling thread into this network namespace.
    pub(crate) fn enter(&self) -> Result<()> {
        setns(&self.namespace_file, CloneFlags::CLONE_NEWNET).context("entering a namespace")
    }

    /// Enables GRO on an ordinary card, and disables it everywhere else. Call this after attaching
    /// the programs, because attaching XDP to a veth enables GRO.
    pub(crate) fn configure_gro(&self, card: Card) -> Result<()> {
        let set_gro = |device, state| run_with_stdin("ethtool", &["-K", device, "gro", state], "");
        set_gro("pods", "off")?;
        match card {
            Card::NativeXdp => set_gro(UPLINK, "off"),
            Card::Ordinary => set_gro(UPLINK, "on").and_then(|()| check_gro_without_xdp(UPLINK)),
        }
    }
}

/// Returns the `ip -batch` script that creates the namespace's veth pairs, addresses, neighbours
/// and routes.
fn ip_batch_script(pod_count: u32, queues: usize) -> String {
    let format_mac = |mac: [u8; 6]| mac.map(|byte| format!("{byte:02x}")).join(":");
    let (mac, peer_mac) = (format_mac(NODE_MAC), format_mac(NEIGHBOUR_MAC));
    let queues = format!("numrxqueues {queues} numtxqueues {queues}");
    let mut script = "link set lo up\n".to_owned();
    for (device, veth_peer) in [(UPLINK, "far"), ("pods", "pods-far")] {
        script += &format!(
            "link add {device} address {mac} {queues} type veth peer name {veth_peer} address {peer_mac} {queues}
             link set {device} addrgenmode none up
             link set {veth_peer} addrgenmode none up\n"
        );
    }
    for family in [Family::V4, Family::V6] {
        // The pod subnets are large enough for more than a thousand pods.
        let (lan_prefix_len, pod_prefix_len, clients, remote_prefix_len, flags) = match family {
            Family::V4 => (24, 20, "10.0.0.0/8".to_owned(), 12, ""),
            Family::V6 => (
                64,
                64,
                format!("{}/32", CLIENT_SUBNET.host_address(family, 0)),
                32,
                "nodad",
            ),
        };
        let (node, router, peer) = (
            net::node_address(family),
            net::router_address(family),
            net::peer_node_address(family),
        );
        let remote_pods = REMOTE_POD_SUBNET.host_address(family, 0);
        script += &format!(
            "addr add {node}/{lan_prefix_len} dev {UPLINK} {flags}
             neigh add {router} lladdr {peer_mac} dev {UPLINK} nud permanent
             neigh add {peer} lladdr {} dev {UPLINK} nud permanent\n",
            format_mac(PEER_NODE_MAC)
        );
        for (net, count) in [
            (LOCAL_POD_SUBNET, pod_count),
            (NON_SERVICE_POD_SUBNET, DEFAULT_BACKEND_COUNT),
        ] {
            let gateway = net.host_address(family, 1);
            script += &format!("addr add {gateway}/{pod_prefix_len} dev pods {flags}\n");
            for n in 2..2 + count {
                let pod = net.host_address(family, n);
                script += &format!("neigh add {pod} lladdr {peer_mac} dev pods nud permanent\n");
            }
        }
        script += &format!(
            "route add {clients} via {router}
             route add {remote_pods}/{remote_prefix_len} via {peer}\n"
        );
    }
    script
}

/// Runs `program` with `script` on its standard input and waits for it to exit successfully.
pub(crate) fn run_with_stdin(program: &str, args: &[&str], script: &str) -> Result<()> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("{program}: not found; `cargo xtask setup --all` installs it"))?;
    let input = child.stdin.take();
    // A program that rejects the script exits early. Its error message is more useful than the
    // write error, so check the exit status first.
    let written = input.map_or(Ok(()), |mut stdin| stdin.write_all(script.as_bytes()));
    let output = child.wait_with_output().context(program.to_owned())?;
    let error = String::from_utf8_lossy(&output.stderr);
    // Keep only the first lines, because the error output may quote the whole script.
    let error: Vec<&str> = error.trim().lines().take(3).collect();
    ensure!(output.status.success(), "{program}: {}", error.join("; "));
    written.context(program.to_owned())
}
