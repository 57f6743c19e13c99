//! The ConfigMap that MetalLB up to 0.12 was configured by, as the objects that it stands for.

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
    legacy_format::KEY,
    types::{IpAddressPool, L2Advertisement},
};
use crate::{
    Findings, Origin,
    object::{Key, Object, Sourced, since},
};

pub use super::legacy_format::CONFIG_MAP;
pub(crate) use super::legacy_format::Written;

/// A ConfigMap of a cluster, as the objects that it stands for.
#[derive(Clone, Debug, Default)]
pub struct Legacy {
    pub(crate) pools: Vec<Sourced<IpAddressPool>>,
    pub(crate) advertisements: Vec<Sourced<L2Advertisement>>,
    pub(crate) peers: Vec<Sourced<BgpPeer>>,
    pub(crate) routes: Vec<Sourced<BgpAdvertisement>>,
    pub(crate) communities: Vec<Sourced<Community>>,
    pub(crate) profiles: Vec<Sourced<BfdProfile>>,
    /// What is wrong with it, and what is to be said of it.
    pub(crate) findings: Findings,
    /// What the cluster says of the ConfigMap itself.
    metadata: ObjectMeta,
}

impl Legacy {
    /// What a configuration stands for.
    pub(crate) fn of(written: &Written) -> Self {
        let mut findings = Findings::default();
        let resources = convert::convert(written, NAMESPACE, &mut findings);
        // They are written as the specs that they become.
        let profiles = resources.bfd_profiles.into_iter().filter_map(|it| {
            let written = serde_json::to_value(&it.object).ok()?;
            let object = serde_json::from_value(written).ok()?;
            let origin = it.origin;
            Some(Sourced { origin, object })
        });
        Self {
            pools: resources.pools,
            advertisements: resources.l2_advertisements,
            peers: resources.peers,
            routes: resources.bgp_advertisements,
            communities: resources.communities,
            profiles: profiles.collect(),
            findings,
            metadata: ObjectMeta::default(),
        }
    }

    /// What events about it refer to.
    pub(crate) fn reference(&self) -> ObjectReference {
        let config = ConfigMap {
            metadata: self.metadata.clone(),
            ..ConfigMap::default()
        };
        config.object_ref(&())
    }

    /// The same with what `keep` leaves of its pools; none where it leaves nothing.
    pub(crate) fn with_pools(
        &self,
        keep: impl Fn(&IpAddressPool) -> Option<IpAddressPool>,
    ) -> Option<Self> {
        let pools = self.pools.iter().filter_map(|it| {
            Some(Sourced {
                origin: it.origin.clone(),
                object: keep(&it.object)?,
            })
        });
        let pools: Vec<_> = pools.collect();
        let has = |name: &String| {
            let mut names = pools.iter().map(|it| &it.object.metadata.name);
            names.any(|it| it.as_ref() == Some(name))
        };
        let mut advertisements = self.advertisements.clone();
        advertisements.retain(|it| it.object.spec.ip_address_pools.iter().flatten().any(has));
        (!pools.is_empty()).then(|| Self {
            advertisements,
            pools,
            findings: Findings::default(),
            ..self.clone()
        })
    }
}

impl Object for Legacy {
    fn kind_name() -> Cow<'static, str> {
        "ConfigMap".into()
    }

    fn key(&self) -> Key {
        Key {
            namespace: NAMESPACE.to_owned(),
            name: CONFIG_MAP.to_owned(),
        }
    }

    fn since(&self) -> Option<&Time> {
        since(&self.metadata)
    }
}

impl From<ConfigMap> for Legacy {
    fn from(object: ConfigMap) -> Self {
        let name = format!("ConfigMap {NAMESPACE}/{CONFIG_MAP}");
        let text = object.data.unwrap_or_default().remove(KEY);
        let Some(text) = text.filter(|it| !it.trim().is_empty()) else {
            let what = format!("data.{KEY} is missing or empty");
            let remedy = format!("write MetalLB's configuration there, below `{KEY}: |`");
            let mut findings = Findings::default();
            findings.problem(&Origin::Cluster, &name, what, remedy);
            return Self {
                findings,
                metadata: object.metadata,
                ..Self::default()
            };
        };
        let written = Written {
            text,
            object: name,
            file: Arc::from(format!("data.{KEY}")),
            line: 1,
            line_by_line: true,
        };
        Self {
            metadata: object.metadata,
            ..Self::of(&written)
        }
    }
}
