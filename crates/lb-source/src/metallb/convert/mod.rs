//! The legacy ConfigMap → custom resources, for `naru convert` and for manifests.

mod peers;

use std::{collections::BTreeSet, io, sync::Arc};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    NAMESPACE,
    bgp::{
        BgpAdvertisement, BgpAdvertisementSpec, BgpPeer, Community, CommunityAlias, CommunitySpec,
    },
    legacy_format::{self, BfdProfile, Written},
    types::{IpAddressPool, IpAddressPoolSpec, L2Advertisement, L2AdvertisementSpec, Resource},
};
use crate::{
    About, Findings, Loaded, Note, Origin, Rejected,
    documents::{self, Document},
    object::{Sourced, is_name},
    rules::Objection,
    yaml,
};

/// Longest name of an object.
const LONGEST_NAME: usize = 63;

/// What a configuration is in the newer form.
#[derive(Clone, Debug, Default)]
pub(super) struct Resources {
    /// `peer1` and so on.
    pub(super) peers: Vec<Sourced<BgpPeer>>,
    /// By the names of the pools.
    pub(super) pools: Vec<Sourced<IpAddressPool>>,
    /// `bgpadvertisement1` and so on.
    pub(super) bgp_advertisements: Vec<Sourced<BgpAdvertisement>>,
    /// `l2advertisement1` and so on.
    pub(super) l2_advertisements: Vec<Sourced<L2Advertisement>>,
    /// By the names of the profiles.
    pub(super) bfd_profiles: Vec<Sourced<Resource<BfdProfile>>>,
    /// All communities in one.
    pub(super) communities: Vec<Sourced<Community>>,
}

/// A file that was converted.
#[derive(Clone, Debug)]
pub struct Converted {
    /// The custom resources, a document each.
    pub yaml: String,
    /// What was left out.
    pub notes: Vec<Note>,
}

/// Converts a file's text: ConfigMaps, or the `config` of one alone.
///
/// # Errors
/// Everything that is wrong with it, with file and line.
pub fn file(name: &str, text: &str) -> Result<Converted, Rejected> {
    let file: Arc<str> = Arc::from(name);
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut findings = Findings::default();
    let mut resources = Resources::default();
    let mut any = false;
    for document in &documents::split(text) {
        for (written, namespace) in written(&file, document, &mut findings) {
            resources.extend(convert(&written, &namespace, &mut findings));
            any = true;
        }
    }
    if !any && findings.problems.is_empty() {
        let what = "it has no MetalLB configuration";
        let remedy = "give the ConfigMap `config` of MetalLB, or the text in it";
        findings.problem(&Origin::line(&file, 0), "", what, remedy);
    }
    // What the kinds ask for beyond their form: ranges above all. Whether anything
    // announces them is no matter here.
    let mut examined = Findings::default();
    let all = super::Written {
        pools: resources.pools.iter().collect(),
        advertisements: resources.l2_advertisements.iter().collect(),
        ..Default::default()
    };
    super::read(all, &mut examined);
    findings.problems.extend(examined.problems);
    let yaml = resources.yaml().unwrap_or_else(|error| {
        let what = format!("the result cannot be written as YAML: {error}");
        findings.problem(
            &Origin::line(&file, 0),
            "",
            what,
            "simplify the configuration",
        );
        String::new()
    });
    let Loaded { notes, .. } = findings.outcome(Default::default())?;
    Ok(Converted { yaml, notes })
}

/// The configurations in one document, each with the namespace that its objects shall be in.
fn written(
    file: &Arc<str>,
    document: &Document<'_>,
    findings: &mut Findings,
) -> Vec<(Written, String)> {
    let raw: Value = match yaml::parse(document.text, document.line) {
        Ok(raw) => raw,
        Err(error) => {
            let origin = Origin::line(file, error.line.unwrap_or(document.content));
            findings.problem(&origin, "", error.what, "correct the YAML");
            return Vec::new();
        }
    };
    if raw.get("kind").is_none() {
        let written = Written {
            text: document.text.to_owned(),
            object: "MetalLB's configuration".to_owned(),
            file: Arc::clone(file),
            line: document.line,
            line_by_line: true,
        };
        return vec![(written, NAMESPACE.to_owned())];
    }
    let mut of =
        |raw: &Value, text: (&str, u64)| in_object(file, raw, text, document.content, findings);
    match raw.get("items") {
        // Their lines are lost; all of them are at the List's.
        Some(Value::Array(items)) => (items.iter())
            .filter_map(|it| of(it, (&it.to_string(), document.content)))
            .collect(),
        _ => (of(&raw, (document.text, document.line)).into_iter()).collect(),
    }
}

/// The configuration in one object, whose text begins on a line and says something from `content` on.
fn in_object(
    file: &Arc<str>,
    raw: &Value,
    text: (&str, u64),
    content: u64,
    findings: &mut Findings,
) -> Option<(Written, String)> {
    let kind = raw.get("kind").and_then(Value::as_str).unwrap_or("?");
    let metadata = |key: &str| raw.get("metadata")?.get(key)?.as_str();
    let namespace = metadata("namespace").unwrap_or(NAMESPACE);
    let name = metadata("name").unwrap_or("?");
    if kind != "ConfigMap" {
        let origin = Origin::line(file, content);
        let object = format!("{kind} {name}");
        findings.note(&origin, &object, "left out: it is not a ConfigMap");
        return None;
    }
    let object = format!("{kind} {namespace}/{name}");
    let written = Written::in_config_map(file, &object, text, findings)?;
    Some((written, namespace.to_owned()))
}

/// Converts a configuration. Ranges are not examined here: that is done for all pools
/// alike.
pub(super) fn convert(written: &Written, namespace: &str, findings: &mut Findings) -> Resources {
    let mut resources = Resources::default();
    let Some(config) = written.read(findings) else {
        return resources;
    };
    let entry = |line| Entry {
        origin: written.origin(line),
        namespace,
    };
    let mut names = BTreeSet::new();
    for profile in config.bfd_profiles {
        let entry = entry(Some(profile.referenced.line()));
        let about = &mut findings.about(&entry.origin, &written.object);
        let Some(name) = about.read(name(&profile.value.name)) else {
            continue;
        };
        if !names.insert(name.clone()) {
            let what = format!("two BFD profiles would be called {name}");
            about.problem(what, "rename one of them");
        }
        let profile = entry.object("BFDProfile", &name, profile.value);
        resources.bfd_profiles.push(profile);
    }
    for (i, peer) in (1..).zip(config.peers) {
        let entry = entry(Some(peer.referenced.line()));
        let about = &mut findings.about(&entry.origin, &written.object);
        let name = format!("peer{i}");
        let spec = peers::spec(&name, peer.value, &names, about);
        resources.peers.push(entry.object("BGPPeer", &name, spec));
    }
    for pool in config.address_pools {
        let entry = entry(Some(pool.referenced.line()));
        let about = &mut findings.about(&entry.origin, &written.object);
        resources.pool(pool.value, &entry, about);
    }
    if !config.bgp_communities.is_empty() {
        let aliases = config.bgp_communities.into_iter();
        let aliases = aliases.map(|(name, value)| CommunityAlias { name, value });
        let communities = Some(aliases.collect());
        let spec = CommunitySpec { communities };
        let community = entry(None).object("Community", "communities", spec);
        resources.communities.push(community);
    }
    resources
}

/// Where the objects of one entry come from, and where they shall be.
struct Entry<'a> {
    origin: Origin,
    namespace: &'a str,
}

impl Entry<'_> {
    /// An object as MetalLB's own converter writes it, its empty status included.
    fn object<S>(&self, kind: &str, name: &str, spec: S) -> Sourced<Resource<S>> {
        let version = match kind {
            "BGPPeer" => "v1beta2",
            _ => "v1beta1",
        };
        let object = Resource {
            api_version: format!("metallb.io/{version}"),
            kind: kind.to_owned(),
            metadata: ObjectMeta {
                name: Some(name.to_owned()),
                namespace: Some(self.namespace.to_owned()),
                ..ObjectMeta::default()
            },
            spec,
            status: Some(json!({})),
        };
        let origin = self.origin.clone();
        Sourced { origin, object }
    }
}

/// A name as Kubernetes takes it, made of one that the ConfigMap took.
fn name(written: &str) -> Result<String, Objection> {
    let name = written.to_lowercase().replace('_', "-");
    let name = name.trim_start_matches(|it: char| !it.is_ascii_lowercase());
    let name: String = name.chars().take(LONGEST_NAME).collect();
    let name = name.trim_end_matches(['-', '.']);
    if is_name(name) {
        return Ok(name.to_owned());
    }
    let what = format!("`{written}` cannot be turned into a name that Kubernetes accepts");
    Err(Objection::new(what, "use letters, digits, `-` and `.`"))
}

// === impl Resources ===

impl Resources {
    /// Adds a pool and who announces it.
    fn pool(&mut self, pool: legacy_format::AddressPool, entry: &Entry<'_>, about: &mut About<'_>) {
        let Some(name) = about.read(name(&pool.name)) else {
            return;
        };
        let of_pool = Some(vec![name.clone()]);
        match pool.protocol.as_str() {
            "layer2" if pool.bgp_advertisements.is_empty() => {
                let spec = L2AdvertisementSpec {
                    ip_address_pools: of_pool,
                    ..L2AdvertisementSpec::default()
                };
                let name = format!("l2advertisement{}", self.l2_advertisements.len() + 1);
                let advertisement = entry.object("L2Advertisement", &name, spec);
                self.l2_advertisements.push(advertisement);
            }
            "layer2" => about.problem(
                format!("pool {name} has protocol layer2, but also bgp-advertisements"),
                "remove them, or write `protocol: bgp`",
            ),
            "bgp" => {
                let mut written = pool.bgp_advertisements;
                if written.is_empty() {
                    written.push(legacy_format::Advertisement::default());
                }
                for it in written {
                    let spec = BgpAdvertisementSpec {
                        aggregation_length: it.aggregation_length,
                        aggregation_length_v6: it.aggregation_length_v6,
                        local_pref: it.localpref.filter(|it| *it != 0),
                        communities: Some(it.communities).filter(|it| !it.is_empty()),
                        ip_address_pools: of_pool.clone(),
                        ..BgpAdvertisementSpec::default()
                    };
                    let name = format!("bgpadvertisement{}", self.bgp_advertisements.len() + 1);
                    let advertisement = entry.object("BGPAdvertisement", &name, spec);
                    self.bgp_advertisements.push(advertisement);
                }
            }
            other => about.problem(
                format!("pool {name}: protocol `{other}` does not exist"),
                "write layer2 or bgp",
            ),
        }
        let spec = IpAddressPoolSpec {
            addresses: pool.addresses,
            auto_assign: pool.auto_assign,
            avoid_buggy_ips: pool.avoid_buggy_ips.filter(|avoid| *avoid),
            service_allocation: None,
        };
        let mut pool = entry.object("IPAddressPool", &name, spec);
        pool.object.status = Some(json!({
            "assignedIPv4": 0, "assignedIPv6": 0, "availableIPv4": 0, "availableIPv6": 0,
        }));
        self.pools.push(pool);
    }

    fn extend(&mut self, more: Self) {
        self.peers.extend(more.peers);
        self.pools.extend(more.pools);
        self.bgp_advertisements.extend(more.bgp_advertisements);
        self.l2_advertisements.extend(more.l2_advertisements);
        self.bfd_profiles.extend(more.bfd_profiles);
        self.communities.extend(more.communities);
    }

    /// The objects as YAML documents, without the fields that nobody has set.
    fn yaml(&self) -> io::Result<String> {
        fn written<T: Serialize>(objects: &[Sourced<T>]) -> io::Result<Vec<Value>> {
            let objects = objects.iter().map(|it| {
                let mut value = serde_json::to_value(&it.object)?;
                drop_unset(&mut value);
                Ok(value)
            });
            objects.collect()
        }
        let documents = [
            written(&self.peers)?,
            written(&self.pools)?,
            written(&self.bgp_advertisements)?,
            written(&self.l2_advertisements)?,
            written(&self.bfd_profiles)?,
            written(&self.communities)?,
        ];
        serde_saphyr::to_string_multiple(&documents.concat()).map_err(io::Error::other)
    }
}

fn drop_unset(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, it| !it.is_null());
        fields.values_mut().for_each(drop_unset);
    }
}

#[cfg(test)]
mod tests;
