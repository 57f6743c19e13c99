//! Digests of a node's services, by which the nodes of a group notice that their files differ.

use std::{collections::BTreeMap, fmt};

use lb_model::{DesiredState, Frontend, Service};
use sha2::{Digest, Sha256};

/// The number of frontends up to which a node publishes digests. Files of that size are generated, and
/// each digest is a gossip key.
const MAX_FRONTENDS: usize = 1024;

/// The digest of each frontend's service.
pub type ServiceDigests = BTreeMap<Frontend, ServiceDigest>;

/// The parts of a service that decide where its clients go. Nodes of different releases compare
/// digests, so their input never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceDigest {
    /// Covers the backends' addresses, weights and roles.
    pub backends: u32,
    /// Covers the algorithm, the mode, the session affinity and the source ranges.
    pub settings: u32,
}

/// Returns the digests of the services in `desired`, or `None` if there are too many.
pub fn digest_services(desired: &DesiredState) -> Option<ServiceDigests> {
    let services = || desired.services.values();
    let mut frontends = services().flat_map(Service::load_balancer_and_external_ip_frontends);
    if frontends.nth(MAX_FRONTENDS).is_some() {
        return None;
    }
    let mut digests = ServiceDigests::new();
    for service in services() {
        let mut digest = None;
        for &frontend in service.load_balancer_and_external_ip_frontends() {
            let digest = digest.get_or_insert_with(|| ServiceDigest::from_service(service));
            digests.insert(frontend, *digest);
        }
    }
    Some(digests)
}

impl ServiceDigest {
    fn from_service(service: &Service) -> Self {
        let backends = service.endpoints.iter().map(|(address, endpoint)| {
            let role = endpoint.condition.rank_for_new_flows();
            format!("{address} {} {role}", endpoint.weight)
        });
        let settings = [
            service.algorithm.name().to_owned(),
            service.remote_forwarding_mode.name().to_owned(),
            service.has_external_servers_without_snat.to_string(),
            (service.affinity_timeout.unwrap_or_default().as_secs()).to_string(),
        ];
        let source_ranges = service.source_ranges.iter().map(ToString::to_string);
        Self {
            backends: digest_lines(backends),
            settings: digest_lines(settings.into_iter().chain(source_ranges)),
        }
    }

    /// Parses a digest in the form in which it is displayed. Ignores further parts, which a later
    /// release may add.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut parts = (text.split(' ')).map_while(|part| u32::from_str_radix(part, 16).ok());
        Some(Self {
            backends: parts.next()?,
            settings: parts.next()?,
        })
    }
}

impl fmt::Display for ServiceDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x} {:08x}", self.backends, self.settings)
    }
}

fn digest_lines(lines: impl Iterator<Item = String>) -> u32 {
    let hash = lines.fold(Sha256::new(), |hash, line| hash.chain_update(line + "\n"));
    let [a, b, c, d, ..]: [u8; 32] = hash.finalize().into();
    u32::from_be_bytes([a, b, c, d])
}
