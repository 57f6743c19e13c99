//! What a cluster's objects are, and what they were when they were valid last.

use std::{
    borrow::Cow,
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use k8s_openapi::{
    api::core::v1::{Endpoints, Namespace, Node, Service},
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::{
    Loaded, Outcome, Problem, Rejected, kubernetes, sanitize,
    table::{FORBIDDEN, Instead, NOT_FOUND, Refused, Table, label},
};
use crate::{
    Note, Origin,
    gateway::types::{Gateway, GatewayClass, ReferenceGrant, TcpRoute, UdpRoute},
    kubernetes::{Known, Objects, Slice, Terms},
    metallb::{
        self,
        bgp::{BfdProfile, BgpAdvertisement, BgpPeer, Community},
        legacy::{self, Legacy},
        password_secret::Credential,
        types::{IpAddressPool, L2Advertisement},
    },
};

/// The objects of all kinds.
#[derive(Debug, Default)]
pub(crate) struct Kept {
    pub(super) services: Table<Service>,
    /// Of manifests alone: a cluster makes slices of them.
    endpoints: Table<Endpoints>,
    pub(super) slices: Table<Slice>,
    pub(super) nodes: Table<Node>,
    pub(super) namespaces: Table<Namespace>,
    pub(super) pools: Table<IpAddressPool>,
    pub(super) advertisements: Table<L2Advertisement>,
    pub(super) peers: Table<BgpPeer>,
    pub(super) routes: Table<BgpAdvertisement>,
    pub(super) communities: Table<Community>,
    pub(super) profiles: Table<BfdProfile>,
    pub(super) credentials: Table<Credential>,
    pub(super) legacy: Table<Legacy>,
    pub(super) classes: Table<GatewayClass>,
    pub(super) gateways: Table<Gateway>,
    pub(super) tcp_routes: Table<TcpRoute>,
    pub(super) udp_routes: Table<UdpRoute>,
    pub(super) grants: Table<ReferenceGrant>,
    terms: Terms,
    judged: Option<Judged>,
    /// Those that did not count as they are the last time.
    refused: BTreeSet<String>,
}

/// How firmly what is called so stands beside another one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// It has come, or counted as nothing of what it ever was.
    New,
    /// As it is it was refused, and what it was before counted.
    Refused,
    /// It has changed since it counted.
    Changed,
    /// It counted as it is.
    Settled,
}

/// Which objects were valid the last time.
#[derive(Debug)]
struct Judged {
    /// All of them, as the API server had them.
    objects: Objects,
    refused: Refused,
    /// What is to be said of those.
    notes: Vec<Note>,
}

impl Kept {
    /// Nothing yet, to be read on these terms.
    pub(crate) fn new(terms: Terms) -> Self {
        let mut kept = Self {
            terms,
            ..Self::default()
        };
        kept.endpoints.listed = true;
        kept.pools.absent = &[NOT_FOUND];
        kept.advertisements.absent = &[NOT_FOUND];
        // Roles from before BGP or the Gateway API do not name them.
        let absent = &[NOT_FOUND, FORBIDDEN];
        kept.peers.absent = absent;
        kept.routes.absent = absent;
        kept.communities.absent = absent;
        kept.profiles.absent = absent;
        kept.credentials.absent = absent;
        kept.classes.absent = absent;
        kept.gateways.absent = absent;
        kept.tcp_routes.absent = absent;
        kept.udp_routes.absent = absent;
        kept.grants.absent = absent;
        kept
    }

    /// Changes whether cluster IPs and node ports are left to kube-proxy. The caller has to discard
    /// its [`Known`], which was translated on the former terms.
    pub(super) fn set_beside_kube_proxy(&mut self, beside: bool) {
        self.terms.beside_kube_proxy = beside;
        self.judged = None;
    }

    /// Makes these its objects, which come from files. Of two of one name that one counts which did
    /// before; what is to be said of the other is given back.
    pub(crate) fn read(&mut self, objects: &Objects) -> Vec<Note> {
        let mut notes = Vec::new();
        self.services.read(&objects.services, &mut notes);
        self.endpoints.read(&objects.endpoints, &mut notes);
        self.slices.read(&objects.slices, &mut notes);
        self.nodes.read(&objects.nodes, &mut notes);
        self.namespaces.read(&objects.namespaces, &mut notes);
        self.pools.read(&objects.pools, &mut notes);
        self.advertisements
            .read(&objects.advertisements, &mut notes);
        self.peers.read(&objects.peers, &mut notes);
        self.routes.read(&objects.routes, &mut notes);
        self.communities.read(&objects.communities, &mut notes);
        self.profiles.read(&objects.profiles, &mut notes);
        self.credentials.read(&objects.credentials, &mut notes);
        self.legacy.read(&objects.legacy, &mut notes);
        self.classes.read(&objects.classes, &mut notes);
        self.gateways.read(&objects.gateways, &mut notes);
        self.tcp_routes.read(&objects.tcp_routes, &mut notes);
        self.udp_routes.read(&objects.udp_routes, &mut notes);
        self.grants.read(&objects.grants, &mut notes);
        notes
    }

    /// What its objects counted as the last time.
    pub(crate) fn in_force(&self) -> Objects {
        let judged = self.judged.as_ref();
        judged.map_or_else(Objects::default, |it| self.objects(&it.refused))
    }

    /// Takes all of them for valid.
    pub(crate) fn settle(&mut self) {
        self.keep(&Refused::new());
    }

    /// Whether each kind has been listed.
    pub(super) fn is_complete(&self) -> bool {
        self.watches().all(|(_, listed, _)| listed)
    }

    /// Why not.
    pub(super) fn unreachable(&self) -> Rejected {
        let waiting = self.watches().filter(|(_, listed, _)| !listed);
        let problems = grouped(waiting).map(|(error, kinds)| match error {
            Some(error) => format!("{kinds} objects cannot be listed: {error}"),
            None => format!("{kinds} objects have not been listed yet"),
        });
        Rejected::of_cluster(
            problems,
            "see that `kubectl get` lists them with the same --kubeconfig, or the same service \
             account",
        )
    }

    /// What the objects come to, those that are valid.
    pub(crate) fn outcome(&mut self, known: &mut Known) -> Outcome {
        let objects = self.objects(&Refused::new());
        if let Some((loaded, Judged { refused, notes, .. })) = self.as_before(&objects, known) {
            return self.judge(loaded, objects, refused, notes);
        }
        let mut refused = Refused::new();
        let mut notes: BTreeMap<String, Vec<Note>> = BTreeMap::new();
        loop {
            let counting = self.objects(&refused);
            let rejected = match kubernetes::translate(counting, &self.terms, known) {
                Ok(loaded) => {
                    let notes = notes.into_values().flatten().collect();
                    return self.judge(loaded, objects, refused, notes);
                }
                Err(rejected) => rejected,
            };
            let found = self.refuse(&rejected, &mut refused);
            if found.is_empty() {
                return Err(rejected);
            }
            // What was said of its former self is in force no more.
            notes.extend(found);
        }
    }

    /// What the objects come to where what was not valid the last time still is not, since nothing
    /// but slices of valid Services is another; and what that was.
    fn as_before(&mut self, objects: &Objects, known: &mut Known) -> Option<(Loaded, Judged)> {
        let last = self.judged.take()?;
        let Judged { refused, .. } = &last;
        for service in last.objects.differing(objects)? {
            if refused.contains_key(&label::<Service>(service?)) {
                return None;
            }
        }
        // One slice may be at odds with another.
        if refused
            .keys()
            .any(|it| it.starts_with(&*self.slices.kind()))
        {
            return None;
        }
        let loaded = match refused.is_empty() {
            true => known.again(objects, &self.terms),
            false => known.again(&self.objects(refused), &self.terms),
        };
        Some((loaded?, last))
    }

    fn judge(
        &mut self,
        loaded: Loaded,
        objects: Objects,
        refused: Refused,
        notes: Vec<Note>,
    ) -> Outcome {
        self.keep(&refused);
        self.refused = refused.keys().cloned().collect();
        let said = notes.clone().into_iter().chain(self.stale());
        let outcome = super::loaded(loaded, said);
        self.judged = Some(Judged {
            objects,
            refused,
            notes,
        });
        outcome
    }

    /// Lets something else count in place of what the problems are about, a step further than
    /// before; gives what is to be said of each. Objects that are wrong in themselves come first:
    /// without them there may be no conflict.
    fn refuse(
        &mut self,
        rejected: &Rejected,
        refused: &mut Refused,
    ) -> BTreeMap<String, Vec<Note>> {
        let before = refused.clone();
        let alone = rejected.problems.iter().any(|it| it.against.is_empty());
        let mut notes: BTreeMap<String, Vec<Note>> = BTreeMap::new();
        for problem in &rejected.problems {
            if alone && !problem.against.is_empty() {
                continue;
            }
            let label = self.newcomer(problem, &before);
            let instead = match before.get(&label) {
                None if self.was_valid(&label) == Some(false) => Instead::Former,
                None | Some(Instead::Former) if self.strip(&label) => Instead::Bare,
                None | Some(Instead::Former | Instead::Bare) => Instead::Nothing,
                Some(Instead::Nothing) => continue,
            };
            refused.insert(label.clone(), instead);
            let what = match label == problem.object {
                true => problem.what.clone(),
                // It stands for the object.
                false if problem.against.is_empty() => {
                    format!("{}: {}", problem.object, problem.what)
                }
                false => format!("conflicts with {}: {}", problem.object, problem.what),
            };
            let until = match instead {
                Instead::Former => "Naru keeps using its last valid version",
                Instead::Bare if !label.starts_with(&*self.services.kind()) => {
                    "until then its addresses are not given to other Services"
                }
                Instead::Bare => {
                    "until then it is served at its cluster IP, its node ports and the addresses \
                     that it already has"
                }
                Instead::Nothing => "until then it is ignored",
            };
            notes.entry(label.clone()).or_default().push(Note {
                origin: problem.origin.clone(),
                object: label,
                what: format!("{what}; {}; {until}", problem.remedy),
                refused: true,
            });
        }
        notes
    }

    /// Which of the objects that a problem is about has to give way: one that counts as it is does
    /// not, to one that has changed since, nor that one to one that was refused already or is new;
    /// and of two that stand alike, as after a start, the one that was changed last does.
    ///
    /// What stands in no table is out of MetalLB's ConfigMap, which stands for it.
    fn newcomer(&self, problem: &Problem, refused: &Refused) -> String {
        let config = format!("ConfigMap {}/{}", metallb::NAMESPACE, legacy::CONFIG_MAP);
        let author = |it: &String| match it.is_empty() || self.has(it) || !self.has(&config) {
            true => it.clone(),
            false => config.clone(),
        };
        let (object, mut against) = (author(&problem.object), author(&problem.against));
        if object == against && self.has(&config) {
            // Two of one name, of which one is the ConfigMap's.
            against = config;
        }
        if against.is_empty() || object == against {
            return object;
        }
        let older = match (self.since(&object), self.since(&against)) {
            (Some(object), Some(against)) => against.cmp(object),
            _ => Ordering::Equal,
        };
        let standing = |it| self.standing(it, refused);
        match standing(&object).cmp(&standing(&against)).then(older) {
            Ordering::Greater => against,
            Ordering::Less | Ordering::Equal => object,
        }
    }

    fn standing(&self, label: &str, refused: &Refused) -> Standing {
        match self.was_valid(label) {
            Some(true) => Standing::Settled,
            // It is about what counted.
            Some(false) if refused.get(label) == Some(&Instead::Former) => Standing::Settled,
            Some(false) if self.refused.contains(label) => Standing::Refused,
            Some(false) => Standing::Changed,
            None => Standing::New,
        }
    }

    /// Makes what is left of an object that is not valid; false where there is nothing to leave out,
    /// or nothing left.
    fn strip(&mut self, label: &str) -> bool {
        let (services, pools) = (&mut self.services, &mut self.pools);
        services.strip(label, |it| sanitize::service(it, &self.terms))
            || pools.strip(label, |it| sanitize::pool(&it.object, services.all()))
            || (self.legacy).strip(label, |it| {
                it.object
                    .with_pools(|it| sanitize::pool(it, services.all()))
            })
    }

    /// What is to be said of watches that fail.
    fn stale(&self) -> Vec<Note> {
        let failing = self.watches().filter(|(_, _, error)| error.is_some());
        let notes = grouped(failing).map(|(error, kinds)| Note {
            origin: Origin::Cluster,
            object: String::new(),
            what: format!(
                "{kinds} objects cannot be watched: {}; the last answer of the API server stays in \
                 force",
                error.unwrap_or_default()
            ),
            refused: false,
        });
        notes.collect()
    }
}

/// Kinds by what is wrong with their watches, in one line each.
fn grouped<'a>(
    watches: impl Iterator<Item = (Cow<'static, str>, bool, Option<&'a str>)>,
) -> impl Iterator<Item = (Option<&'a str>, String)> {
    let mut kinds: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (kind, _, error) in watches {
        kinds.entry(error).or_default().push(kind);
    }
    let kinds = kinds.into_iter();
    kinds.map(|(error, kinds)| (error, kinds.join(", ")))
}

/// Does the same with the tables of all kinds.
macro_rules! each {
    ($kept:expr, $table:ident => $work:expr) => {
        each!(
            $kept, $table => $work,
            services endpoints slices nodes namespaces pools advertisements peers routes
            communities profiles credentials legacy classes gateways tcp_routes udp_routes grants
        )
    };
    ($kept:expr, $table:ident => $work:expr, $($kind:ident)*) => {{
        let Kept { $($kind,)* terms: _, judged: _, refused: _ } = $kept;
        $({
            let $table = $kind;
            $work;
        })*
    }};
}

impl Kept {
    /// Each kind, whether it has been listed, and what is wrong with its watch.
    fn watches(&self) -> impl Iterator<Item = (Cow<'static, str>, bool, Option<&str>)> {
        let mut watches = Vec::new();
        each!(self, table => watches.push((table.kind(), table.listed, table.error.as_deref())));
        watches.into_iter()
    }

    fn objects(&self, refused: &Refused) -> Objects {
        Objects {
            services: self.services.counting(refused),
            endpoints: self.endpoints.counting(refused),
            slices: self.slices.counting(refused),
            nodes: self.nodes.counting(refused),
            namespaces: self.namespaces.counting(refused),
            pools: self.pools.counting(refused),
            advertisements: self.advertisements.counting(refused),
            peers: self.peers.counting(refused),
            routes: self.routes.counting(refused),
            communities: self.communities.counting(refused),
            profiles: self.profiles.counting(refused),
            credentials: self.credentials.counting(refused),
            legacy: self.legacy.counting(refused),
            classes: self.classes.counting(refused),
            gateways: self.gateways.counting(refused),
            tcp_routes: self.tcp_routes.counting(refused),
            udp_routes: self.udp_routes.counting(refused),
            grants: self.grants.counting(refused),
        }
    }

    fn keep(&mut self, refused: &Refused) {
        each!(self, table => table.keep(refused));
    }

    fn has(&self, label: &str) -> bool {
        let mut has = false;
        each!(self, table => has |= table.has(label));
        has
    }

    /// See [`Table::was_valid`].
    fn was_valid(&self, label: &str) -> Option<bool> {
        let mut was = None;
        each!(self, table => was = was.or(table.was_valid(label)));
        was
    }

    fn since(&self, label: &str) -> Option<&Time> {
        let mut since = None;
        each!(self, table => since = since.or(table.since(label)));
        since
    }
}

#[cfg(test)]
mod tests;
