//! What differs between the distributions of Kubernetes and Linux, as far as a Node tells. Does no I/O.

use std::collections::BTreeMap;

use itertools::Itertools;
use k8s_openapi::api::core::v1::{Node, NodeSystemInfo};
use kube::ResourceExt;

use super::survey::{parse_version, read_system_info};

const OLDEST_KERNEL: (u32, u32) = (6, 1);
const DEFAULT_SOCKET: &str = "/run/containerd/containerd.sock";
const K3S_SOCKET: &str = "/run/k3s/containerd/containerd.sock";
/// The word in [`LAYOUTS`] that stands for k3s' data directory.
const DATA_DIR: &str = "$DATA_DIR";

/// The place of containerd in a distribution.
struct Layout {
    /// The command that runs `ctr`.
    ctr: &'static [&'static str],
    socket: &'static str,
    /// Returns whether a node shows a sign of this distribution.
    is_indicated: fn(&Node) -> bool,
}

const LAYOUTS: [Layout; 7] = [
    // k3s with another data directory. Its `ctr` in PATH would unpack itself into the default one.
    Layout {
        ctr: &["$DATA_DIR/data/current/bin/ctr"],
        socket: K3S_SOCKET,
        is_indicated: runs_k3s,
    },
    // Older releases of k3s set K3S_DATA_DIR to the directory into which they have unpacked themselves.
    Layout {
        ctr: &["$DATA_DIR/bin/ctr"],
        socket: K3S_SOCKET,
        is_indicated: runs_k3s,
    },
    // k3s and RKE2, whose default directories are in the helper's PATH.
    Layout {
        ctr: &["ctr"],
        socket: K3S_SOCKET,
        is_indicated: runs_k3s,
    },
    Layout {
        ctr: &["k0s", "ctr"],
        socket: "/run/k0s/containerd.sock",
        is_indicated: |node| {
            read_system_info(node).is_some_and(|system| system.kubelet_version.contains("k0s"))
        },
    },
    Layout {
        ctr: &["/snap/microk8s/current/bin/ctr"],
        socket: "/var/snap/microk8s/common/run/containerd.sock",
        is_indicated: |node| node.labels().contains_key("microk8s.io/cluster"),
    },
    // kubeadm and most others.
    Layout {
        ctr: &["ctr"],
        socket: DEFAULT_SOCKET,
        is_indicated: |_| true,
    },
    // Canonical Kubernetes.
    Layout {
        ctr: &["/snap/k8s/current/bin/ctr"],
        socket: DEFAULT_SOCKET,
        is_indicated: |_| false,
    },
];

/// Returns the commands that may reach the kubelet's containerd on `node`, the likeliest first.
pub(super) fn list_ctr_commands(node: &Node) -> Vec<Vec<String>> {
    let data_dir = find_k3s_data_dir(node);
    let build_command = |layout: &Layout| {
        let options = ["--address", layout.socket, "--namespace", "k8s.io"];
        let words = layout.ctr.iter().chain(&options);
        let words = words.map(|word| match word.strip_prefix(DATA_DIR) {
            Some(path) => Some(data_dir.clone()? + path),
            None => Some((*word).to_owned()),
        });
        words.collect()
    };
    let layouts = LAYOUTS.iter();
    let layouts = layouts.sorted_by_key(|layout| !(layout.is_indicated)(node));
    layouts.filter_map(build_command).collect()
}

fn runs_k3s(node: &Node) -> bool {
    read_system_info(node).is_some_and(|system| system.container_runtime_version.contains("k3s"))
}

/// Returns the data directory that k3s' arguments or its environment name. The annotation with the arguments includes
/// the configuration file, and has each value as a word of its own.
fn find_k3s_data_dir(node: &Node) -> Option<String> {
    let read_annotation = |key: &str| node.annotations().get(key).map_or("", String::as_str);
    let arguments: Vec<String> =
        serde_json::from_str(read_annotation("k3s.io/node-args")).unwrap_or_default();
    let variables: BTreeMap<String, String> =
        serde_json::from_str(read_annotation("k3s.io/node-env")).unwrap_or_default();
    let words = arguments.iter().flat_map(|word| word.splitn(2, '='));
    let pairs = words.tuple_windows();
    let flag = pairs.filter(|(flag, _)| matches!(*flag, "--data-dir" | "-d"));
    let variable = variables.get("K3S_DATA_DIR").map(String::as_str);
    let dir = flag.last().map(|(_, dir)| dir).or(variable)?;
    // The service runs in the root directory.
    Some(format!("/{}", dir.trim_matches('/')))
}

pub(super) fn is_talos(system: &NodeSystemInfo) -> bool {
    system.os_image.starts_with("Talos")
}

/// Returns a warning if the containerd of any of `nodes` does not tell the kubelet that an image is pinned.
pub(super) fn check_pin_support(nodes: &[&Node]) -> Option<String> {
    let affected = nodes.iter().filter(|node| {
        read_system_info(node).is_some_and(|system| ignores_pin(&system.container_runtime_version))
    });
    let names = affected.map(|node| node.name_any()).join(", ");
    (!names.is_empty()).then(|| {
        format!(
            "containerd on {names} ignores the pin of an image, so on a full disk the kubelet can delete \
             Naru's while no pod uses it; run this command again then. containerd 1.6.25 and 1.7.9 keep the \
             image, and so does a registry with --image"
        )
    })
}

fn ignores_pin(runtime: &str) -> bool {
    let version = runtime.strip_prefix("containerd://").unwrap_or_default();
    let numbers = version.trim_start_matches('v');
    let numbers = numbers.split(|letter: char| !letter.is_ascii_digit());
    let numbers = numbers.map_while(|number| number.parse::<u32>().ok());
    matches!(
        numbers.take(3).collect_tuple(),
        Some((1, ..6, _) | (1, 6, ..25) | (1, 7, ..9))
    )
}

/// Returns why the agent cannot run on the kernel `release`.
pub(super) fn check_kernel(release: &str) -> Option<String> {
    let version = parse_version(release)?;
    // Red Hat's 5.14 has the features of later kernels, for which the agent probes. Oracle's UEK is no such backport.
    let has_backports = release.contains(".el") && !release.contains("uek") && version >= (5, 14);
    let package = match release.ends_with("-generic") {
        true => ", on Ubuntu 22.04 as linux-generic-hwe-22.04",
        false => "",
    };
    (version < OLDEST_KERNEL && !has_backports)
        .then(|| format!("Linux {release} is too old; install 6.1 or newer{package}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns the program and the socket of each command for a node.
    fn list_commands(metadata: Value, system: Value) -> Vec<String> {
        let node = json!({ "metadata": metadata, "status": { "nodeInfo": system } });
        let commands = list_ctr_commands(&from_value(node).unwrap()).into_iter();
        let shorten = |command: Vec<String>| {
            let line = command.join(" ").replace(" --address", "");
            line.strip_suffix(" --namespace k8s.io").unwrap().to_owned()
        };
        commands.map(shorten).collect()
    }

    #[test]
    fn the_layout_that_a_node_indicates_is_tried_first_and_the_others_follow() {
        let plain = list_commands(json!({}), json!({}));
        assert_eq!(plain[0], "ctr /run/containerd/containerd.sock");
        let k0s = list_commands(json!({}), json!({ "kubeletVersion": "v1.34.3+k0s" }));
        assert_eq!(k0s[0], "k0s ctr /run/k0s/containerd.sock");
        let labels = json!({ "labels": { "microk8s.io/cluster": "true" } });
        let microk8s = list_commands(labels, json!({}));
        assert!(microk8s[0].starts_with("/snap/microk8s/current/bin/ctr /var/snap/microk8s/"));
        assert!(plain.contains(&k0s[0]) && plain.contains(&microk8s[0]));
    }

    #[test]
    fn the_data_directory_of_k3s_comes_from_its_arguments_or_else_its_environment() {
        let variables = r#"{"K3S_DATA_DIR":"/opt/k3s"}"#;
        let in_srv = "/srv/k3s/data/current/bin/ctr";
        for (arguments, variables, program) in [
            (r#"["server"]"#, "{}", "ctr"),
            ("no JSON", "", "ctr"),
            (r#"["agent"]"#, variables, "/opt/k3s/data/current/bin/ctr"),
            (r#"["server","--data-dir","/srv/k3s/"]"#, variables, in_srv),
            (
                r#"["server","--data-dir=/old","-d","srv/k3s"]"#,
                "{}",
                in_srv,
            ),
        ] {
            let annotations =
                json!({ "k3s.io/node-args": arguments, "k3s.io/node-env": variables });
            let commands = list_commands(
                json!({ "annotations": annotations }),
                json!({ "containerRuntimeVersion": "containerd://2.1.4-k3s1" }),
            );
            assert_eq!(commands[0], format!("{program} {K3S_SOCKET}"));
        }
    }

    #[test]
    fn containerd_honours_the_pin_from_1_6_25_and_1_7_9() {
        for version in ["1.5.13", "1.6.20~ds1", "1.6.24", "1.7.8", "v1.7.1-k3s1"] {
            assert!(ignores_pin(&format!("containerd://{version}")), "{version}");
        }
        for version in ["1.6.25", "1.7.9", "1.7.24~ds1", "2.0.0", "unknown"] {
            assert!(
                !ignores_pin(&format!("containerd://{version}")),
                "{version}"
            );
        }
    }

    #[test]
    fn only_red_hat_has_backports_and_only_ubuntu_gets_its_package() {
        for (release, names_package) in [
            ("5.14.0-503.el9.x86_64", None),
            ("6.12.0-1.23.3.el9uek.x86_64", None),
            ("5.15.0-300.163.18.el9uek.x86_64", Some(false)),
            ("4.18.0-553.el8_10.x86_64", Some(false)),
            ("5.15.0-1061-raspi", Some(false)),
            ("5.15.0-91-generic", Some(true)),
        ] {
            let obstacle = check_kernel(release);
            assert_eq!(
                obstacle.map(|text| text.contains("hwe")),
                names_package,
                "{release}"
            );
        }
    }
}
