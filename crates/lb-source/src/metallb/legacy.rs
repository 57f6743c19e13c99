//! The ConfigMap that configured MetalLB up to version 0.12, represented as the equivalent custom
//! resources.

use std::{borrow::Cow, sync::Arc};

use k8s_openapi::{
    api::core::v1::{ConfigMap, ObjectReference},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};

use kube::Resource;

use super::{
    NAMESPACE,
    bgp::{BfdProfile, BgpAdvertisement, BgpPeer, Community},
    convert,
    legacy_format::DATA_KEY,
    types::{IpAddressPool, L2Advertisement},
};
use crate::{
    Diagnostics, SourceLocation,
    object::{KubeObject, ObjectKey, WithOrigin, last_modified},
};

pub use super::legacy_format::CONFIG_MAP_NAME;
pub(crate) use super::legacy_format::LegacyConfigText;

/// MetalLB's legacy ConfigMap, converted into the equivalent custom resources.
#[derive(Clone, Debug, Default)]
pub struct LegacyMetalLbConfig {
    pub(crate) pools: Vec<WithOrigin<IpAddressPool>>,
    pub(crate) l2_advertisements: Vec<WithOrigin<L2Advertisement>>,
    pub(crate) peers: Vec<WithOrigin<BgpPeer>>,
    pub(crate) bgp_advertisements: Vec<WithOrigin<BgpAdvertisement>>,
    pub(crate) communities: Vec<WithOrigin<Community>>,
    pub(crate) bfd_profiles: Vec<WithOrigin<BfdProfile>>,
    /// The errors and warnings from parsing and converting the ConfigMap.
    pub(crate) diagnostics: Diagnostics,
    /// The metadata of the ConfigMap object itself.
    metadata: ObjectMeta,
}

impl LegacyMetalLbConfig {
    /// Parses the text of a legacy configuration and converts it into custom resources.
    pub(crate) fn from_text(config_text: &LegacyConfigText) -> Self {
        let mut diagnostics = Diagnostics::default();
        let resources = convert::convert_config(config_text, NAMESPACE, &mut diagnostics);
        // A legacy BFD profile serializes as a BFDProfile spec, so a JSON round trip converts it.
        let profiles = resources.bfd_profiles.into_iter().filter_map(|profile| {
            let json = serde_json::to_value(&profile.object).ok()?;
            let object = serde_json::from_value(json).ok()?;
            let origin = profile.origin;
            Some(WithOrigin { origin, object })
        });
        Self {
            pools: resources.pools,
            l2_advertisements: resources.l2_advertisements,
            peers: resources.peers,
            bgp_advertisements: resources.bgp_advertisements,
            communities: resources.communities,
            bfd_profiles: profiles.collect(),
            diagnostics,
            metadata: ObjectMeta::default(),
        }
    }

    /// Returns the pools that the ConfigMap defines.
    pub fn list_pools(&self) -> impl Iterator<Item = &IpAddressPool> {
        self.pools.iter().map(|pool| &pool.object)
    }

    /// Returns a reference to the ConfigMap, for use in Kubernetes Events.
    pub(crate) fn object_reference(&self) -> ObjectReference {
        let config = ConfigMap {
            metadata: self.metadata.clone(),
            ..ConfigMap::default()
        };
        config.object_ref(&())
    }

    /// Returns a copy in which each pool is replaced by the result of `map_pool`, or dropped if
    /// that is `None`. The copy has no diagnostics, and no L2Advertisements for dropped pools.
    /// Returns `None` if no pool remains.
    pub(crate) fn filter_map_pools(
        &self,
        mut map_pool: impl FnMut(&IpAddressPool) -> Option<IpAddressPool>,
    ) -> Option<Self> {
        let pools = self.pools.iter().filter_map(|pool| {
            Some(WithOrigin {
                origin: pool.origin.clone(),
                object: map_pool(&pool.object)?,
            })
        });
        let pools: Vec<_> = pools.collect();
        let has_pool = |name: &String| {
            let mut names = pools.iter().map(|pool| &pool.object.metadata.name);
            names.any(|pool_name| pool_name.as_ref() == Some(name))
        };
        let mut advertisements = self.l2_advertisements.clone();
        advertisements.retain(|advertisement| {
            advertisement
                .object
                .spec
                .ip_address_pools
                .iter()
                .flatten()
                .any(has_pool)
        });
        (!pools.is_empty()).then(|| Self {
            l2_advertisements: advertisements,
            pools,
            diagnostics: Diagnostics::default(),
            ..self.clone()
        })
    }
}

impl KubeObject for LegacyMetalLbConfig {
    fn kind_name() -> Cow<'static, str> {
        "ConfigMap".into()
    }

    fn key(&self) -> ObjectKey {
        ObjectKey {
            namespace: NAMESPACE.to_owned(),
            name: CONFIG_MAP_NAME.to_owned(),
        }
    }

    fn last_modified(&self) -> Option<&Time> {
        last_modified(&self.metadata)
    }
}

impl From<ConfigMap> for LegacyMetalLbConfig {
    fn from(object: ConfigMap) -> Self {
        let name = format!("ConfigMap {NAMESPACE}/{CONFIG_MAP_NAME}");
        let text = object.data.unwrap_or_default().remove(DATA_KEY);
        let Some(text) = text.filter(|text| !text.trim().is_empty()) else {
            let message = format!("data.{DATA_KEY} is missing or empty");
            let remedy = format!("write MetalLB's configuration there, below `{DATA_KEY}: |`");
            let mut diagnostics = Diagnostics::default();
            diagnostics.add_problem(&SourceLocation::Cluster, &name, message, remedy);
            return Self {
                diagnostics,
                metadata: object.metadata,
                ..Self::default()
            };
        };
        let config_text = LegacyConfigText {
            text,
            name_in_messages: name,
            file: Arc::from(format!("data.{DATA_KEY}")),
            first_line: 1,
            line_numbers_map_to_file: true,
        };
        Self {
            metadata: object.metadata,
            ..Self::from_text(&config_text)
        }
    }
}
