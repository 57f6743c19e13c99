//! Helpers for the allocation tests, which build manifests and check the resulting addresses.
#![cfg(test)]

mod choice;
mod dynamic_pools;
mod rules;
mod stability;

use lb_ipam::{AddressAssignment, AllocationLedger, AllocatorIdentity, assign_pool_addresses};
use lb_model::{DesiredState, LoadBalancerName};
use lb_source::manifest;

/// A builder for test manifests, with one YAML document for each object.
#[derive(Clone, Default)]
struct Manifests(Vec<String>);

impl Manifests {
    fn with_object(mut self, object: String) -> Self {
        self.0.push(object);
        self
    }

    fn with_pool(self, name: &str, spec: &str) -> Self {
        self.with_object(format!(
            "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\nmetadata: {{name: {name}, \
             namespace: metallb-system}}\nspec: {{{spec}}}\n"
        ))
    }

    fn with_service(self, name: &str) -> Self {
        self.with_custom_service(name, "", "")
    }

    /// Adds a LoadBalancer Service with extra YAML fields. `metadata` and `spec` must be empty or
    /// start with a comma.
    fn with_custom_service(self, name: &str, metadata: &str, spec: &str) -> Self {
        let ports = match spec.contains("ports:") {
            true => "",
            false => ", ports: [{port: 80}]",
        };
        self.with_object(format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}{metadata}}}\n\
             spec: {{type: LoadBalancer{ports}{spec}}}\n"
        ))
    }

    fn without_object(mut self, name: &str) -> Self {
        self.0
            .retain(|object| !object.contains(&format!("{{name: {name}")));
        self
    }

    fn to_desired(&self) -> DesiredState {
        let loaded = manifest::parse("world.yaml", &self.0.join("---\n"));
        loaded.unwrap_or_else(|error| panic!("{error}")).desired
    }

    fn assign(&self, ledger: &AllocationLedger) -> AddressAssignment {
        self.assign_with_allocator(ledger, AllocatorIdentity::Standalone)
    }

    fn assign_with_allocator(
        &self,
        ledger: &AllocationLedger,
        allocator: AllocatorIdentity<'_>,
    ) -> AddressAssignment {
        let desired = self.to_desired();
        let assignment = assign_pool_addresses(&desired, ledger, allocator);
        if allocator == AllocatorIdentity::Standalone {
            let again = assign_pool_addresses(&desired, &assignment.ledger, allocator);
            assert_eq!(
                again.ledger, assignment.ledger,
                "a second run changes nothing"
            );
            assert_eq!(again.addresses, assignment.addresses);
            assert_eq!(again.changes, []);
        }
        assignment
    }
}

/// Returns manifests with the tutorials' pool, 192.168.56.11 to 192.168.56.13.
fn tutorial_manifests() -> Manifests {
    Manifests::default().with_pool("first", "addresses: [192.168.56.11-192.168.56.13]")
}

fn default_namespace_name(text: &str) -> LoadBalancerName {
    LoadBalancerName(format!("default/{text}"))
}

/// Returns a Service's addresses separated by spaces, or its allocation error message if it has
/// none.
fn addresses_or_error(assignment: &AddressAssignment, service: &str) -> String {
    let name = default_namespace_name(service);
    match assignment.addresses.get(&name) {
        Some(addresses) => {
            let texts: Vec<_> = addresses.iter().map(ToString::to_string).collect();
            texts.join(" ")
        }
        None => assignment.errors[&name].to_string(),
    }
}

fn sharing_key_annotation(key: &str) -> String {
    format!(", annotations: {{metallb.io/allow-shared-ip: {key}}}")
}

fn pool_annotation(pool: &str) -> String {
    format!(", annotations: {{metallb.io/address-pool: {pool}}}")
}
