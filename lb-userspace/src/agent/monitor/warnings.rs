//! What keeps packets from reaching the backends although all is in place.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use lb_common::{Backend, Family, Mode};
use lb_model::Desired;
use lb_node::{
    compile::image::MapImage,
    net::{Link, Snapshot, is_local_endpoint},
};

use crate::agent::{
    Options,
    apply::InForce,
    host::{backend_routes::BackendRoutes, interfaces, links::Links},
    peer::members::Cluster,
};

/// So often it is looked at most for what other endpoints may bring to warn of: that goes over all
/// of them, and they may change many times a second.
const OFTEN: Duration = Duration::from_secs(1);

/// What is in the way, as far as it was looked for.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    /// What the last reconcile could not do. It is tried again while there is any.
    pub(crate) failures: Vec<String>,
    /// What keeps packets from their backends.
    pub(crate) found: BTreeSet<String>,
    /// What that goes by of the kernel's settings, which change without notice.
    settings: Settings,
    /// When it was looked for that last.
    last: Option<Instant>,
    put_off: bool,
}

impl Warnings {
    fn is_long_ago(&self) -> bool {
        self.last.is_none_or(|last| last.elapsed() >= OFTEN)
    }

    /// Whether to look later, since it was looked just now.
    pub(crate) fn puts_off(&mut self) -> bool {
        self.put_off = !self.is_long_ago();
        self.put_off
    }

    /// Whether it is time to look for what was put off, or a setting has changed.
    pub(crate) fn is_due(&self) -> bool {
        self.is_long_ago() && (self.put_off || self.settings.have_changed())
    }

    /// Notes what could not be done, and leaves what an earlier agent has.
    pub(crate) fn fail(&mut self, failure: String) {
        tracing::error!("{failure}; the previous agent's settings stay in force");
        self.failures.push(failure);
    }

    /// Looks for what is in the way of traffic, and logs what is new.
    pub(crate) fn look(
        &mut self,
        options: &Options,
        in_force: &InForce,
        cluster: &Cluster,
        snapshot: &Snapshot,
        (links, remote): (&Links, &BackendRoutes),
    ) {
        let mut settings = Settings::default();
        let found = find(
            (options, &mut settings),
            &in_force.image,
            &in_force.desired,
            snapshot,
            (links, remote),
            |node| cluster.is_settled().then(|| cluster.has_met(node)),
        );
        for warning in found.difference(&self.found) {
            tracing::warn!("{warning}");
        }
        self.found = found;
        self.settings = settings;
        self.last = Some(Instant::now());
        self.put_off = false;
    }
}

/// Looks at sysctls and routes; each warning names the object and the remedy.
/// `is_met` tells whether a node runs Naru, where that is known.
fn find(
    (options, settings): (&Options, &mut Settings),
    image: &MapImage,
    desired: &Desired,
    snapshot: &Snapshot,
    (links, remote): (&Links, &BackendRoutes),
    is_met: impl Fn(&str) -> Option<bool>,
) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    let image = &for_packets(image, desired);
    forwarding(settings, image, snapshot, &mut warnings);
    snat(options, links, snapshot, &mut warnings);
    warnings.extend(lax_arp(settings, links, snapshot).filter(|_| options.announce));
    peers(options, image, desired, is_met, &mut warnings);
    warnings.extend(told(desired));
    routes(
        options,
        image,
        desired,
        snapshot,
        (links, remote),
        &mut warnings,
    );
    if links.missing.is_empty() && !links.selected().any(|index| links.faces_clients(index)) {
        warnings.insert(no_uplink(options, snapshot));
    }
    warnings
}

/// The interfaces and those backends that packets go to: sockets reach theirs without
/// Naru's forwarding.
fn for_packets(image: &MapImage, desired: &Desired) -> MapImage {
    let services = desired.services.values();
    let mut backends = image.backends.clone();
    if !services.clone().all(|service| service.takes_packets()) {
        let reached: BTreeSet<IpAddr> = services
            .filter(|service| service.takes_packets())
            .flat_map(|service| service.endpoints.keys().map(SocketAddr::ip))
            .collect();
        let all = backends.into_iter();
        backends = all
            .filter(|(_, backend)| reached.contains(&backend.addr.to_ip()))
            .collect();
    }
    MapImage {
        backends,
        former: image.former.clone(),
        devices: image.devices.clone(),
        ..MapImage::default()
    }
}

/// Explains that no interface faces clients, and suggests the cards that could.
fn no_uplink(options: &Options, snapshot: &Snapshot) -> String {
    let cause = match interfaces::is_auto(&options.interfaces) {
        true => "there is no default route, and no interface is in the subnet of a virtual IP",
        false => "no --interface matches one",
    };
    let mut links = snapshot.links.values();
    let card = links.find(|link| {
        let has_subnet = snapshot.subnets(link.index).next().is_some();
        has_subnet && !link.is_tunnel() && snapshot.leads_off_host(link, false)
    });
    let remedy = card.map_or_else(String::new, |Link { name, .. }| {
        let arguments = interfaces::arguments_to_add(&options.interfaces, name);
        format!("; if clients are behind {name}, add {arguments}")
    });
    format!("waiting for an interface that leads to clients: {cause}{remedy}")
}

fn forwarding(
    settings: &mut Settings,
    image: &MapImage,
    snapshot: &Snapshot,
    warnings: &mut BTreeSet<String>,
) {
    let host = snapshot.host_addresses();
    let backends = image.backends.values().map(|it| it.addr.to_ip());
    let families: BTreeSet<Family> = backends
        .filter(|addr| !host.contains(addr))
        .map(Family::of)
        .collect();
    for family in families {
        let directory = family.name().to_lowercase();
        for Link { name, .. } in image
            .devices
            .keys()
            .filter_map(|index| snapshot.links.get(index))
        {
            let path = format!("/proc/sys/net/{directory}/conf/{name}/forwarding");
            if settings.read(path).as_deref() != Some("0") {
                continue;
            }
            let key = match family {
                // sysctl(8) writes the dot in `flannel.1` as a slash.
                Family::V4 => name.replace('.', "/"),
                // The IPv6 stack forwards only by the global setting, which sets every interface's too.
                Family::V6 => "all".to_owned(),
            };
            warnings.insert(format!(
                "the kernel does not forward packets that arrive on {name}, so only backends \
                 on this host are reached; set sysctl net.{directory}.conf.{key}.forwarding=1"
            ));
        }
    }
}

/// Warns if the kernel answers ARP for the addresses of kube-proxy in IPVS mode, as it then does on every
/// node.
fn lax_arp(settings: &mut Settings, links: &Links, snapshot: &Snapshot) -> Option<String> {
    let ipvs = snapshot.links.values().find(|link| link.is_ipvs())?;
    let mut is_off = |name: &str| {
        let path = format!("/proc/sys/net/ipv4/conf/{name}/arp_ignore");
        settings.read(path).as_deref() == Some("0")
    };
    let facing_clients = links.selected().filter(|index| links.faces_clients(*index));
    let mut cards = facing_clients.filter_map(|index| snapshot.links.get(&index));
    (is_off("all") && cards.any(|card| !card.noarp && is_off(&card.name))).then(|| {
        format!(
            "the kernel answers ARP for the Service addresses on {}, on every node at once; set \
             strictARP: true in kube-proxy's configuration, or set sysctl \
             net.ipv4.conf.all.arp_ignore=1",
            ipvs.name
        )
    })
}

/// Dedicated addresses that serve nobody, or not alone.
fn snat(options: &Options, links: &Links, snapshot: &Snapshot, warnings: &mut BTreeSet<String>) {
    for addr in &options.snat.addresses {
        if snapshot.has_address(*addr) {
            warnings.insert(format!(
                "--snat-address {addr} is an address of this host, and the host's own connections \
                 use its ports; give an address that nothing else uses"
            ));
        } else if !links.selected().any(|index| snapshot.on_link(index, *addr)) {
            let subnets = links.selected().flat_map(|index| snapshot.subnets(index));
            let subnets: Vec<String> = subnets.map(|subnet| subnet.trunc().to_string()).collect();
            warnings.insert(format!(
                "--snat-address {addr} is not in a network of any interface that Naru is attached to, \
                 so it is not used; give an address of such a network ({})",
                subnets.join(", ")
            ));
        }
    }
}

/// Endpoints of services in mode `dsr` whose nodes nothing can be handed over to.
fn peers(
    options: &Options,
    image: &MapImage,
    desired: &Desired,
    is_met: impl Fn(&str) -> Option<bool>,
    warnings: &mut BTreeSet<String>,
) {
    let backends = image.backends.iter();
    let backends = backends.filter(|(index, _)| !image.former.contains(*index));
    let at = |it: &Backend| (it.addr.to_ip(), it.port.get());
    let (nat, others): (Vec<_>, Vec<_>) = backends
        .map(|(_, it)| it)
        .partition(|it| it.mode() == Mode::Nat);
    // Another service may reach the same one by nat.
    let others: BTreeSet<_> = others.into_iter().map(at).collect();
    let nat = nat.into_iter().map(at).filter(|it| !others.contains(it));
    let nat: BTreeSet<_> = nat.collect();
    let services = desired.services.iter();
    for (name, service) in services.filter(|(_, it)| it.elsewhere == Mode::Dsr) {
        for (addr, endpoint) in &service.endpoints {
            let unknown = endpoint
                .node
                .as_ref()
                .is_some_and(|it| is_met(it).is_none());
            if unknown || !nat.contains(&(addr.ip(), addr.port())) {
                continue;
            }
            warnings.insert(match &endpoint.node {
                Some(node) if options.gossip.is_none() => format!(
                    "this agent does not gossip, so endpoints on node {node} of services in mode dsr \
                     are reached by nat; run naru on both nodes with the same --gossip-key"
                ),
                Some(node) if is_met(node) == Some(false) => format!(
                    "node {node} does not take part in gossip, so its endpoints of services in \
                     mode dsr are reached by nat; run naru there with the same --gossip-key"
                ),
                Some(node) => format!(
                    "node {node} has no address that packets can be handed over to, so its endpoints \
                     of services in mode dsr are reached by nat; add an InternalIP of each family to \
                     both nodes' Node objects, and run the same version of naru there"
                ),
                None => format!(
                    "{name} is in mode dsr, but the source does not say on which node each endpoint \
                     is, so those are reached by nat; name their nodes"
                ),
            });
        }
    }
}

/// What breaks connections of services that routers are told of, by their authors' choice.
fn told(desired: &Desired) -> impl Iterator<Item = String> {
    let told = desired
        .services
        .iter()
        .filter(|(_, it)| desired.is_told(it));
    told.filter_map(|(name, service)| {
        let choice = match (service.elsewhere, service.algorithm.hashes()) {
            (Mode::Nat, _) if service.chosen.mode => "mode nat",
            (_, false) if service.chosen.algorithm => "algorithm round-robin",
            _ => return None,
        };
        Some(format!(
            "{name} has {choice}, and routers are told its address by BGP: its connections break when a \
             router sends them to another node; leave that choice out"
        ))
    })
}

/// The addresses of backends that packets reach by `nat`.
fn elsewhere(image: &MapImage) -> BTreeSet<IpAddr> {
    let backends = image.backends.values();
    let nat = backends.filter(|backend| backend.mode() == Mode::Nat);
    nat.map(|backend| backend.addr.to_ip()).collect()
}

/// Warns of backends that no attached interface leads to.
fn routes(
    options: &Options,
    image: &MapImage,
    desired: &Desired,
    snapshot: &Snapshot,
    (links, remote): (&Links, &BackendRoutes),
    warnings: &mut BTreeSet<String>,
) {
    // Both are built only if there is something to warn of.
    let by_nat = LazyCell::new(|| elsewhere(image));
    let nodes = LazyCell::new(|| -> BTreeMap<IpAddr, &str> {
        let endpoints = desired.services.values().flat_map(|it| &it.endpoints);
        let named = endpoints.filter_map(|(addr, it)| Some((addr.ip(), it.node.as_deref()?)));
        named.collect()
    });
    // An interface that is selected but not attached has its own failure in the status.
    let selected: BTreeSet<u32> = links.selected().collect();
    for group in remote
        .groups
        .iter()
        .filter(|group| group.is_cut_off(&selected))
    {
        let link = group
            .route
            .egress
            .and_then(|index| snapshot.links.get(&index));
        let is_here = is_local_endpoint(&group.route, &selected)
            && link.is_some_and(|link| !snapshot.leads_off_host(link, false));
        // One warning for each cause: there may be thousands of backends behind one interface.
        let mut by_node: BTreeMap<Option<&str>, (IpAddr, usize)> = BTreeMap::new();
        for addr in group.addresses.intersection(&by_nat) {
            let node = nodes.get(addr).copied().filter(|_| is_here);
            by_node.entry(node).or_insert((*addr, 0)).1 += 1;
        }
        for (node, (addr, count)) in by_node {
            let (are, their) = match count {
                1 => (format!("{addr} is"), "its"),
                _ => (format!("{addr} and {} more are", count - 1), "their"),
            };
            warnings.extend(match (link, node) {
                (Some(Link { name, .. }), Some(node)) => Some(format!(
                    "endpoint {are} on this host according to the route ({name}), but on node {node} \
                     according to the source, and this node is {}; start the agent with --node-name \
                     {node}",
                    options.node
                )),
                (Some(Link { name, .. }), None) if link.is_some_and(Link::is_host_only) => {
                    Some(format!(
                        "backend {are} routed to {name}, which leads nowhere; correct {their} route"
                    ))
                }
                (Some(Link { name, .. }), None) => Some(format!(
                    "backend {are} reached through {name}, which Naru is not attached to, so {their} \
                     replies would be lost; add {}",
                    interfaces::arguments_to_add(&options.interfaces, name)
                )),
                (None, _) if remote.uncertain => None,
                (None, _) => Some(format!(
                    "backend {are} unreachable, because this host has no route there; add a route, or \
                     start the pod network on this node"
                )),
            });
        }
    }
}

/// Settings of the kernel as they were read, by their paths.
#[derive(Debug, Default)]
struct Settings(BTreeMap<String, Option<String>>);

impl Settings {
    fn read(&mut self, path: String) -> Option<String> {
        let value = sysctl(&path);
        self.0.insert(path, value.clone());
        value
    }

    fn have_changed(&self) -> bool {
        self.0.iter().any(|(path, value)| sysctl(path) != *value)
    }
}

fn sysctl(path: &str) -> Option<String> {
    fs::read_to_string(path)
        .ok()
        .map(|value| value.trim().to_owned())
}
