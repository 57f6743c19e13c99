//! Builds the VM's test network: namespaces, VLAN, bond and tunnel devices, and backend servers.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use naru_tests::{Netns, ip};

use crate::paths::{self, PODS, TestPath};

/// Timeout for steps that are instant on real hardware but slow on an emulated CPU.
pub(crate) const EMULATION_TIMEOUT: Duration = Duration::from_secs(300);
/// Name of the node's bond device. The bonding module creates `bond0` itself, so that name is
/// taken.
pub(crate) const BOND_DEVICE: &str = "bond1";
pub(crate) const VXLAN_DEVICE: &str = "flannel.1";
pub(crate) const IPIP_DEVICE: &str = "ipip1";
/// Client-side ends of the bond's two veth pairs, in the same order as `BOND_MEMBERS`.
const SWITCH_PORTS: [&str; 2] = ["port0", "port1"];
const BOND_MEMBERS: [&str; 2] = ["cable0", "cable1"];

/// The VM's test network, with backend servers that run until the VM shuts down.
pub(crate) struct TestNetwork {
    /// Name of the node's primary NIC.
    pub(crate) uplink: String,
    /// Name of the node's VLAN device on its second NIC.
    pub(crate) vlan_device: String,
    pub(crate) client_netns: Netns,
    pod_namespaces: Vec<Netns>,
    _servers: Vec<Child>,
}

// === impl TestNetwork ===

impl TestNetwork {
    pub(crate) fn new() -> Self {
        let [uplink, client_nic, trunk, client_trunk] = find_virtio_nics();
        let client = Netns::new("client");
        for device in [&client_nic, &client_trunk] {
            ip(&format!("link set {device} netns {}", client.name()));
        }
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
        configure_link(&client, 57, &uplink, &client_nic);
        let [vlan, client_vlan] = [
            create_vlan(None, &trunk),
            create_vlan(Some(&client), &client_trunk),
        ];
        configure_link(&client, 58, &vlan, &client_vlan);
        create_bond(&client);
        configure_link(&client, 59, BOND_DEVICE, "switch");
        disable_tx_offloads(&client, "switch");
        create_vxlan_tunnel(&client, &uplink, &client_nic);
        create_ipip_tunnel(&client);
        let pods = create_pods();
        let mut servers: Vec<_> = PODS
            .iter()
            .zip(&pods)
            .map(|((name, address), pod)| spawn_backend_server(pod, name, address))
            .collect();
        for TestPath {
            backends: [.., (name, address)],
            ..
        } in paths::ALL
        {
            servers.push(spawn_backend_server(&client, name, address));
        }
        let pods_with_netns = PODS.iter().zip(&pods);
        for ((_, address), pod) in pods_with_netns {
            wait_until_listening(pod, address);
        }
        for path in paths::ALL {
            wait_until_listening(&client, path.backends[2].1);
        }
        Self {
            uplink,
            vlan_device: vlan,
            client_netns: client,
            pod_namespaces: pods,
            _servers: servers,
        }
    }

    /// Returns the network namespace of the first local backend.
    pub(crate) fn first_pod_netns(&self) -> &Netns {
        &self.pod_namespaces[0]
    }

    /// Takes the bond's active link down at the client's end. Returns the name of that bond member.
    pub(crate) fn fail_active_bond_link(&self) -> String {
        let active = active_bond_member();
        let index = BOND_MEMBERS.iter().position(|name| *name == active);
        let port = SWITCH_PORTS
            [index.unwrap_or_else(|| panic!("the bond has no active member: {active:?}"))];
        self.client_netns.ip(&format!("link set {port} down"));
        active
    }

    /// Brings all of the bond's links up again.
    pub(crate) fn restore_bond_links(&self) {
        for port in SWITCH_PORTS {
            self.client_netns.ip(&format!("link set {port} up"));
        }
    }
}

/// Returns the name of the bond's active member interface.
pub(crate) fn active_bond_member() -> String {
    let path = format!("/sys/class/net/{BOND_DEVICE}/bonding/active_slave");
    fs::read_to_string(path).unwrap().trim().to_owned()
}

/// Assigns addresses in 192.168.`subnet`.0/24 to both ends of a link and brings them up: .1 for the
/// client, .102 for the remote backend and .101 for the node.
fn configure_link(client: &Netns, subnet: u8, node_end: &str, client_end: &str) {
    for host in [1, 102] {
        client.ip(&format!(
            "address add 192.168.{subnet}.{host}/24 dev {client_end}"
        ));
    }
    client.ip(&format!("link set {client_end} up"));
    ip(&format!(
        "address add 192.168.{subnet}.101/24 broadcast + dev {node_end}"
    ));
    ip(&format!("link set {node_end} up"));
}

/// Creates VLAN 7 on `nic`, in `namespace` or else in the root namespace. Returns the device's
/// name.
fn create_vlan(namespace: Option<&Netns>, nic: &str) -> String {
    let name = format!("{nic}.7");
    for arguments in [
        format!("link set {nic} up"),
        format!("link add link {nic} name {name} type vlan id 7"),
    ] {
        match namespace {
            Some(namespace) => namespace.ip(&arguments),
            None => ip(&arguments),
        }
    }
    name
}

/// Creates the node's active-backup bond of two veth pairs that end in a bridge in the client
/// namespace.
fn create_bond(client: &Netns) {
    client.ip("link add switch type bridge forward_delay 0");
    ip(&format!(
        "link add {BOND_DEVICE} type bond mode active-backup miimon 100"
    ));
    for (node_end, client_end) in BOND_MEMBERS.into_iter().zip(SWITCH_PORTS) {
        ip(&format!(
            "link add {node_end} type veth peer name {client_end} netns {}",
            client.name()
        ));
        ip(&format!("link set {node_end} master {BOND_DEVICE}"));
        client.ip(&format!("link set {client_end} master switch up"));
    }
}

/// Disables checksum and segmentation offload on a device, so that it sends frames as they would
/// appear on a physical link.
///
/// SCTP needs this. Generic XDP linearises an SCTP GSO packet, which loses its segment boundaries.
/// Segmenting it afterwards can panic the kernel, whichever XDP program is attached.
fn disable_tx_offloads(namespace: &Netns, device: &str) {
    let status = Command::new("ip")
        .args(["netns", "exec", namespace.name(), "ethtool", "-K", device])
        .args(["tx", "off", "gso", "off", "tx-sctp-segmentation", "off"])
        .stdout(Stdio::null())
        .status()
        .expect("ip; install iproute2");
    assert!(status.success(), "ethtool -K {device}: {status}");
}

/// Creates a Flannel-style VXLAN tunnel between the node and the client namespace, with a backend
/// address behind the client's end.
fn create_vxlan_tunnel(client: &Netns, uplink: &str, client_nic: &str) {
    let vxlan = |local: u8, remote: u8, device: &str| {
        let net = "192.168.57";
        format!(
            "link add {VXLAN_DEVICE} type vxlan id 1 local {net}.{local} remote {net}.{remote} \
             dev {device} dstport 8472 nolearning"
        )
    };
    let up = format!("link set {VXLAN_DEVICE} up");
    ip(&vxlan(101, 102, uplink));
    ip(&format!("address add 10.245.1.0/32 dev {VXLAN_DEVICE}"));
    ip(&up);
    ip(&format!(
        "route add 10.245.2.0/24 via 10.245.2.0 dev {VXLAN_DEVICE} onlink"
    ));
    client.ip(&vxlan(102, 101, client_nic));
    client.ip(&format!("address add 10.245.2.0/32 dev {VXLAN_DEVICE}"));
    client.ip("address add 10.245.2.2/32 dev lo");
    client.ip(&up);
    client.ip(&format!(
        "route add 10.245.1.0/24 via 10.245.1.0 dev {VXLAN_DEVICE} onlink"
    ));
}

/// Creates an IPIP tunnel over the primary NIC. Its devices have no link-layer header.
fn create_ipip_tunnel(client: &Netns) {
    let ipip = |local: u8, remote: u8| {
        let net = "192.168.57";
        format!("link add {IPIP_DEVICE} type ipip local {net}.{local} remote {net}.{remote}")
    };
    ip(&ipip(101, 102));
    client.ip(&ipip(102, 101));
    configure_link(client, 60, IPIP_DEVICE, IPIP_DEVICE);
}

fn create_pods() -> Vec<Netns> {
    ip("link add pods type bridge forward_delay 0");
    ip("address add 10.245.1.1/24 dev pods");
    ip("link set pods up");
    let create_pod = |(name, address): &(&str, &str)| {
        let (host, _) = address.split_once(':').unwrap();
        let pod = Netns::new(name);
        attach_pod_to_bridge(&pod, name);
        pod.ip(&format!("address add {host}/24 dev eth0"));
        pod.ip("route add default via 10.245.1.1");
        pod
    };
    PODS.iter().map(create_pod).collect()
}

fn attach_pod_to_bridge(pod: &Netns, name: &str) {
    let peer = pod.name();
    ip(&format!(
        "link add port-{name} type veth peer name eth0 netns {peer}"
    ));
    ip(&format!("link set port-{name} master pods up"));
    pod.ip("link set eth0 up");
}

/// Returns the names of the VM's four virtio-net NICs, sorted by MAC address. The first two share
/// one hub and the last two the other.
fn find_virtio_nics() -> [String; 4] {
    let entries = fs::read_dir("/sys/class/net").unwrap();
    let mut nics: Vec<_> = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| {
            fs::read_link(path.join("device/driver"))
                .is_ok_and(|driver| driver.ends_with("virtio_net"))
        })
        .map(|path| {
            let address = fs::read_to_string(path.join("address")).unwrap();
            (
                address,
                path.file_name().unwrap().to_string_lossy().into_owned(),
            )
        })
        .collect();
    nics.sort();
    let names: Vec<_> = nics.into_iter().map(|(_, name)| name).collect();
    names
        .try_into()
        .unwrap_or_else(|found| panic!("four virtio-net NICs are needed, found: {found:?}"))
}

/// Starts a backend server that listens on `address` in `namespace`.
fn spawn_backend_server(namespace: &Netns, name: &str, address: &str) -> Child {
    Command::new("ip")
        .args(["netns", "exec", namespace.name()])
        .arg(binary_path_from_env("NARU_LAB_BIN"))
        .args(["pod", "--name", name, "--listen", address])
        .stdin(Stdio::null())
        .spawn()
        .expect("ip; install iproute2")
}

/// Waits until a server in `namespace` accepts TCP connections on `address`.
fn wait_until_listening(namespace: &Netns, address: &str) {
    let deadline = Instant::now() + EMULATION_TIMEOUT;
    let address = address.parse().unwrap();
    while run_in_netns(namespace, || {
        std::net::TcpStream::connect_timeout(&address, Duration::from_secs(1)).is_err()
    }) {
        assert!(Instant::now() < deadline, "no server listens on {address}");
        thread::sleep(Duration::from_millis(100));
    }
}

/// Runs `work` on a new thread in the network namespace, and returns its result.
pub(crate) fn run_in_netns<T: Send>(namespace: &Netns, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let worker = scope.spawn(|| {
            namespace.enter();
            work()
        });
        worker
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the path of a binary under test, read from the environment variable `variable`.
pub(crate) fn binary_path_from_env(variable: &str) -> PathBuf {
    let path = env::var_os(variable).unwrap_or_else(|| panic!("{variable} is not set"));
    assert!(Path::new(&path).is_file(), "{variable} names no file");
    path.into()
}

/// Returns the TC attach mode that `--tc auto` selects on this kernel, as `naru status` prints it.
pub(crate) fn expected_tc_attach_mode() -> &'static str {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let mut numbers = release.split('.').map(|part| part.parse::<u32>());
    let mut next = || numbers.next().unwrap().unwrap();
    // TCX was added in Linux 6.6.
    if (next(), next()) >= (6, 6) {
        "tcx"
    } else {
        "clsact"
    }
}
