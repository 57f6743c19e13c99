//! Asks the agent for some of its services.

use std::path::Path;

use anyhow::{bail, ensure};
use lb_api::{Reply, Request, Selection, Service, client};
use lb_observe::dashboard::UNEXPECTED_REPLY;

pub(super) fn fetch_services(run_dir: &Path, selection: Selection) -> anyhow::Result<Vec<Service>> {
    match client::send_request(run_dir, &Request::ServicesAmong(selection))? {
        Reply::Services(services) => Ok(services),
        _ => bail!(UNEXPECTED_REPLY),
    }
}

/// Asks the agent for the ports of the services that `typed` names. Fails if there is none.
pub(super) fn fetch_named_services(run_dir: &Path, typed: &str) -> anyhow::Result<Vec<Service>> {
    let services = fetch_services(run_dir, Selection::Named(typed.to_owned()))?;
    ensure!(
        !services.is_empty(),
        "there is no service {typed}; `naru services` lists them"
    );
    Ok(services)
}
