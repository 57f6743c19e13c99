//! How a lab is, for people.

use naru_lab::Role;

use super::lab_info::Record;
use super::managed_cluster::{Kept, table};

/// Machines, and what they serve.
pub(super) fn status(kept: &dyn Kept) -> naru_lab::Result<String> {
    let (lab, topology) = (kept.lab(), kept.lab().topology());
    // A cluster lists its own below.
    let pods: &[_] = match lab.pods() {
        [] => &[],
        _ => &["PODS"],
    };
    let mut machines = table(&[&["MACHINE", "ADDRESS", "CABLE", "AGENT"], pods].concat());
    for node in &topology.nodes {
        let agent = kept.agent(&node.name)?;
        let doing = match (kept.is_off(&node.name), agent) {
            (true, _) => "no power".to_owned(),
            (_, Some(pid)) => format!("runs, pid {pid}"),
            (_, None) => "has ended".to_owned(),
        };
        let pods = lab.pods().iter().filter(|it| it.spec().node == node.name);
        let pods = pods.filter(|it| it.is_running()).map(|it| it.name());
        let role = match node.role {
            Role::ControlPlane => " (control plane)",
            Role::Worker => "",
        };
        machines.add_row([
            format!("{}{role}", node.name),
            topology
                .ip_families
                .addresses(node.address)
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
                .join(" "),
            cable(lab.is_cabled(&node.name)?).to_owned(),
            doing,
            pods.collect::<Vec<_>>().join(" "),
        ]);
    }
    for client in &topology.clients {
        let cable = cable(lab.is_cabled(&client.name)?);
        machines.add_row([&client.name, &client.address.to_string(), cable]);
    }
    Ok(format!("{machines}\n\n{}", kept.services()?))
}

fn cable(plugged: bool) -> &'static str {
    if plugged { "in" } else { "out" }
}

/// What to try in a lab that has just come up.
pub(super) fn hints(record: &Record) -> String {
    let mut text = String::new();
    let mut tries = Vec::new();
    if let Some(kubeconfig) = &record.kubeconfig {
        text = format!(
            "`lab exec` reaches the API server with\n  KUBECONFIG={}\n\n",
            kubeconfig.display()
        );
        let scale = "exec nuc01 kubectl scale deployment nest-server --replicas=10";
        tries.extend([
            ("exec nuc01 kubectl get pods -o wide", "as on any cluster"),
            (scale, "more of them"),
        ]);
    }
    let (curl, arping) = (
        format!("exec client curl -s {}", record.served),
        format!("exec client arping -I eth0 -c 3 {}", record.served.ip()),
    );
    tries.push((&*curl, "the name of a pod, a different one each time"));
    if record.served.is_ipv4() {
        tries.push((&*arping, "which node owns the address"));
    }
    tries.extend([
        ("exec nuc01 naru status", "the agent of nuc01"),
        ("off nuc02", "cut the node's power; `on nuc02` turns it on"),
        ("cut nuc03", "unplug a cable; `heal nuc03` plugs it in"),
        ("status", "state of the lab"),
        ("down", "removes everything"),
    ]);
    text += "Try:";
    for (words, what) in tries {
        text += &format!("\n  cargo xtask lab {words:<46} {what}");
    }
    text
}
