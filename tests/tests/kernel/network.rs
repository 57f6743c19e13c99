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
/// Name of the node's VLAN-aware bridge.
pub(crate) const BRIDGE_DEVICE: &str = "br0";
/// The VLAN ID that all VLAN devices start with.
const VLAN_ID: u16 = 7;

/// The VM's test network, with backend servers that run until the VM shuts down.
pub(crate) struct TestNetwork {
    /// Name of the node's primary NIC.
    pub(crate) uplink: String,
    /// Name of the node's second NIC, which carries a VLAN beside its untagged network.
    pub(crate) trunk: String,
    /// Name of the client's NIC on the same hub as [`Self::trunk`].
    pub(crate) client_trunk: String,
    pub(crate) client_netns: Netns,
    pod_namespaces: Vec<Netns>,
    _servers: Vec<Child>,
}

// === impl TestNetwork ===

impl TestNetwork {
    pub(crate) fn new() -> Self {
        let [
            uplink,
            client_nic,
            trunk,
            client_trunk,
            bond_ports @ ..,
            client_bond_nic,
        ] = find_virtio_nics();
        let client = Netns::new("client");
        for device in [&client_nic, &client_trunk, &client_bond_nic] {
            ip(&format!("link set {device} netns {}", client.name()));
        }
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
        configure_link(&client, 57, &uplink, &client_nic);
        configure_link(&client, 62, &trunk, &client_trunk);
        create_vlan(&client, 58, VLAN_ID, [&trunk, &client_trunk]);
        create_bond(&bond_ports);
        configure_link(&client, 59, BOND_DEVICE, &client_bond_nic);
        create_vlan(&client, 63, VLAN_ID, [BOND_DEVICE, &client_bond_nic]);
        create_vlan_aware_bridge(&client);
        configure_link(&client, 65, BRIDGE_DEVICE, "cable");
        create_vlan(&client, 64, VLAN_ID, [BRIDGE_DEVICE, "cable"]);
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
            trunk,
            client_trunk,
            client_netns: client,
            pod_namespaces: pods,
            _servers: servers,
        }
    }

    /// Returns the network namespace of the first local backend.
    pub(crate) fn first_pod_netns(&self) -> &Netns {
        &self.pod_namespaces[0]
    }

    /// Deletes the VLAN on the second NIC at both ends, and creates it again with the VLAN ID `id`.
    pub(crate) fn recreate_trunk_vlan(&self, id: u16) {
        let client = &self.client_netns;
        ip(&format!("link delete {}", vlan_name(&self.trunk)));
        client.ip(&format!("link delete {}", vlan_name(&self.client_trunk)));
        create_vlan(client, 58, id, [&self.trunk, &self.client_trunk]);
    }
}

/// Returns the name of the VLAN device on `parent`.
pub(crate) fn vlan_name(parent: &str) -> String {
    format!("{parent}.v")
}

/// Returns the name of the bond's active member interface.
pub(crate) fn active_bond_member() -> String {
    let path = format!("/sys/class/net/{BOND_DEVICE}/bonding/active_slave");
    fs::read_to_string(path).unwrap().trim().to_owned()
}

/// Assigns addresses in 192.168.`subnet`.0/24 to both ends of a link and brings them up: .1 for the
/// client, .102 for the remote backend and .101 for the node.
pub(crate) fn configure_link(client: &Netns, subnet: u8, node_end: &str, client_end: &str) {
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

/// Creates the VLAN `id` on the node's and the client's end of a link, with addresses in `subnet` as
/// [`configure_link`] assigns them.
fn create_vlan(client: &Netns, subnet: u8, id: u16, [node_end, client_end]: [&str; 2]) {
    let add = |parent| {
        format!(
            "link add link {parent} name {} type vlan id {id}",
            vlan_name(parent)
        )
    };
    ip(&add(node_end));
    client.ip(&add(client_end));
    configure_link(client, subnet, &vlan_name(node_end), &vlan_name(client_end));
}

/// Creates the node's active-backup bond. Its ports share a hub, so the inactive port receives
/// every frame too.
fn create_bond(ports: &[String]) {
    ip(&format!(
        "link add {BOND_DEVICE} type bond mode active-backup miimon 100"
    ));
    for port in ports {
        ip(&format!("link set {port} master {BOND_DEVICE}"));
    }
}

/// Creates a bridge with VLAN filtering, whose port leads to the device `cable` of the client. The
/// port and the bridge itself are tagged members of the test VLAN.
fn create_vlan_aware_bridge(client: &Netns) {
    ip(&format!(
        "link add {BRIDGE_DEVICE} type bridge vlan_filtering 1 forward_delay 0"
    ));
    ip(&format!(
        "link add port type veth peer name cable netns {}",
        client.name()
    ));
    ip(&format!("link set port master {BRIDGE_DEVICE} up"));
    for member in [&["port"][..], &[BRIDGE_DEVICE, "self"]] {
        let status = Command::new("bridge")
            .args(["vlan", "add", "vid", &VLAN_ID.to_string(), "dev"])
            .args(member)
            .status()
            .expect("bridge; install iproute2");
        assert!(status.success(), "bridge vlan add {member:?}: {status}");
    }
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

/// Returns the names of the VM's seven virtio-net NICs, sorted by MAC address. Two share the first
/// hub, two the second and three the third.
fn find_virtio_nics() -> [String; 7] {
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
        .unwrap_or_else(|found| panic!("seven virtio-net NICs are needed, found: {found:?}"))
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
