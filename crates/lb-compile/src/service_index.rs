//! Finds the services that use an address, a node port or a session affinity, without a scan of all services.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    net::IpAddr,
    sync::Arc,
};

use lb_model::{PersistentMap, Service, ServiceName};

/// Something that several services can use, so that their map entries depend on each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum IndexKey {
    EndpointIp(IpAddr),
    FrontendIp(IpAddr),
    NodePort(u16),
    /// The hash of the name of an affinity group. Groups with the same hash are only compiled together.
    AffinityGroup(u64),
}

impl IndexKey {
    pub(super) fn for_affinity_group(service: &Service) -> Option<Self> {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        Some(Self::AffinityGroup(
            hasher.hash_one(service.affinity_group.as_ref()?),
        ))
    }
}

/// The names of the services that use each [`IndexKey`].
#[derive(Debug, Default)]
pub(super) struct ServiceIndex {
    indexed_services: PersistentMap<ServiceName, Service>,
    /// Nearly every key has one service, so pairs take less memory than a set for each key.
    entries: BTreeSet<(IndexKey, Arc<ServiceName>)>,
}

impl ServiceIndex {
    /// Updates the index to reflect `services`, visiting only the services that changed.
    pub(super) fn update(&mut self, services: &PersistentMap<ServiceName, Service>) {
        let absent = Service::default();
        for name in services.diff_keys(&self.indexed_services) {
            let [old, new] =
                [&self.indexed_services, services].map(|all| all.get(name).unwrap_or(&absent));
            let name = Arc::new(name.clone());
            let mut set_entry = |key, is_used| match is_used {
                true => self.entries.insert((key, Arc::clone(&name))),
                false => self.entries.remove(&(key, Arc::clone(&name))),
            };
            for key in list_keys_except_endpoints(old) {
                set_entry(key, false);
            }
            for key in list_keys_except_endpoints(new) {
                set_entry(key, true);
            }
            for (addr, ..) in new.diff_endpoints(old) {
                let is_used = new.endpoints_at(addr.ip()).next().is_some();
                set_entry(IndexKey::EndpointIp(addr.ip()), is_used);
            }
        }
        self.indexed_services.clone_from(services);
    }

    pub(super) fn list_services_using(&self, key: IndexKey) -> impl Iterator<Item = &ServiceName> {
        let first_name = Arc::new(ServiceName(String::new()));
        self.entries
            .range((key, first_name)..)
            .map_while(move |(other, name)| (*other == key).then_some(&**name))
    }
}

fn list_keys_except_endpoints(service: &Service) -> impl Iterator<Item = IndexKey> {
    let node_ports = service.node_port.iter();
    service
        .frontends_except_node_port()
        .map(|frontend| IndexKey::FrontendIp(frontend.addr.ip()))
        .chain(node_ports.map(|node_port| IndexKey::NodePort(node_port.port)))
        .chain(IndexKey::for_affinity_group(service))
}

#[cfg(test)]
mod tests {
    use lb_common::Protocol;
    use lb_model::{Endpoint, Frontend};

    use super::*;

    fn build_service(vip: &str, endpoints: &[&str]) -> Service {
        let endpoints = endpoints.iter().map(|addr| addr.parse().unwrap());
        Service {
            frontends: [Frontend::new(vip.parse().unwrap(), Protocol::Tcp)].into(),
            endpoints: endpoints.map(|addr| (addr, Endpoint::default())).collect(),
            ..Service::default()
        }
    }

    #[test]
    fn a_service_is_listed_until_its_last_use_of_an_address_ends() {
        let name = |name: &str| ServiceName(name.to_owned());
        let keys = [
            IndexKey::FrontendIp([192, 0, 2, 1].into()),
            IndexKey::EndpointIp([10, 0, 0, 1].into()),
        ];
        let mut index = ServiceIndex::default();
        let mut update_and_list = |services: &PersistentMap<_, _>| {
            index.update(services);
            keys.map(|key| String::from_iter(index.list_services_using(key).map(|name| &*name.0)))
        };
        let mut services = PersistentMap::from([
            (
                name("a"),
                build_service("192.0.2.1:80", &["10.0.0.1:80", "10.0.0.1:81"]),
            ),
            (name("b"), build_service("192.0.2.1:81", &["10.0.0.2:80"])),
        ]);
        assert_eq!(update_and_list(&services), ["ab", "a"]);
        services.insert(name("a"), build_service("192.0.2.1:80", &["10.0.0.1:80"]));
        services.insert(name("b"), build_service("192.0.2.2:81", &["10.0.0.1:80"]));
        assert_eq!(update_and_list(&services), ["a", "ab"]);
        services.remove(&name("a"));
        assert_eq!(update_and_list(&services), ["", "b"]);
    }
}
