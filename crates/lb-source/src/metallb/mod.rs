//! Translates MetalLB's custom resources into the pools, advertisements and BGP peers of the
//! [desired state](lb_model).
//!
//! [`types`] and [`bgp`] define the `metallb.io` resources. [`legacy`] handles the ConfigMap that
//! they replaced, and [`convert`] converts that ConfigMap into custom resources.

mod advertisements;
pub mod bgp;
pub(crate) mod bgp_config;
pub mod convert;
pub mod crd;
pub mod default_pool;
pub mod legacy;
pub mod password_secret;
mod pools;
mod range;
mod schemas;
pub mod types;

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use k8s_openapi::{
    api::core::v1::Namespace,
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};
use kube_core::Selector;
use lb_model::{BgpAdvertisementConfig, BgpPeerConfig, L2AdvertisementConfig, Labels, Pool};

pub use self::range::{find_range, validate_range};
use self::{
    bgp::{BfdProfile, BgpAdvertisement, BgpPeer, Community},
    password_secret::PasswordSecret,
    types::{IpAddressPool, L2Advertisement},
};
use super::{
    Diagnostics, ObjectDiagnostics, SourceLocation,
    object::{WithOrigin, is_valid_kubernetes_name},
    rules::ValidationError,
};

/// MetalLB's Service annotation that names the pool from which the Service's address was allocated.
pub const ALLOCATED_FROM_POOL: &str = "metallb.io/ip-allocated-from-pool";

/// The default namespace of MetalLB's objects.
pub const NAMESPACE: &str = "metallb-system";
/// The label that Kubernetes sets to the namespace's name on every namespace, even if the manifest
/// omits it.
const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// The validated address pools, L2 and BGP advertisements, BGP peers and namespace labels, each by
/// object name.
#[derive(Debug, Default)]
pub(super) struct MetalLbConfig {
    pub(super) pools: BTreeMap<String, Pool>,
    pub(super) l2_advertisements: BTreeMap<String, L2AdvertisementConfig>,
    pub(super) bgp_peers: BTreeMap<String, BgpPeerConfig>,
    pub(super) bgp_advertisements: BTreeMap<String, BgpAdvertisementConfig>,
    /// The labels of each namespace for which a Namespace object exists.
    labels_by_namespace: BTreeMap<String, Labels>,
}

impl MetalLbConfig {
    /// Returns the labels of a namespace. Without a Namespace object, only the name label is known.
    pub(super) fn namespace_labels(&self, namespace: &str) -> Labels {
        let mut labels = self
            .labels_by_namespace
            .get(namespace)
            .cloned()
            .unwrap_or_default();
        let name = || namespace.to_owned();
        labels.entry(NAME_LABEL.to_owned()).or_insert_with(name);
        labels
    }
}

/// The MetalLB resources, Secrets and Namespaces to translate, before validation.
#[derive(Default)]
pub(super) struct MetalLbInputObjects<'a> {
    pub(super) pools: Vec<&'a WithOrigin<IpAddressPool>>,
    pub(super) l2_advertisements: Vec<&'a WithOrigin<L2Advertisement>>,
    pub(super) peers: Vec<&'a WithOrigin<BgpPeer>>,
    pub(super) bgp_advertisements: Vec<&'a WithOrigin<BgpAdvertisement>>,
    pub(super) communities: Vec<&'a WithOrigin<Community>>,
    pub(super) bfd_profiles: Vec<&'a WithOrigin<BfdProfile>>,
    pub(super) password_secrets: Vec<&'a WithOrigin<PasswordSecret>>,
    pub(super) namespaces: Vec<&'a WithOrigin<Namespace>>,
}

/// Validates and translates all MetalLB resources, and reports their errors and warnings.
pub(super) fn translate(
    inputs: MetalLbInputObjects<'_>,
    diagnostics: &mut Diagnostics,
) -> MetalLbConfig {
    let namespaces = inputs.namespaces.into_iter().filter_map(|namespace| {
        let metadata = &namespace.object.metadata;
        let labels = metadata.labels.clone().unwrap_or_default();
        Some((metadata.name.clone()?, labels))
    });
    let namespaces: BTreeMap<_, _> = namespaces.collect();
    let objects = index_by_name(
        "IPAddressPool",
        inputs.pools,
        |pool| &pool.metadata,
        diagnostics,
    );
    let advertisements = index_by_name(
        "L2Advertisement",
        inputs.l2_advertisements,
        |advertisement| &advertisement.metadata,
        diagnostics,
    );
    let peers = index_by_name("BGPPeer", inputs.peers, |peer| &peer.metadata, diagnostics);
    let routes = index_by_name(
        "BGPAdvertisement",
        inputs.bgp_advertisements,
        |advertisement| &advertisement.metadata,
        diagnostics,
    );
    let communities = index_by_name(
        "Community",
        inputs.communities,
        |community| &community.metadata,
        diagnostics,
    );
    let valid_pools = pools::translate_pools(&objects, !namespaces.is_empty(), diagnostics);
    let advertisements =
        advertisements::translate_l2_advertisements(&advertisements, &valid_pools, diagnostics);
    let profiles = index_by_name(
        "BFDProfile",
        inputs.bfd_profiles,
        |profile| &profile.metadata,
        diagnostics,
    );
    let bgp_peers =
        bgp_config::translate_peers(&peers, &profiles, &inputs.password_secrets, diagnostics);
    let routes =
        bgp_config::translate_bgp_advertisements(&routes, &valid_pools, &communities, diagnostics);
    let advertised = routes
        .values()
        .flat_map(|advertisement| &advertisement.pools);
    let advertised = advertised.chain(
        advertisements
            .values()
            .flat_map(|advertisement| &advertisement.pools),
    );
    warn_about_unadvertised_pools(&objects, &valid_pools, &advertised.collect(), diagnostics);
    MetalLbConfig {
        pools: valid_pools,
        l2_advertisements: advertisements,
        bgp_peers,
        bgp_advertisements: routes,
        labels_by_namespace: namespaces,
    }
}

/// An object with its source location and its name in messages (`Kind namespace/name`).
struct ObjectWithNameAndOrigin<'a, T> {
    origin: &'a SourceLocation,
    kind_and_name: String,
    object: &'a T,
}

impl<T> ObjectWithNameAndOrigin<'_, T> {
    fn reporter<'a>(&'a self, diagnostics: &'a mut Diagnostics) -> ObjectDiagnostics<'a> {
        diagnostics.reporter_for(self.origin, &self.kind_and_name)
    }
}

/// Indexes the objects of one kind by name, and reports invalid or duplicate names. The namespace
/// is not part of the key, because MetalLB uses only one.
fn index_by_name<'a, T: 'a>(
    kind: &str,
    objects: impl IntoIterator<Item = &'a WithOrigin<T>>,
    metadata: impl Fn(&T) -> &ObjectMeta,
    diagnostics: &mut Diagnostics,
) -> BTreeMap<String, ObjectWithNameAndOrigin<'a, T>> {
    let mut index: BTreeMap<String, ObjectWithNameAndOrigin<'a, T>> = BTreeMap::new();
    for WithOrigin { origin, object } in objects {
        let metadata = metadata(object);
        let namespace = metadata.namespace.as_deref().unwrap_or("default");
        let name = metadata.name.clone().unwrap_or_default();
        let label = format!(
            "{kind} {namespace}/{}",
            if name.is_empty() { "?" } else { &name }
        );
        if !is_valid_kubernetes_name(&name) {
            let message = "metadata.name is missing, or Kubernetes does not accept it";
            let remedy = "use lower-case letters, digits, `-` and `.`";
            diagnostics.add_problem(origin, &label, message, remedy);
            continue;
        }
        match index.entry(name) {
            Entry::Vacant(entry) => {
                entry.insert(ObjectWithNameAndOrigin {
                    origin,
                    kind_and_name: label,
                    object,
                });
            }
            Entry::Occupied(entry) => {
                let message = format!(
                    "another object with this name is defined at {}",
                    entry.get().origin
                );
                let remedy = "remove or rename one of the two";
                diagnostics.add_conflict(
                    origin,
                    &label,
                    &entry.get().kind_and_name,
                    message,
                    remedy,
                );
            }
        }
    }
    index
}

/// Parses the label selectors in `spec.<field>`. Reports each invalid selector as an error and
/// omits it.
fn parse_selectors(
    field: &str,
    label_selectors: Option<&Vec<LabelSelector>>,
    reporter: &mut ObjectDiagnostics<'_>,
) -> Vec<Selector> {
    let label_selectors = label_selectors.into_iter().flatten().enumerate();
    label_selectors
        .filter_map(|(i, label_selector)| {
            reporter.ok_or_report_field(
                &format!("spec.{field}[{i}]"),
                parse_selector(label_selector),
            )
        })
        .collect()
}

pub(super) fn parse_selector(label_selector: &LabelSelector) -> Result<Selector, ValidationError> {
    let invalid = |message| ValidationError::new(message, "write a Kubernetes labelSelector");
    for requirement in label_selector.match_expressions.iter().flatten() {
        let operator = requirement.operator.as_str();
        let values = requirement.values.as_ref().map_or(0, Vec::len);
        let message = match (operator, values) {
            ("In" | "NotIn", 1..) | ("Exists" | "DoesNotExist", 0) => continue,
            ("In" | "NotIn", 0) => format!("operator {operator} needs values"),
            ("Exists" | "DoesNotExist", _) => format!("operator {operator} takes no values"),
            _ => format!(
                "operator `{operator}` does not exist: there are In, NotIn, Exists and DoesNotExist"
            ),
        };
        return Err(invalid(message));
    }
    Selector::try_from(label_selector.clone()).map_err(|error| invalid(error.to_string()))
}

/// Warns about each pool that no L2Advertisement or BGPAdvertisement selects.
fn warn_about_unadvertised_pools(
    pools: &BTreeMap<String, ObjectWithNameAndOrigin<'_, IpAddressPool>>,
    valid_pools: &BTreeMap<String, Pool>,
    advertised: &BTreeSet<&String>,
    diagnostics: &mut Diagnostics,
) {
    for (name, pool) in pools {
        if valid_pools.contains_key(name) && !advertised.contains(name) {
            pool.reporter(diagnostics).warn(
                "no L2Advertisement or BGPAdvertisement selects it: Naru gives out and serves its \
                 addresses, but does not announce them",
            );
        }
    }
}

mod legacy_format;
#[cfg(test)]
mod tests;
