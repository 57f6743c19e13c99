//! Lists the Services and Gateways that have load balancer addresses from Naru. Does no I/O.

use std::{fmt, net::IpAddr};

use k8s_openapi::api::core::v1::Service;

use crate::{
    gateway::{
        self,
        types::{Gateway, GatewayClass},
    },
    kubernetes::{TranslateOptions, load_balancer_ingress},
    object::KubeObject,
};

/// A Service or a Gateway with the addresses in its status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressHolder {
    /// The object's name in messages, such as `Service default/web`.
    pub name: String,
    /// The addresses. Never empty.
    pub addresses: Vec<IpAddr>,
}

impl AddressHolder {
    fn new<T: KubeObject>(object: &T, addresses: Vec<IpAddr>) -> Option<Self> {
        (!addresses.is_empty()).then(|| Self {
            name: format!("{} {}", T::kind_name(), object.key()),
            addresses,
        })
    }

    /// Returns `None` unless the Service has an address, and Naru with `options` is its load balancer.
    pub fn from_service(service: &Service, options: &TranslateOptions) -> Option<Self> {
        service.spec.as_ref().filter(|spec| {
            spec.type_.as_deref() == Some("LoadBalancer")
                && options.matches_load_balancer_class(spec)
        })?;
        let ingress = load_balancer_ingress(service).iter();
        let addresses = ingress.filter_map(|entry| entry.ip.as_deref()?.parse().ok());
        Self::new(service, addresses.collect())
    }

    /// Returns `None` unless the Gateway has an address, and its class among `classes` is Naru's.
    pub fn from_gateway<'a>(
        gateway: &Gateway,
        classes: impl Iterator<Item = &'a GatewayClass>,
    ) -> Option<Self> {
        Self::new(gateway, gateway::read_own_addresses(gateway, classes)?)
    }
}

impl fmt::Display for AddressHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses: Vec<String> = self.addresses.iter().map(IpAddr::to_string).collect();
        write!(f, "{} ({})", self.name, addresses.join(", "))
    }
}
