//! Configures and starts HAProxy as a candidate.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use naru_lab::{Lab, Process};

use crate::kubeproxy::Service;

const HAPROXY_LOG: &str = "haproxy.log";

/// Starts HAProxy on its node, which must have the addresses of the services.
pub(super) fn start_haproxy(lab: &Lab, algorithm: &str, services: &[Service]) -> Result<Process> {
    let config = lab.dir().join("haproxy.cfg");
    let text = haproxy_config(algorithm, services);
    fs::write(&config, text).with_context(|| config.display().to_string())?;
    let args = [Path::new("-db"), Path::new("-f"), &config];
    let log = lab.dir().join(HAPROXY_LOG);
    Ok(lab.netns("haproxy").spawn_process("haproxy", &args, &log)?)
}

/// Returns an HAProxy configuration in TCP mode, which terminates the client's connection and opens
/// its own to the pod.
fn haproxy_config(algorithm: &str, services: &[Service]) -> String {
    let mut text = format!(
        "global
    maxconn 4000
    nbthread 1
defaults
    mode tcp
    balance {algorithm}
    timeout connect 5s
    timeout client 60s
    timeout server 60s
",
    );
    for Service { vip, pods, .. } in services {
        text += &format!("listen service-{}\n    bind {vip}\n", vip.port());
        for (index, pod) in pods.iter().enumerate() {
            text += &format!("    server pod{index} {pod}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn haproxy_config_binds_the_vip_and_lists_the_pods() {
        let pods = ["10.244.1.2:80", "10.244.1.3:80"].map(|pod| pod.parse().unwrap());
        let text = haproxy_config(
            "roundrobin",
            &[Service {
                vip: "192.168.56.11:80".parse().unwrap(),
                pods: pods.into(),
                has_local_traffic_policy: true,
            }],
        );
        assert!(text.contains("    bind 192.168.56.11:80\n"), "{text}");
        assert!(text.contains("    server pod1 10.244.1.3:80\n"), "{text}");
    }
}
