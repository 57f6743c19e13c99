//! Where a candidate runs: a network namespace of its own with a node's devices.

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

use super::net::{self, BACKENDS, CLIENTS, FAR_PODS, MAC, OTHER, PEER, PODS, STRANGERS};

/// The device to the LAN.
pub(crate) const UPLINK: &str = "uplink";

/// A namespace and its devices, by index. It goes with the last who is in it.
pub(crate) struct Ground {
    namespace: File,
    /// The device to the LAN.
    pub(crate) uplink: u32,
    /// The device to the pods.
    pub(crate) pods: u32,
    /// The other ends of both, where frames are made and arrive.
    pub(crate) ends: [u32; 2],
}

/// What is set in the namespace, and why.
const SETTINGS: [(&str, &str); 8] = [
    ("net/ipv4/conf/all/forwarding", "1"),
    ("net/ipv6/conf/all/forwarding", "1"),
    // Routes are asked for in one direction only, as where clients come from anywhere.
    ("net/ipv4/conf/all/rp_filter", "0"),
    ("net/ipv4/conf/default/rp_filter", "0"),
    ("net/ipv6/conf/default/accept_dad", "0"),
    // A network card has checked the checksum already.
    ("net/netfilter/nf_conntrack_checksum", "0"),
    // Flows rest while others are measured.
    (
        "net/netfilter/nf_conntrack_tcp_timeout_max_retrans",
        "86400",
    ),
    (
        "net/netfilter/nf_conntrack_tcp_timeout_unacknowledged",
        "86400",
    ),
];

impl Ground {
    /// Makes a namespace with so many pods, and enters it.
    pub(crate) fn build(pods: u32) -> Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET).context("a network namespace of its own; run as root")?;
        for (name, value) in SETTINGS {
            let path = format!("/proc/sys/{name}");
            fs::write(&path, value).context(path)?;
        }
        feed("ip", &["-batch", "-"], &script(pods))?;
        let path = "/proc/thread-self/ns/net";
        let index = |name: &str| if_nametoindex(name).with_context(|| name.to_owned());
        Ok(Self {
            namespace: File::open(path).context(path)?,
            uplink: index(UPLINK)?,
            pods: index("pods")?,
            ends: [index("far")?, index("pods-far")?],
        })
    }

    /// Goes back into it.
    pub(crate) fn enter(&self) -> Result<()> {
        setns(&self.namespace, CloneFlags::CLONE_NEWNET).context("entering a namespace")
    }

    /// Has the stack take each packet by itself, after programs were attached: XDP on a veth
    /// device turns GRO on.
    pub(crate) fn leave_alone(&self) -> Result<()> {
        ["uplink", "pods"]
            .into_iter()
            .try_for_each(|device| feed("ethtool", &["-K", device, "gro", "off"], ""))
    }
}

/// What `ip` is to make.
fn script(pods: u32) -> String {
    let text = |mac: [u8; 6]| mac.map(|byte| format!("{byte:02x}")).join(":");
    let (mac, other) = (text(MAC), text(OTHER));
    let mut script = "link set lo up\n".to_owned();
    for (near, far) in [(UPLINK, "far"), ("pods", "pods-far")] {
        script += &format!(
            "link add {near} address {mac} type veth peer name {far} address {other}
             link set {near} addrgenmode none up
             link set {far} addrgenmode none up\n"
        );
    }
    for family in [Family::V4, Family::V6] {
        // There is room for a thousand pods and more.
        let (host, pod_net, clients, far_pods, flags) = match family {
            Family::V4 => (24, 20, "10.0.0.0/8".to_owned(), 12, ""),
            Family::V6 => (
                64,
                64,
                format!("{}/32", CLIENTS.host(family, 0)),
                32,
                "nodad",
            ),
        };
        let (node, router, peer) = (net::node(family), net::router(family), net::peer(family));
        let far = FAR_PODS.host(family, 0);
        script += &format!(
            "addr add {node}/{host} dev {UPLINK} {flags}
             neigh add {router} lladdr {other} dev {UPLINK} nud permanent
             neigh add {peer} lladdr {} dev {UPLINK} nud permanent\n",
            text(PEER)
        );
        for (net, count) in [(PODS, pods), (STRANGERS, BACKENDS)] {
            let own = net.host(family, 1);
            script += &format!("addr add {own}/{pod_net} dev pods {flags}\n");
            for n in 2..2 + count {
                let pod = net.host(family, n);
                script += &format!("neigh add {pod} lladdr {other} dev pods nud permanent\n");
            }
        }
        script += &format!(
            "route add {clients} via {router}
             route add {far}/{far_pods} via {peer}\n"
        );
    }
    script
}

/// Runs a program on a script to its end.
pub(crate) fn feed(program: &str, args: &[&str], script: &str) -> Result<()> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .with_context(|| format!("{program}: not there; `cargo xtask setup` installs it"))?;
    let input = child.stdin.take();
    // One that refuses the script ends early, and says why.
    let written = input.map_or(Ok(()), |mut it| it.write_all(script.as_bytes()));
    let output = child.wait_with_output().context(program.to_owned())?;
    let error = String::from_utf8_lossy(&output.stderr);
    // It may go on to quote the whole script.
    let error: Vec<&str> = error.trim().lines().take(3).collect();
    ensure!(output.status.success(), "{program}: {}", error.join("; "));
    written.context(program.to_owned())
}
