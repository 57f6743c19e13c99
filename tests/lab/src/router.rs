//! Runs BIRD 2 as the router of a [routed](crate::PodRoutes::Router) lab. The router learns VIP
//! routes from the nodes by BGP.

use std::fmt::Write;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::lab::lan::router_address_for;
use crate::process::Process;

/// The manifests that all nodes share: the address pool, its BGP advertisement and the BFD profile.
const BGP_MANIFESTS: &str = "\
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: routed, namespace: metallb-system}
spec: {addresses: [10.99.7.0/24, 'fd00:99::/124']}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: all, namespace: metallb-system}
---
apiVersion: metallb.io/v1beta1
kind: BFDProfile
metadata: {name: quick, namespace: metallb-system}
spec: {receiveInterval: 100, transmitInterval: 100}
";

/// The base BIRD configuration. `merge paths` installs ECMP routes over all nodes that advertise a
/// VIP.
const BIRD_BASE_CONFIG: &str = "\
router id 192.168.1.1;
protocol device {}
protocol kernel { ipv4 { export all; }; merge paths on; }
protocol kernel { ipv6 { export all; }; merge paths on; }
protocol bfd { interface \"*\" { min rx interval 100 ms; min tx interval 100 ms; }; }
";

/// A BIRD process that acts as the lab's BGP router. Dropping this value stops BIRD.
#[derive(Debug)]
pub struct BirdRouter {
    _bird: Process,
}

impl BirdRouter {
    /// Starts BIRD and writes the manifests that make every node peer with it.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        let (lab, mut peers, mut bird) = (
            cluster.lab(),
            BGP_MANIFESTS.to_owned(),
            BIRD_BASE_CONFIG.to_owned(),
        );
        for node in &lab.topology().nodes {
            let (name, address, router) =
                (&node.name, node.address, router_address_for(node.address));
            let _ = write!(
                peers,
                "---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {{name: {name}, namespace: metallb-system}}
spec:
  myASN: 64512
  peerASN: 64513
  peerAddress: {router}
  connectTime: 1s
  bfdProfile: quick
  nodeSelectors: [{{matchLabels: {{kubernetes.io/hostname: {name}}}}}]
"
            );
            let _ = writeln!(
                bird,
                "protocol bgp {name} {{ local {router} as 64513; neighbor {address} as 64512; \
                 passive on; bfd yes; error wait time 1, 1; ipv4 {{ import all; export none; }}; \
                 ipv6 {{ import all; export none; }}; }}"
            );
        }
        cluster.manifests().write_file("routed.yaml", &peers)?;
        let dir = lab.dir();
        let (config, socket) = (dir.join("bird.conf"), dir.join("bird.ctl"));
        fs::write(&config, bird).map_err(Error::io(config.display()))?;
        // A real router has a CPU of its own. Starved by other tests, BIRD would let its BFD sessions expire.
        let args = [
            Path::new("--adjustment=-15"),
            Path::new("bird"),
            Path::new("-f"),
            Path::new("-c"),
            &config,
            Path::new("-s"),
            &socket,
        ];
        let bird = lab
            .netns("lan")
            .spawn_process("nice", &args, &dir.join("bird.log"))?;
        Ok(Self { _bird: bird })
    }

    /// Returns the number of ECMP next hops in the router's route to `address`.
    pub fn count_next_hops(&self, cluster: &Cluster, address: IpAddr) -> Result<usize> {
        let family = if address.is_ipv4() { 4 } else { 6 };
        let routes = cluster
            .lab()
            .netns("lan")
            .run_shell(&format!("ip -{family} route show {address}"))?;
        Ok(routes.matches("via ").count())
    }
}
