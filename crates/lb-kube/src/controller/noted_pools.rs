//! Lets a new leader know the pools that were deleted together with their definition.
//!
//! No leader may have seen that deletion, because none watches for some seconds after each rollout. So the
//! leader notes all pools, and its successor tells from the definition which of them have vanished.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, ObjectMeta},
};
use lb_source::{
    cluster::{ClusterSnapshot, format_kube_error},
    metallb::types::IpAddressPool,
};
use tokio::time::sleep;

use super::notes::{Note, RETRY_INTERVAL};
use crate::errors::{is_forbidden_or_not_found, is_not_found};

/// The key of the note, which is a JSON list.
const KEY: &str = "pools";
const DEFINITION: &str = "ipaddresspools.metallb.io";

/// The note with the pools in use.
pub(super) struct NotedPools(Note);

impl NotedPools {
    pub(super) async fn read(client: Client, namespace: &str) -> Self {
        Self(Note::read(client, namespace, KEY).await)
    }

    /// Returns the noted pools that were deleted together with their definition. Retries while the API
    /// server fails.
    pub(super) async fn list_vanished(&self, client: Client) -> Vec<IpAddressPool> {
        if self.0.text().is_empty() {
            return Vec::new();
        }
        let mut pools = parse_note(self.0.text());
        let resource = ApiResource::erase::<CustomResourceDefinition>(&());
        let api = Api::<DynamicObject>::all_with(client, &resource);
        loop {
            match api.get(DEFINITION).await {
                Ok(definition) => {
                    pools.retain(|pool| has_lost_definition(&pool.metadata, &definition.metadata));
                    return pools;
                }
                Err(error) if is_not_found(&error) => return pools,
                Err(error) => {
                    tracing::warn!(
                        "cannot read the CustomResourceDefinition {DEFINITION}: {}; if the right is \
                         missing, apply deploy/controller-rbac.yaml",
                        format_kube_error(&error)
                    );
                    if is_forbidden_or_not_found(&error) {
                        return Vec::new();
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Notes the pools of `snapshot`, without the fields that change with each assignment.
    pub(super) async fn write(&mut self, snapshot: &ClusterSnapshot) {
        let pools = snapshot.pools.iter().chain(&snapshot.vanished_pools);
        let pools = pools.map(|pool| {
            let mut pool = pool.object.clone();
            pool.metadata.resource_version = None;
            pool.status = None;
            pool
        });
        let text = match pools.collect::<Vec<_>>() {
            pools if pools.is_empty() => String::new(),
            pools => serde_json::json!(pools).to_string(),
        };
        self.0.write(text).await;
    }
}

fn parse_note(text: &str) -> Vec<IpAddressPool> {
    serde_json::from_str(text).unwrap_or_else(|error| {
        tracing::warn!("the note `{KEY}` is damaged, and ignored: {error}");
        Vec::new()
    })
}

/// Returns whether the definition under which `pool` was made is being deleted, or has been replaced.
fn has_lost_definition(pool: &ObjectMeta, definition: &ObjectMeta) -> bool {
    definition.deletion_timestamp.is_some()
        || definition.creation_timestamp > pool.creation_timestamp
}

#[cfg(test)]
mod tests {
    use k8s_openapi::{
        api::core::v1::ConfigMap, apimachinery::pkg::apis::meta::v1::Time, jiff::Timestamp,
    };

    use super::*;

    fn created_at(second: i64) -> ObjectMeta {
        ObjectMeta {
            creation_timestamp: Some(Time(Timestamp::from_second(second).unwrap())),
            ..ObjectMeta::default()
        }
    }

    #[test]
    fn the_pools_that_978c2df5_has_noted_are_read() {
        let stored = include_str!("../../../../tests/formats/stored/978c2df5/configmap.json");
        let map: ConfigMap = serde_json::from_str(stored).unwrap();
        assert_eq!(map.metadata.name.unwrap(), crate::controller::notes::NAME);
        let text = &map.data.unwrap()[KEY];
        let pools = parse_note(text);
        assert_eq!(pools[0].spec.addresses, ["192.168.56.60/30"]);
        assert!(!has_lost_definition(&pools[0].metadata, &created_at(0)));
        let expected: serde_json::Value = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::json!(pools), expected);
    }

    #[test]
    fn a_pool_has_vanished_only_if_its_definition_is_being_deleted_or_is_younger() {
        let pool = created_at(100);
        assert!(!has_lost_definition(&pool, &created_at(99)));
        // An installation creates both within one second.
        assert!(!has_lost_definition(&pool, &created_at(100)));
        assert!(has_lost_definition(&pool, &created_at(101)));
        let being_deleted = ObjectMeta {
            deletion_timestamp: created_at(200).creation_timestamp,
            ..created_at(99)
        };
        assert!(has_lost_definition(&pool, &being_deleted));
    }
}
