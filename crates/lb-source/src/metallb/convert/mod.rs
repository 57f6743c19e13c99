//! Converts MetalLB's legacy ConfigMap into custom resources, for `naru convert` and for loading
//! manifests.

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
    legacy_format::{self, BfdProfile, LegacyConfigText},
    types::{
        IpAddressPool, IpAddressPoolSpec, L2Advertisement, L2AdvertisementSpec, MetalLbResource,
    },
};
use crate::{
    ConfigWarning, Diagnostics, LoadedSource, ObjectDiagnostics, RejectedSource, SourceLocation,
    documents::{self, YamlDocument},
    object::{WithOrigin, is_valid_kubernetes_name},
    rules::ValidationError,
    yaml,
};

/// The maximum length of a generated object name.
const MAX_NAME_LEN: usize = 63;

/// The custom resources that are equivalent to a legacy configuration.
#[derive(Clone, Debug, Default)]
pub(super) struct MetalLbResources {
    /// The BGPPeers, named `peer1`, `peer2` and so on.
    pub(super) peers: Vec<WithOrigin<BgpPeer>>,
    /// The IPAddressPools, named after the legacy pools.
    pub(super) pools: Vec<WithOrigin<IpAddressPool>>,
    /// The BGPAdvertisements, named `bgpadvertisement1`, `bgpadvertisement2` and so on.
    pub(super) bgp_advertisements: Vec<WithOrigin<BgpAdvertisement>>,
    /// The L2Advertisements, named `l2advertisement1`, `l2advertisement2` and so on.
    pub(super) l2_advertisements: Vec<WithOrigin<L2Advertisement>>,
    /// The BFDProfiles, named after the legacy profiles.
    pub(super) bfd_profiles: Vec<WithOrigin<MetalLbResource<BfdProfile>>>,
    /// The Community resources: one for each configuration, with all of its community aliases.
    pub(super) communities: Vec<WithOrigin<Community>>,
}

/// The result of converting a file with a legacy MetalLB configuration.
#[derive(Clone, Debug)]
pub struct ConvertedFile {
    /// The custom resources as YAML, one document each.
    pub yaml: String,
    /// Warnings about objects in the input that were skipped.
    pub warnings: Vec<ConfigWarning>,
}

/// Converts a file that contains legacy ConfigMaps, or only the `config` text of one, into custom
/// resources.
///
/// # Errors
/// Returns all errors in the input, each with its file and line.
pub fn convert_file(name: &str, text: &str) -> Result<ConvertedFile, RejectedSource> {
    let file: Arc<str> = Arc::from(name);
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut diagnostics = Diagnostics::default();
    let mut resources = MetalLbResources::default();
    let mut found_config = false;
    for document in &documents::split_documents(text) {
        for (config_text, namespace) in
            extract_legacy_configs_with_namespaces(&file, document, &mut diagnostics)
        {
            resources.extend(convert_config(&config_text, &namespace, &mut diagnostics));
            found_config = true;
        }
    }
    if !found_config && diagnostics.problems.is_empty() {
        let message = "it has no MetalLB configuration";
        let remedy = "give the ConfigMap `config` of MetalLB, or the text in it";
        diagnostics.add_problem(&SourceLocation::at_line(&file, 0), "", message, remedy);
    }
    // Validate the generated resources, mainly their address ranges. Warnings, such as for a pool
    // that is not advertised, are discarded.
    let mut validation = Diagnostics::default();
    let inputs = super::MetalLbInputObjects {
        pools: resources.pools.iter().collect(),
        l2_advertisements: resources.l2_advertisements.iter().collect(),
        ..Default::default()
    };
    super::translate(inputs, &mut validation);
    diagnostics.problems.extend(validation.problems);
    let yaml = resources.to_yaml().unwrap_or_else(|error| {
        let message = format!("the result cannot be written as YAML: {error}");
        diagnostics.add_problem(
            &SourceLocation::at_line(&file, 0),
            "",
            message,
            "simplify the configuration",
        );
        String::new()
    });
    let LoadedSource { warnings, .. } = diagnostics.into_result(Default::default())?;
    Ok(ConvertedFile { yaml, warnings })
}

/// Returns the legacy configurations in a YAML document, each with the namespace for its generated
/// resources.
fn extract_legacy_configs_with_namespaces(
    file: &Arc<str>,
    document: &YamlDocument<'_>,
    diagnostics: &mut Diagnostics,
) -> Vec<(LegacyConfigText, String)> {
    let raw: Value = match yaml::parse(document.text, document.start_line) {
        Ok(raw) => raw,
        Err(error) => {
            let origin =
                SourceLocation::at_line(file, error.line.unwrap_or(document.first_content_line));
            diagnostics.add_problem(&origin, "", error.message, "correct the YAML");
            return Vec::new();
        }
    };
    if raw.get("kind").is_none() {
        let config_text = LegacyConfigText {
            text: document.text.to_owned(),
            name_in_messages: "MetalLB's configuration".to_owned(),
            file: Arc::clone(file),
            first_line: document.start_line,
            line_numbers_map_to_file: true,
        };
        return vec![(config_text, NAMESPACE.to_owned())];
    }
    let mut extract = |raw: &Value, text: (&str, u64)| {
        extract_config_from_object(file, raw, text, document.first_content_line, diagnostics)
    };
    match raw.get("items") {
        // The items' own line numbers are lost, so all are reported at the line of the List.
        Some(Value::Array(items)) => (items.iter())
            .filter_map(|item| extract(item, (&item.to_string(), document.first_content_line)))
            .collect(),
        _ => (extract(&raw, (document.text, document.start_line)).into_iter()).collect(),
    }
}

/// Extracts the legacy configuration and its namespace from an object, or warns if the object is
/// not a ConfigMap. `text` is the object's YAML with its starting line, and `content_line` is the
/// first line that has content.
fn extract_config_from_object(
    file: &Arc<str>,
    raw: &Value,
    text: (&str, u64),
    content_line: u64,
    diagnostics: &mut Diagnostics,
) -> Option<(LegacyConfigText, String)> {
    let kind = raw.get("kind").and_then(Value::as_str).unwrap_or("?");
    let metadata = |key: &str| raw.get("metadata")?.get(key)?.as_str();
    let namespace = metadata("namespace").unwrap_or(NAMESPACE);
    let name = metadata("name").unwrap_or("?");
    if kind != "ConfigMap" {
        let origin = SourceLocation::at_line(file, content_line);
        let object = format!("{kind} {name}");
        diagnostics.warn(&origin, &object, "left out: it is not a ConfigMap");
        return None;
    }
    let object = format!("{kind} {namespace}/{name}");
    let config_text = LegacyConfigText::from_config_map(file, &object, text, diagnostics)?;
    Some((config_text, namespace.to_owned()))
}

/// Converts a legacy configuration into custom resources. Address ranges are validated later,
/// together with those of all other pools.
pub(super) fn convert_config(
    config_text: &LegacyConfigText,
    namespace: &str,
    diagnostics: &mut Diagnostics,
) -> MetalLbResources {
    let mut resources = MetalLbResources::default();
    let Some(config) = config_text.parse(diagnostics) else {
        return resources;
    };
    let builder_at = |line| ResourceBuilder {
        origin: config_text.source_location_of_line(line),
        namespace,
    };
    let mut profile_names = BTreeSet::new();
    for profile in config.bfd_profiles {
        let builder = builder_at(Some(profile.referenced.line()));
        let reporter =
            &mut diagnostics.reporter_for(&builder.origin, &config_text.name_in_messages);
        let Some(name) = reporter.ok_or_report(to_kubernetes_object_name(&profile.value.name))
        else {
            continue;
        };
        if !profile_names.insert(name.clone()) {
            let message = format!("two BFD profiles would be called {name}");
            reporter.add_problem(message, "rename one of them");
        }
        let profile = builder.build("BFDProfile", &name, profile.value);
        resources.bfd_profiles.push(profile);
    }
    for (i, peer) in (1..).zip(config.peers) {
        let builder = builder_at(Some(peer.referenced.line()));
        let reporter =
            &mut diagnostics.reporter_for(&builder.origin, &config_text.name_in_messages);
        let name = format!("peer{i}");
        let spec = peers::convert_peer(&name, peer.value, &profile_names, reporter);
        resources.peers.push(builder.build("BGPPeer", &name, spec));
    }
    for pool in config.address_pools {
        let builder = builder_at(Some(pool.referenced.line()));
        let reporter =
            &mut diagnostics.reporter_for(&builder.origin, &config_text.name_in_messages);
        resources.add_pool(pool.value, &builder, reporter);
    }
    if !config.bgp_communities.is_empty() {
        let aliases = config.bgp_communities.into_iter();
        let aliases = aliases.map(|(name, value)| CommunityAlias { name, value });
        let communities = Some(aliases.collect());
        let spec = CommunitySpec { communities };
        let community = builder_at(None).build("Community", "communities", spec);
        resources.communities.push(community);
    }
    resources
}

/// Builds the custom resources for one entry, such as a pool, of MetalLB's legacy configuration. Each
/// resource gets the entry's source location and the namespace `namespace`.
struct ResourceBuilder<'a> {
    origin: SourceLocation,
    namespace: &'a str,
}

impl ResourceBuilder<'_> {
    /// Builds a resource in the form that MetalLB's own converter produces, including the empty
    /// status.
    fn build<S>(&self, kind: &str, name: &str, spec: S) -> WithOrigin<MetalLbResource<S>> {
        let version = match kind {
            "BGPPeer" => "v1beta2",
            _ => "v1beta1",
        };
        let object = MetalLbResource {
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
        WithOrigin { origin, object }
    }
}

/// Converts a name from the legacy configuration into a valid Kubernetes object name.
fn to_kubernetes_object_name(legacy_name: &str) -> Result<String, ValidationError> {
    let name = legacy_name.to_lowercase().replace('_', "-");
    let name = name.trim_start_matches(|character: char| !character.is_ascii_lowercase());
    let name: String = name.chars().take(MAX_NAME_LEN).collect();
    let name = name.trim_end_matches(['-', '.']);
    if is_valid_kubernetes_name(name) {
        return Ok(name.to_owned());
    }
    let message = format!("`{legacy_name}` cannot be turned into a name that Kubernetes accepts");
    Err(ValidationError::new(
        message,
        "use letters, digits, `-` and `.`",
    ))
}

// === impl MetalLbResources ===

impl MetalLbResources {
    /// Adds the IPAddressPool for a legacy pool, along with its L2Advertisement or
    /// BGPAdvertisements.
    fn add_pool(
        &mut self,
        pool: legacy_format::AddressPool,
        builder: &ResourceBuilder<'_>,
        reporter: &mut ObjectDiagnostics<'_>,
    ) {
        let Some(name) = reporter.ok_or_report(to_kubernetes_object_name(&pool.name)) else {
            return;
        };
        let pool_names = Some(vec![name.clone()]);
        match pool.protocol.as_str() {
            "layer2" if pool.bgp_advertisements.is_empty() => {
                let spec = L2AdvertisementSpec {
                    ip_address_pools: pool_names,
                    ..L2AdvertisementSpec::default()
                };
                let name = format!("l2advertisement{}", self.l2_advertisements.len() + 1);
                let advertisement = builder.build("L2Advertisement", &name, spec);
                self.l2_advertisements.push(advertisement);
            }
            "layer2" => reporter.add_problem(
                format!("pool {name} has protocol layer2, but also bgp-advertisements"),
                "remove them, or write `protocol: bgp`",
            ),
            "bgp" => {
                let mut legacy_advertisements = pool.bgp_advertisements;
                if legacy_advertisements.is_empty() {
                    legacy_advertisements.push(legacy_format::LegacyBgpAdvertisement::default());
                }
                for legacy in legacy_advertisements {
                    let spec = BgpAdvertisementSpec {
                        aggregation_length: legacy.aggregation_length,
                        aggregation_length_v6: legacy.aggregation_length_v6,
                        local_pref: legacy.localpref.filter(|local_pref| *local_pref != 0),
                        communities: Some(legacy.communities)
                            .filter(|communities| !communities.is_empty()),
                        ip_address_pools: pool_names.clone(),
                        ..BgpAdvertisementSpec::default()
                    };
                    let name = format!("bgpadvertisement{}", self.bgp_advertisements.len() + 1);
                    let advertisement = builder.build("BGPAdvertisement", &name, spec);
                    self.bgp_advertisements.push(advertisement);
                }
            }
            protocol => reporter.add_problem(
                format!("pool {name}: protocol `{protocol}` does not exist"),
                "write layer2 or bgp",
            ),
        }
        let spec = IpAddressPoolSpec {
            addresses: pool.addresses,
            auto_assign: pool.auto_assign,
            avoid_buggy_ips: pool.avoid_buggy_ips.filter(|avoid| *avoid),
            service_allocation: None,
        };
        let mut pool = builder.build("IPAddressPool", &name, spec);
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

    /// Serializes the resources as YAML documents, omitting unset fields.
    fn to_yaml(&self) -> io::Result<String> {
        fn to_json_values<T: Serialize>(objects: &[WithOrigin<T>]) -> io::Result<Vec<Value>> {
            let objects = objects.iter().map(|resource| {
                let mut value = serde_json::to_value(&resource.object)?;
                remove_null_fields(&mut value);
                Ok(value)
            });
            objects.collect()
        }
        let documents = [
            to_json_values(&self.peers)?,
            to_json_values(&self.pools)?,
            to_json_values(&self.bgp_advertisements)?,
            to_json_values(&self.l2_advertisements)?,
            to_json_values(&self.bfd_profiles)?,
            to_json_values(&self.communities)?,
        ];
        serde_saphyr::to_string_multiple(&documents.concat()).map_err(io::Error::other)
    }
}

fn remove_null_fields(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_null_fields);
    }
}

#[cfg(test)]
mod tests;
