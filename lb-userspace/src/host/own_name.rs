//! Tells the resolver of backend names which host this is.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use lb_linux::net::NetlinkClient;
use lb_source::names::OwnHost;

use super::discovery::list_uplinks;
use crate::options::interfaces::InterfaceSelector;

/// Describes this host, whose agent has the name `node_name` and these values of `--interface`.
pub(crate) fn describe_own_host(
    node_name: Option<&str>,
    selectors: &[InterfaceSelector],
) -> OwnHost {
    let host_name = nix::unistd::gethostname().map(|name| name.to_string_lossy().to_lowercase());
    let selectors = selectors.to_vec();
    OwnHost {
        names: node_name
            .map(str::to_owned)
            .into_iter()
            .chain(host_name)
            .collect(),
        list_uplink_addresses: Arc::new(move || {
            query_uplink_addresses(&selectors)
                .map_err(|error| format!("reading this host's addresses: {error:#}"))
        }),
    }
}

/// Asks the kernel, because the first lookups precede the agent's plan of the host.
fn query_uplink_addresses(selectors: &[InterfaceSelector]) -> anyhow::Result<BTreeSet<IpAddr>> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(async {
        let network = NetlinkClient::open()?;
        let snapshot = network.snapshot().await?;
        let defaults = network
            .find_default_routes(&snapshot)
            .await?
            .list_interfaces();
        let mut uplinks = list_uplinks(selectors, &snapshot, &defaults);
        uplinks.extend(snapshot.find_only_card_with_address());
        let addresses = [false, true].into_iter().filter_map(|is_ipv6| {
            let mut links = uplinks.iter();
            links.find_map(|link| snapshot.preferred_source_address(link.index, is_ipv6))
        });
        Ok(addresses.collect())
    })
}
