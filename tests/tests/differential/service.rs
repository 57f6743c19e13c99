//! A Service with its endpoints, its addresses, and its Kubernetes objects.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use lb_common::{Family, Protocol};
use serde_json::{Value, json};

use crate::machine::{Machine, format_subnet, map_address};

/// The number of slots. A slot is a set of addresses and ports that one seed has for itself.
pub(crate) const SLOTS: u8 = 200;
pub(crate) const SERVICES_PER_SLOT: u8 = 2;
pub(crate) const TARGET_PORTS_PER_SLOT: u16 = 2;
pub(crate) const FIRST_TARGET_PORT: u16 = 9000;
/// The last target port, which follows those of the slots.
pub(crate) const SENTINEL_TARGET_PORT: u16 =
    FIRST_TARGET_PORT + SLOTS as u16 * TARGET_PORTS_PER_SLOT;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ServiceType {
    ClusterIP,
    NodePort,
    LoadBalancer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndpointState {
    Ready,
    NotReady,
    TerminatingServing,
    TerminatingNotServing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Port {
    pub(crate) number: u16,
    pub(crate) protocol: Protocol,
    pub(crate) node_port: u16,
    pub(crate) target_port: u16,
    /// Whether the Service lists the port now.
    pub(crate) is_listed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) slot: u8,
    pub(crate) number: u8,
    pub(crate) is_deleted: bool,
    pub(crate) service_type: ServiceType,
    pub(crate) families: Vec<Family>,
    pub(crate) ports: Vec<Port>,
    /// The node to which clients outside route the load balancer IP and the external IP.
    pub(crate) entry_node: Machine,
    pub(crate) has_external_ip: bool,
    pub(crate) is_internal_policy_local: bool,
    pub(crate) is_external_policy_local: bool,
    pub(crate) has_affinity: bool,
    pub(crate) source_ranges: Vec<String>,
    /// The endpoints. A node stands for a pod in the host's network.
    pub(crate) endpoints: BTreeMap<Machine, EndpointState>,
}

/// Returns the subnet of the load balancer IPs and external IPs that are routed to `node`.
pub(crate) fn format_routed_subnet(node: Machine, family: Family) -> String {
    format_subnet(
        (Ipv4Addr::new(172, 20 + node.node_number(), 0, 0), 16),
        family,
    )
}

impl EndpointState {
    pub(crate) fn is_serving(self) -> bool {
        matches!(self, Self::Ready | Self::TerminatingServing)
    }
}

impl Service {
    pub(crate) fn cluster_ip(&self, family: Family) -> IpAddr {
        map_address(Ipv4Addr::new(10, 96, self.slot, 1 + self.number), family)
    }

    pub(crate) fn load_balancer_ip(&self, family: Family) -> IpAddr {
        self.routed_address(1, family)
    }

    pub(crate) fn external_ip(&self, family: Family) -> IpAddr {
        self.routed_address(101, family)
    }

    fn routed_address(&self, first_host: u8, family: Family) -> IpAddr {
        let subnet = 20 + self.entry_node.node_number();
        let address = Ipv4Addr::new(172, subnet, self.slot, first_host + self.number);
        map_address(address, family)
    }

    /// Returns the same Service on other addresses and without session affinity. Its answers show
    /// the endpoints to which a client of this Service may be bound.
    pub(crate) fn copy_without_affinity(&self) -> Self {
        let mut copy = self.clone();
        copy.number += SERVICES_PER_SLOT;
        copy.has_affinity = false;
        for port in &mut copy.ports {
            port.node_port += 2 * u16::from(SERVICES_PER_SLOT);
        }
        copy
    }

    /// Returns the Service and one EndpointSlice per family, as the API server would store them.
    pub(crate) fn build_objects(&self) -> Vec<Value> {
        if self.is_deleted {
            return Vec::new();
        }
        let slices = self.families.iter().map(|family| self.build_slice(*family));
        slices.chain([self.build_service()]).collect()
    }

    fn format_name(&self) -> String {
        format!("slot-{}-{}", self.slot, self.number)
    }

    /// Returns the listed ports, each with its name.
    fn list_ports(&self) -> impl Iterator<Item = (String, &Port)> {
        let ports = self.ports.iter().enumerate();
        let ports = ports.filter(|(_, port)| port.is_listed);
        ports.map(|(index, port)| (format!("port-{index}"), port))
    }

    fn build_service(&self) -> Value {
        let in_each_family = |address: fn(&Self, Family) -> IpAddr| -> Vec<IpAddr> {
            let families = self.families.iter();
            families.map(|family| address(self, *family)).collect()
        };
        let policy = |is_local| if is_local { "Local" } else { "Cluster" };
        let has_node_ports = self.service_type >= ServiceType::NodePort;
        let ports = self.list_ports().map(|(name, port)| {
            let mut object = json!({
                "name": name,
                "port": port.number,
                "protocol": port.protocol.name().to_uppercase(),
                "targetPort": port.target_port,
            });
            if has_node_ports {
                object["nodePort"] = port.node_port.into();
            }
            object
        });
        let cluster_ips = in_each_family(Self::cluster_ip);
        let mut object = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": self.format_name(), "namespace": "default"},
            "spec": {
                "type": format!("{:?}", self.service_type),
                "clusterIP": cluster_ips[0],
                "clusterIPs": cluster_ips,
                "ipFamilies": self.families.iter().map(|family| family.name()).collect::<Vec<_>>(),
                "ipFamilyPolicy": if cluster_ips.len() > 1 { "RequireDualStack" } else { "SingleStack" },
                "ports": ports.collect::<Vec<_>>(),
                "internalTrafficPolicy": policy(self.is_internal_policy_local),
                "sessionAffinity": if self.has_affinity { "ClientIP" } else { "None" },
            },
        });
        let spec = &mut object["spec"];
        if self.has_affinity {
            spec["sessionAffinityConfig"] = json!({"clientIP": {"timeoutSeconds": 10_800}});
        }
        if self.has_external_ip {
            spec["externalIPs"] = json!(in_each_family(Self::external_ip));
        }
        if self.has_external_ip || has_node_ports {
            spec["externalTrafficPolicy"] = policy(self.is_external_policy_local).into();
        }
        if self.service_type == ServiceType::LoadBalancer {
            spec["loadBalancerSourceRanges"] = json!(self.source_ranges);
            let addresses = in_each_family(Self::load_balancer_ip).into_iter();
            let ingress = addresses.map(|ip| json!({"ip": ip, "ipMode": "VIP"}));
            object["status"] = json!({"loadBalancer": {"ingress": ingress.collect::<Vec<_>>()}});
        }
        object
    }

    fn build_slice(&self, family: Family) -> Value {
        use EndpointState::{Ready, TerminatingNotServing, TerminatingServing};
        let ports = self.list_ports().map(|(name, port)| {
            let protocol = port.protocol.name().to_uppercase();
            json!({"name": name, "port": port.target_port, "protocol": protocol})
        });
        let endpoints = self.endpoints.iter().map(|(machine, state)| {
            json!({
                "addresses": [machine.address(family)],
                "nodeName": machine.node().map(Machine::name),
                "conditions": {
                    "ready": *state == Ready,
                    "serving": state.is_serving(),
                    "terminating": matches!(state, TerminatingServing | TerminatingNotServing),
                },
            })
        });
        json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": format!("{}-{}", self.format_name(), family.name().to_lowercase()),
                "namespace": "default",
                "labels": {"kubernetes.io/service-name": self.format_name()},
            },
            "addressType": family.name(),
            "ports": ports.collect::<Vec<_>>(),
            "endpoints": endpoints.collect::<Vec<_>>(),
        })
    }
}
