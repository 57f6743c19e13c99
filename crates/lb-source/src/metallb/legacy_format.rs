//! The YAML format of the ConfigMap that configured MetalLB up to version 0.12.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use serde_saphyr::Spanned;

use crate::{
    Diagnostics, SourceLocation,
    yaml::{self, YamlError},
};

/// The name of MetalLB's legacy ConfigMap.
pub const CONFIG_MAP_NAME: &str = "config";
/// The key in the ConfigMap's `data` that holds the configuration text.
pub(super) const DATA_KEY: &str = "config";

/// The parsed legacy configuration, from the ConfigMap's `data.config` or from a file with only
/// that text.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Config {
    #[serde(default)]
    pub(super) peers: Vec<Spanned<LegacyBgpPeer>>,
    #[serde(default)]
    pub(super) bgp_communities: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) address_pools: Vec<Spanned<AddressPool>>,
    #[serde(default)]
    pub(super) bfd_profiles: Vec<Spanned<BfdProfile>>,
}

/// An entry of `address-pools` in the legacy configuration.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct AddressPool {
    pub(super) name: String,
    pub(super) protocol: String,
    #[serde(default)]
    pub(super) addresses: Vec<String>,
    pub(super) auto_assign: Option<bool>,
    pub(super) avoid_buggy_ips: Option<bool>,
    #[serde(default)]
    pub(super) bgp_advertisements: Vec<LegacyBgpAdvertisement>,
}

/// An entry of a pool's `bgp-advertisements` in the legacy configuration.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct LegacyBgpAdvertisement {
    pub(super) aggregation_length: Option<i32>,
    pub(super) aggregation_length_v6: Option<i32>,
    pub(super) localpref: Option<u32>,
    #[serde(default)]
    pub(super) communities: Vec<String>,
}

/// An entry of `peers` (a BGP peer) in the legacy configuration.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct LegacyBgpPeer {
    pub(super) my_asn: u32,
    pub(super) peer_asn: u32,
    pub(super) peer_address: String,
    pub(super) source_address: Option<String>,
    pub(super) peer_port: Option<u16>,
    pub(super) hold_time: Option<String>,
    pub(super) keepalive_time: Option<String>,
    pub(super) router_id: Option<String>,
    #[serde(default)]
    pub(super) node_selectors: Vec<NodeSelector>,
    pub(super) password: Option<String>,
    pub(super) bfd_profile: Option<String>,
    #[serde(default)]
    pub(super) ebgp_multihop: bool,
}

/// An entry of a peer's `node-selectors` in the legacy configuration.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct NodeSelector {
    #[serde(default)]
    pub(super) match_labels: BTreeMap<String, String>,
    #[serde(default)]
    pub(super) match_expressions: Vec<NodeSelectorRequirement>,
}

/// An entry of a node selector's `match-expressions` in the legacy configuration.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NodeSelectorRequirement {
    pub(super) key: String,
    pub(super) operator: String,
    #[serde(default)]
    pub(super) values: Vec<String>,
}

/// An entry of `bfd-profiles` in the legacy configuration. Serializes as the spec of a BFDProfile
/// resource.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(
    deny_unknown_fields,
    rename_all(deserialize = "kebab-case", serialize = "camelCase")
)]
pub(super) struct BfdProfile {
    #[serde(skip_serializing)]
    pub(super) name: String,
    receive_interval: Option<u32>,
    transmit_interval: Option<u32>,
    detect_multiplier: Option<u32>,
    echo_interval: Option<u32>,
    #[serde(default)]
    echo_mode: bool,
    #[serde(default)]
    passive_mode: bool,
    minimum_ttl: Option<u32>,
}

/// The unparsed text of a legacy configuration, with its position in the source file.
#[derive(Clone, Debug)]
pub(crate) struct LegacyConfigText {
    pub(crate) text: String,
    /// The label that identifies the configuration in messages, such as
    /// `ConfigMap metallb-system/config`.
    pub(crate) name_in_messages: String,
    pub(crate) file: Arc<str>,
    /// The line of `file` on which the text starts.
    pub(crate) first_line: u64,
    /// Whether the lines of the text map one to one to lines of the file, as in a YAML block
    /// scalar.
    pub(crate) line_numbers_map_to_file: bool,
}

impl LegacyConfigText {
    /// Extracts the configuration text from a ConfigMap. `document` is the ConfigMap's YAML, which
    /// starts on line `line` of `file`.
    pub(crate) fn from_config_map(
        file: &Arc<str>,
        object: &str,
        (document, line): (&str, u64),
        diagnostics: &mut Diagnostics,
    ) -> Option<Self> {
        #[derive(Deserialize)]
        struct Document {
            #[serde(default)]
            data: BTreeMap<String, Spanned<String>>,
        }
        let found = match yaml::parse::<Document>(document, line) {
            Ok(mut config_map) => config_map.data.remove(DATA_KEY),
            Err(YamlError {
                line: error_line,
                message,
                ..
            }) => {
                let origin = SourceLocation::at_line(file, error_line.unwrap_or(line));
                let remedy = format!("make `data.{DATA_KEY}` a text, with `{DATA_KEY}: |`");
                diagnostics.add_problem(&origin, object, message, remedy);
                return None;
            }
        };
        let Some(found) = found.filter(|text| !text.value.trim().is_empty()) else {
            let message = format!("data.{DATA_KEY} is missing or empty");
            let remedy = format!("write MetalLB's configuration there, below `{DATA_KEY}: |`");
            diagnostics.add_problem(
                &SourceLocation::at_line(file, line),
                object,
                message,
                remedy,
            );
            return None;
        };
        // A block scalar starts on the line after its `|` indicator. For other scalars, only the
        // first line can be located.
        let text_line = found.referenced.line().max(1);
        let preceding_count = usize::try_from(text_line - 1).unwrap_or_default();
        let preceding_lines: Vec<&str> = document.lines().take(preceding_count).collect();
        let previous_line = preceding_lines
            .iter()
            .rev()
            .find(|text| !text.trim().is_empty());
        let indicator = previous_line.and_then(|text| text.rsplit(':').next());
        let line_by_line = indicator.is_some_and(|text| text.trim_start().starts_with('|'));
        Some(Self {
            text: found.value,
            name_in_messages: object.to_owned(),
            file: Arc::clone(file),
            first_line: line + text_line - 1,
            line_numbers_map_to_file: line_by_line,
        })
    }

    /// Maps a line number within the configuration text to a position in the source file.
    pub(super) fn source_location_of_line(&self, line: Option<u64>) -> SourceLocation {
        let offset = line.filter(|_| self.line_numbers_map_to_file);
        let offset = offset.map_or(0, |line| line.saturating_sub(1));
        SourceLocation::at_line(&self.file, self.first_line + offset)
    }

    /// Parses the configuration text. Reports the error and returns `None` if the text is invalid.
    pub(super) fn parse(&self, diagnostics: &mut Diagnostics) -> Option<Config> {
        match yaml::parse(&self.text, 1) {
            Ok(config) => Some(config),
            Err(error) => {
                let origin = self.source_location_of_line(error.line);
                let remedy = "write it in the format of MetalLB 0.12";
                diagnostics.add_problem(&origin, &self.name_in_messages, error.message, remedy);
                None
            }
        }
    }
}
