//! A router between the nodes of a [routed](crate::PodRoutes::Router) lab, which learns by BGP (BIRD 2)
//! which addresses they serve.

use std::fmt::Write;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::lab::lan::router_of;
use crate::process::Process;

/// What all nodes are told: the pool that services take addresses from, and whom to tell.
const ADVERTISED: &str = "\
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

/// It spreads connections over all nodes that serve an address, by their ports.
const BIRD: &str = "\
router id 192.168.1.1;
protocol device {}
protocol kernel { ipv4 { export all; }; merge paths on; }
protocol kernel { ipv6 { export all; }; merge paths on; }
protocol bfd { interface \"*\" { min rx interval 100 ms; min tx interval 100 ms; }; }
";

/// The router, as long as this lives.
#[derive(Debug)]
pub struct Router {
    _bird: Process,
}

impl Router {
    /// Starts it, and has all nodes speak to it.
    pub fn start(cluster: &Cluster) -> Result<Self> {
        let (lab, mut peers, mut bird) = (cluster.lab(), ADVERTISED.to_owned(), BIRD.to_owned());
        for node in &lab.topology().nodes {
            let (name, address, router) = (&node.name, node.address, router_of(node.address));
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
        cluster.manifests().write("routed.yaml", &peers)?;
        let dir = lab.dir();
        let (config, socket) = (dir.join("bird.conf"), dir.join("bird.ctl"));
        fs::write(&config, bird).map_err(Error::io(config.display()))?;
        let args = [
            Path::new("-f"),
            Path::new("-c"),
            &config,
            Path::new("-s"),
            &socket,
        ];
        let bird = lab
            .node("lan")
            .start("bird", &args, &dir.join("bird.log"))?;
        Ok(Self { _bird: bird })
    }

    /// By how many nodes it leads to an address.
    pub fn ways(&self, cluster: &Cluster, address: IpAddr) -> Result<usize> {
        let family = if address.is_ipv4() { 4 } else { 6 };
        let routes = cluster
            .lab()
            .node("lan")
            .sh(&format!("ip -{family} route show {address}"))?;
        Ok(routes.matches("via ").count())
    }
}
