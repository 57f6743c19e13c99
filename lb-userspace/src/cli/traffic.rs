//! `naru services` and `naru backends`: the tables with this node's counters, and the nodes that count the rest.

use std::{collections::BTreeMap, path::Path, process::ExitCode};

use anyhow::bail;
use itertools::Itertools;
use lb_api::{Reply, Request, Selection, Service, client};
use lb_model::{escape_control_characters, label_service};
use lb_observe::dashboard::{UNEXPECTED_REPLY, service_vips};

use super::{OutputFormat, service_names, show};

/// Maximum number of services that are named for one node.
const MAX_NAMED_SERVICES: usize = 3;

pub(super) fn print_services(run_dir: &Path, format: OutputFormat) -> anyhow::Result<ExitCode> {
    let reply = client::send_request(run_dir, &Request::Services)?;
    show::print_reply(&reply, format)?;
    if let (OutputFormat::Table, Reply::Services(services)) = (format, &reply) {
        print_counting_nodes(run_dir, services)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints all backends, or those of the services that `typed` names.
pub(super) fn print_backends(
    run_dir: &Path,
    typed: Option<&str>,
    format: OutputFormat,
) -> anyhow::Result<ExitCode> {
    let named = typed.map(|typed| service_names::fetch_named_services(run_dir, typed));
    let named = named.transpose()?;
    let selection = typed.map(|typed| Selection::Named(typed.to_owned()));
    let reply = client::send_request(
        run_dir,
        &selection.map_or(Request::Backends, Request::BackendsAmong),
    )?;
    show::print_reply(&reply, format)?;
    if format == OutputFormat::Table {
        let services = named.map_or_else(
            || service_names::fetch_services(run_dir, Selection::Exposed),
            Ok,
        )?;
        print_counting_nodes(run_dir, &services)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Names the other nodes that announce an address of `services`, because the clients' packets arrive there.
fn print_counting_nodes(run_dir: &Path, services: &[Service]) -> anyhow::Result<()> {
    let Reply::Status(status) = client::send_request(run_dir, &Request::Status)? else {
        bail!(UNEXPECTED_REPLY);
    };
    let owners = status.list_owners();
    let mut labels_by_node: BTreeMap<&String, Vec<&str>> = BTreeMap::new();
    for service in services {
        let vips = service_vips(service);
        let nodes = vips.iter().filter_map(|ip| owners.get(ip).copied());
        for node in nodes.filter(|node| **node != status.node_name) {
            let labels = labels_by_node.entry(node).or_default();
            labels.push(label_service(&service.name));
        }
    }
    for (node, mut labels) in labels_by_node {
        labels.dedup();
        let mut named = labels.iter().take(MAX_NAMED_SERVICES).join(", ");
        if labels.len() > MAX_NAMED_SERVICES {
            named += &format!(" and {} more", labels.len() - MAX_NAMED_SERVICES);
        }
        let line = format!("note: the clients of {named} arrive at {node}, and are counted there");
        println!("{}", escape_control_characters(&line));
    }
    Ok(())
}
