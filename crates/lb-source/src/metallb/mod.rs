//! MetalLB's kinds → pools and advertisements of [`desired`](lb_model).
//!
//! [`types`] and [`bgp`] hold the kinds of `metallb.io` as they are written; [`legacy`] is
//! the ConfigMap that they replaced, and [`convert`] turns it into them.

mod advertisements;
pub mod bgp;
pub(crate) mod bgp_config;
pub mod convert;
pub mod crd;
pub mod legacy;
pub mod password_secret;
mod pools;
mod range;
pub mod types;

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use k8s_openapi::{
    api::core::v1::Namespace,
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta},
};
use kube_core::Selector;
use lb_model::{Advertisement, Labels, Pool, RouteAdvertisement, Router};

use self::{
    bgp::{BfdProfile, BgpAdvertisement, BgpPeer, Community},
    password_secret::Credential,
    types::{IpAddressPool, L2Advertisement},
};
use super::{
    About, Findings, Origin,
    object::{Sourced, is_name},
    rules::Objection,
};

/// MetalLB's annotation of a Service that says which pool its address is of.
pub const FROM_POOL: &str = "metallb.io/ip-allocated-from-pool";

/// Where MetalLB's objects are unless they say otherwise.
pub const NAMESPACE: &str = "metallb-system";
/// Every namespace has its name as a label, whether or not its object is written so.
const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// What the objects say of the LAN.
#[derive(Debug, Default)]
pub(super) struct Lan {
    pub(super) pools: BTreeMap<String, Pool>,
    pub(super) advertisements: BTreeMap<String, Advertisement>,
    pub(super) routers: BTreeMap<String, Router>,
    pub(super) routes: BTreeMap<String, RouteAdvertisement>,
    /// Labels of the namespaces that have an object.
    namespaces: BTreeMap<String, Labels>,
}

impl Lan {
    /// The labels of a namespace, as far as they are known.
    pub(super) fn namespace_labels(&self, namespace: &str) -> Labels {
        let mut labels = self.namespaces.get(namespace).cloned().unwrap_or_default();
        let name = || namespace.to_owned();
        labels.entry(NAME_LABEL.to_owned()).or_insert_with(name);
        labels
    }
}

/// The objects as they are written.
#[derive(Default)]
pub(super) struct Written<'a> {
    pub(super) pools: Vec<&'a Sourced<IpAddressPool>>,
    pub(super) advertisements: Vec<&'a Sourced<L2Advertisement>>,
    pub(super) peers: Vec<&'a Sourced<BgpPeer>>,
    pub(super) routes: Vec<&'a Sourced<BgpAdvertisement>>,
    pub(super) communities: Vec<&'a Sourced<Community>>,
    pub(super) profiles: Vec<&'a Sourced<BfdProfile>>,
    pub(super) credentials: Vec<&'a Sourced<Credential>>,
    pub(super) namespaces: Vec<&'a Sourced<Namespace>>,
}

/// Reads all of them.
pub(super) fn read(written: Written<'_>, findings: &mut Findings) -> Lan {
    let namespaces = written.namespaces.into_iter().filter_map(|it| {
        let metadata = &it.object.metadata;
        let labels = metadata.labels.clone().unwrap_or_default();
        Some((metadata.name.clone()?, labels))
    });
    let namespaces: BTreeMap<_, _> = namespaces.collect();
    let objects = named("IPAddressPool", written.pools, |it| &it.metadata, findings);
    let advertisements = named(
        "L2Advertisement",
        written.advertisements,
        |it| &it.metadata,
        findings,
    );
    let peers = named("BGPPeer", written.peers, |it| &it.metadata, findings);
    let routes = named(
        "BGPAdvertisement",
        written.routes,
        |it| &it.metadata,
        findings,
    );
    let communities = named(
        "Community",
        written.communities,
        |it| &it.metadata,
        findings,
    );
    let known = pools::read(&objects, !namespaces.is_empty(), findings);
    let advertisements = advertisements::read(&advertisements, &known, findings);
    let profiles = named("BFDProfile", written.profiles, |it| &it.metadata, findings);
    let routers = bgp_config::read(&peers, &profiles, &written.credentials, findings);
    let routes = bgp_config::routes(&routes, &known, &communities, findings);
    let told = routes.values().flat_map(|it| &it.pools);
    let told = told.chain(advertisements.values().flat_map(|it| &it.pools));
    unannounced(&objects, &known, &told.collect(), findings);
    Lan {
        pools: known,
        advertisements,
        routers,
        routes,
        namespaces,
    }
}

/// An object with what it is called in messages.
struct Named<'a, T> {
    origin: &'a Origin,
    label: String,
    object: &'a T,
}

impl<T> Named<'_, T> {
    fn about<'a>(&'a self, findings: &'a mut Findings) -> About<'a> {
        findings.about(self.origin, &self.label)
    }
}

/// The objects of one kind by name: MetalLB knows one namespace only.
fn named<'a, T: 'a>(
    kind: &str,
    objects: impl IntoIterator<Item = &'a Sourced<T>>,
    metadata: impl Fn(&T) -> &ObjectMeta,
    findings: &mut Findings,
) -> BTreeMap<String, Named<'a, T>> {
    let mut index: BTreeMap<String, Named<'a, T>> = BTreeMap::new();
    for Sourced { origin, object } in objects {
        let metadata = metadata(object);
        let namespace = metadata.namespace.as_deref().unwrap_or("default");
        let name = metadata.name.clone().unwrap_or_default();
        let label = format!(
            "{kind} {namespace}/{}",
            if name.is_empty() { "?" } else { &name }
        );
        if !is_name(&name) {
            let what = "metadata.name is missing, or Kubernetes does not accept it";
            let remedy = "use lower-case letters, digits, `-` and `.`";
            findings.problem(origin, &label, what, remedy);
            continue;
        }
        match index.entry(name) {
            Entry::Vacant(entry) => {
                entry.insert(Named {
                    origin,
                    label,
                    object,
                });
            }
            Entry::Occupied(entry) => {
                let what = format!(
                    "another one of this name is defined at {}",
                    entry.get().origin
                );
                let remedy = "remove or rename one of the two";
                findings.conflict(origin, &label, &entry.get().label, what, remedy);
            }
        }
    }
    index
}

/// Reads label selectors; each that cannot be is a problem.
fn selectors(
    field: &str,
    written: Option<&Vec<LabelSelector>>,
    about: &mut About<'_>,
) -> Vec<Selector> {
    let written = written.into_iter().flatten().enumerate();
    written
        .filter_map(|(i, it)| about.read_in(&format!("spec.{field}[{i}]"), selector(it)))
        .collect()
}

pub(super) fn selector(written: &LabelSelector) -> Result<Selector, Objection> {
    let refused = |what| Objection::new(what, "write a Kubernetes labelSelector");
    for requirement in written.match_expressions.iter().flatten() {
        let operator = requirement.operator.as_str();
        let values = requirement.values.as_ref().map_or(0, Vec::len);
        let what = match (operator, values) {
            ("In" | "NotIn", 1..) | ("Exists" | "DoesNotExist", 0) => continue,
            ("In" | "NotIn", 0) => format!("operator {operator} needs values"),
            ("Exists" | "DoesNotExist", _) => format!("operator {operator} takes no values"),
            _ => format!(
                "operator `{operator}` does not exist: there are In, NotIn, Exists and DoesNotExist"
            ),
        };
        return Err(refused(what));
    }
    Selector::try_from(written.clone()).map_err(|error| refused(error.to_string()))
}

/// Notes the pools whose addresses nobody is `told`.
fn unannounced(
    pools: &BTreeMap<String, Named<'_, IpAddressPool>>,
    known: &BTreeMap<String, Pool>,
    told: &BTreeSet<&String>,
    findings: &mut Findings,
) {
    for (name, pool) in pools {
        if known.contains_key(name) && !told.contains(name) {
            pool.about(findings).note(
                "no L2Advertisement or BGPAdvertisement selects it: Naru gives out and serves its \
                 addresses, but does not announce them",
            );
        }
    }
}

mod legacy_format;
#[cfg(test)]
mod tests;
