//! Formats the human-readable output of `lab status` and `lab up`.

use naru_lab::Role;

use super::lab_info::LabInfo;
use super::managed_cluster::{ManagedCluster, borderless_table};

/// Formats a table of the machines and their state, followed by the Services.
pub(super) fn format_status(cluster: &dyn ManagedCluster) -> naru_lab::Result<String> {
    let (lab, topology) = (cluster.lab(), cluster.lab().topology());
    // A Kubernetes lab has no PODS column, because its pods are listed with the Services.
    let pods: &[_] = match lab.pods() {
        [] => &[],
        _ => &["PODS"],
    };
    let mut machines =
        borderless_table(&[&["MACHINE", "ADDRESS", "CABLE", "AGENT"], pods].concat());
    for node in &topology.nodes {
        let agent = cluster.agent_pid(&node.name)?;
        let agent_status = match (cluster.is_powered_off(&node.name), agent) {
            (true, _) => "no power".to_owned(),
            (_, Some(pid)) => format!("runs, pid {pid}"),
            (_, None) => "has exited".to_owned(),
        };
        let pods = lab.pods().iter().filter(|pod| pod.spec().node == node.name);
        let pods = pods.filter(|pod| pod.is_running()).map(|pod| pod.name());
        let role = match node.role {
            Role::ControlPlane => " (control plane)",
            Role::Worker => "",
        };
        machines.add_row([
            format!("{}{role}", node.name),
            topology
                .ip_families
                .map_address(node.address)
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" "),
            cable_label(lab.has_carrier(&node.name)?).to_owned(),
            agent_status,
            pods.collect::<Vec<_>>().join(" "),
        ]);
    }
    for client in &topology.clients {
        let cable = cable_label(lab.has_carrier(&client.name)?);
        machines.add_row([&client.name, &client.address.to_string(), cable]);
    }
    Ok(format!("{machines}\n\n{}", cluster.format_services()?))
}

fn cable_label(plugged: bool) -> &'static str {
    if plugged { "in" } else { "out" }
}

/// Formats the example commands that `lab up` prints when the lab is ready.
pub(super) fn format_hints(info: &LabInfo) -> String {
    let mut text = String::new();
    let mut examples = Vec::new();
    if let Some(kubeconfig) = &info.kubeconfig {
        text = format!(
            "`lab exec` reaches the API server with\n  KUBECONFIG={}\n\n",
            kubeconfig.display()
        );
        let scale = "exec nuc01 kubectl scale deployment nest-server --replicas=10";
        examples.extend([
            ("exec nuc01 kubectl get pods -o wide", "as on any cluster"),
            (scale, "more of them"),
        ]);
    }
    let (curl, arping) = (
        format!("exec client curl -s {}", info.example_frontend),
        format!(
            "exec client arping -I eth0 -c 3 {}",
            info.example_frontend.ip()
        ),
    );
    examples.push((&*curl, "the name of a pod, a different one each time"));
    if info.example_frontend.is_ipv4() {
        examples.push((&*arping, "which node owns the address"));
    }
    examples.extend([
        ("exec nuc01 naru status", "the agent of nuc01"),
        ("off nuc02", "cut the node's power; `on nuc02` turns it on"),
        ("cut nuc03", "unplug a cable; `heal nuc03` plugs it in"),
        ("status", "state of the lab"),
        ("down", "removes everything"),
    ]);
    text += "Try:";
    for (command, description) in examples {
        text += &format!("\n  cargo xtask lab {command:<46} {description}");
    }
    text
}
