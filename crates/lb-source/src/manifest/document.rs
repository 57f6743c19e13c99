//! Parses one YAML document of a manifest file according to its `apiVersion` and `kind`.

use std::sync::Arc;

use k8s_openapi::api::{core::v1::Secret, discovery::v1::EndpointSlice};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::suggest::{self, FieldPath};
use crate::{
    Diagnostics, ObjectDiagnostics, SourceLocation,
    documents::YamlDocument,
    gateway,
    kubernetes::{KubernetesObjects, WithOrigin},
    metallb::{
        self,
        legacy::{self, LegacyConfigText, LegacyMetalLbConfig},
        password_secret,
    },
    redact,
    yaml::{self, AliasBudget, YamlError},
};

/// Parses one document into `objects`, and records its problems and warnings in `diagnostics`.
pub(crate) fn parse_document(
    file: &Arc<str>,
    document: &YamlDocument<'_>,
    aliases: &mut AliasBudget,
    objects: &mut KubernetesObjects,
    diagnostics: &mut Diagnostics,
) {
    let raw = match yaml::parse_value(document.text, document.start_line, aliases) {
        Ok(raw) => raw,
        Err(_) if suggest::has_unrendered_template_syntax(document.text) => {
            return warn_of_ignored_file_content(file, TEMPLATE_WARNING, diagnostics);
        }
        Err(error) => {
            let origin =
                SourceLocation::at_line(file, error.line.unwrap_or(document.first_content_line));
            return diagnostics.add_problem(
                &origin,
                "",
                error.message_with_column(),
                error.remedy.as_deref().unwrap_or("correct the YAML"),
            );
        }
    };
    let object = UntypedObject {
        file,
        line: document.first_content_line,
        read_from: DocumentOrListItem::Document(document),
        json: &raw,
        default_version_and_kind: ("", ""),
    };
    object.parse_by_kind(objects, diagnostics);
}

/// The label that hands an object to another service proxy. The label's value does not matter. Naru's
/// watches on the API server exclude such objects with a label selector.
const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
const TEMPLATE_WARNING: &str = "ignored: it is a template; give Naru the rendered YAML, for example from \
                        `helm template`";
const NOT_AN_OBJECT_WARNING: &str = "ignored: it is not a Kubernetes object";

/// Warns that a file has content that Naru ignores. The warning has no line number, so it appears
/// once per file.
fn warn_of_ignored_file_content(file: &Arc<str>, message: &str, diagnostics: &mut Diagnostics) {
    diagnostics.warn(&SourceLocation::at_line(file, 0), "", message);
}

/// A Kubernetes object as untyped JSON, before it is parsed according to its kind.
struct UntypedObject<'a> {
    file: &'a Arc<str>,
    /// The line of the file on which the object starts.
    line: u64,
    read_from: DocumentOrListItem<'a>,
    json: &'a Value,
    /// The default `apiVersion` and `kind`, inherited from an enclosing typed list such as
    /// `ServiceList`.
    default_version_and_kind: (&'a str, &'a str),
}

/// Whether a Kubernetes object is a whole YAML document or an item of a List. This determines how
/// precise the line numbers in its errors are.
#[derive(Clone, Copy)]
enum DocumentOrListItem<'a> {
    /// The object is a whole YAML document, so errors in it are reported with their exact line.
    Document(&'a YamlDocument<'a>),
    /// The object is an item of a Kubernetes List, so errors in it are reported with the item's
    /// first line.
    ListItem,
}

impl UntypedObject<'_> {
    fn parse_by_kind(&self, objects: &mut KubernetesObjects, diagnostics: &mut Diagnostics) {
        let origin = SourceLocation::at_line(self.file, self.line);
        let text =
            |name: &str, otherwise| self.json.get(name).map_or(Some(otherwise), Value::as_str);
        let version = text("apiVersion", self.default_version_and_kind.0).unwrap_or_default();
        let kind = text("kind", self.default_version_and_kind.1).unwrap_or_default();
        if version.is_empty() && kind.is_empty() {
            return warn_of_ignored_file_content(self.file, NOT_AN_OBJECT_WARNING, diagnostics);
        }
        if version.is_empty() || kind.is_empty() {
            let message = "this is not a Kubernetes object: it lacks apiVersion or kind";
            let remedy = "write both, as in `apiVersion: v1` and `kind: Service`, or remove it";
            return diagnostics.add_problem(&origin, "", message, remedy);
        }
        let name = format!("{kind} {}", self.namespaced_name());
        if suggest::has_unrendered_template_syntax(&name) {
            return warn_of_ignored_file_content(self.file, TEMPLATE_WARNING, diagnostics);
        }
        let reporter = &mut diagnostics.reporter_for(&origin, &name);
        let group = version.split_once('/').map(|(group, _)| group);
        match (version, kind) {
            ("v1", "Service" | "Endpoints") | ("discovery.k8s.io/v1", "EndpointSlice")
                if self.has_label(PROXY_NAME_LABEL) =>
            {
                reporter.warn(format!(
                    "ignored: the label {PROXY_NAME_LABEL} leaves it to another service proxy"
                ));
            }
            ("v1", "Service") => objects.services.extend(self.deserialize(reporter)),
            ("v1", "Endpoints") => objects.endpoints.extend(self.deserialize(reporter)),
            ("discovery.k8s.io/v1", "EndpointSlice") => {
                let slice =
                    self.deserialize_and_convert(reporter, |slice: EndpointSlice| slice.into());
                objects.slices.extend(slice);
            }
            (_, "EndpointSlice") if group == Some("discovery.k8s.io") => reporter.add_problem(
                format!("Kubernetes no longer serves apiVersion {version}"),
                "write discovery.k8s.io/v1",
            ),
            (_, kind) if kind.ends_with("List") && self.json.get("items").is_some() => {
                self.parse_list_items((version, kind), objects, diagnostics);
            }
            ("v1", "Node") => objects.nodes.extend(self.deserialize(reporter)),
            ("v1", "Namespace") => objects.namespaces.extend(self.deserialize(reporter)),
            ("v1", "ConfigMap") if self.is_legacy_config_map() => {
                self.parse_legacy_config_map(&name, objects, diagnostics);
            }
            ("v1", "Secret") if self.json["type"] == password_secret::SECRET_TYPE => {
                let credential =
                    self.deserialize_and_convert(reporter, |secret: Secret| secret.into());
                objects.bgp_password_secrets.extend(credential);
            }
            ("metallb.io/v1beta1", "IPAddressPool") => {
                objects.pools.extend(self.deserialize(reporter));
            }
            ("metallb.io/v1beta1", "L2Advertisement") => {
                objects.l2_advertisements.extend(self.deserialize(reporter));
            }
            ("metallb.io/v1beta1", "AddressPool") => reporter.add_problem(
                "MetalLB no longer serves this kind",
                "write an IPAddressPool and an L2Advertisement",
            ),
            _ if group == Some(gateway::types::GROUP) => match kind {
                "GatewayClass" => objects.gateway_classes.extend(self.deserialize(reporter)),
                "Gateway" => objects.gateways.extend(self.deserialize(reporter)),
                "TCPRoute" => objects.tcp_routes.extend(self.deserialize(reporter)),
                "UDPRoute" => objects.udp_routes.extend(self.deserialize(reporter)),
                "ReferenceGrant" => objects.reference_grants.extend(self.deserialize(reporter)),
                _ => self.report_unknown_kind((version, kind), reporter),
            },
            _ if group != Some("metallb.io") => self.report_unknown_kind((version, kind), reporter),
            (_, "IPAddressPool" | "L2Advertisement") => reporter.add_problem(
                format!("apiVersion {version} of this kind is unknown"),
                "write metallb.io/v1beta1",
            ),
            (_, "BGPPeer") => objects.bgp_peers.extend(self.deserialize(reporter)),
            (_, "BGPAdvertisement") => objects
                .bgp_advertisements
                .extend(self.deserialize(reporter)),
            (_, "Community") => objects.communities.extend(self.deserialize(reporter)),
            (_, "BFDProfile") => objects.bfd_profiles.extend(self.deserialize(reporter)),
            _ => self.report_unknown_kind((version, kind), reporter),
        }
    }

    /// Warns about a kind that Naru does not use, or reports an error if it looks like a misspelled
    /// known kind.
    fn report_unknown_kind(
        &self,
        (version, kind): (&str, &str),
        reporter: &mut ObjectDiagnostics<'_>,
    ) {
        if let Some((known_version, known_kind)) = suggest::suggest_kind(version, kind) {
            return reporter.add_problem(
                format!("Kubernetes has no kind `{kind}` of apiVersion `{version}`"),
                format!("write `apiVersion: {known_version}` and `kind: {known_kind}`"),
            );
        }
        let text = self.json.pointer("/data/config").and_then(Value::as_str);
        let is_metallb_config = text.is_some_and(|text| text.contains("address-pools:"));
        reporter.warn(match kind == "ConfigMap" && is_metallb_config {
            true => {
                "ignored: naru reads MetalLB's configuration only from the ConfigMap \
                 metallb-system/config"
            }
            false => "naru does not use this kind",
        });
    }

    /// Returns `namespace/name`. A missing namespace becomes `default`, and a missing name `?`.
    fn namespaced_name(&self) -> String {
        let field = |key: &str| self.json.get("metadata")?.get(key)?.as_str();
        let (namespace, name) = (field("namespace"), field("name"));
        format!("{}/{}", namespace.unwrap_or("default"), name.unwrap_or("?"))
    }

    fn has_label(&self, name: &str) -> bool {
        self.json["metadata"]["labels"].get(name).is_some()
    }

    /// Returns whether the object has the namespace and name of MetalLB's legacy ConfigMap.
    fn is_legacy_config_map(&self) -> bool {
        self.namespaced_name() == format!("{}/{}", metallb::NAMESPACE, legacy::CONFIG_MAP_NAME)
    }

    /// Converts MetalLB's legacy ConfigMap into the equivalent pools, peers and advertisements.
    fn parse_legacy_config_map(
        &self,
        name: &str,
        objects: &mut KubernetesObjects,
        diagnostics: &mut Diagnostics,
    ) {
        let json;
        let text = match self.read_from {
            DocumentOrListItem::Document(document) => (document.text, document.start_line),
            DocumentOrListItem::ListItem => {
                // A List item has no source text, so all diagnostics point to its first line.
                json = self.json.to_string();
                (json.as_str(), self.line)
            }
        };
        let config = LegacyConfigText::from_config_map(self.file, name, text, diagnostics);
        objects.legacy_metallb_configs.extend(config.map(|config| {
            let (origin, object) = (
                SourceLocation::at_line(self.file, self.line),
                LegacyMetalLbConfig::from_text(&config),
            );
            Arc::new(WithOrigin { origin, object })
        }));
    }

    /// Deserializes the object as type `T`. Reports errors and unknown fields.
    fn deserialize<T: DeserializeOwned + Serialize>(
        &self,
        reporter: &mut ObjectDiagnostics<'_>,
    ) -> Option<Arc<WithOrigin<T>>> {
        self.deserialize_and_convert(reporter, |object| object)
    }

    /// Deserializes the object as the Kubernetes type `K`, and converts it to `T` with `convert`. Reports
    /// errors and unknown fields.
    fn deserialize_and_convert<K: DeserializeOwned + Serialize, T>(
        &self,
        reporter: &mut ObjectDiagnostics<'_>,
        convert: fn(K) -> T,
    ) -> Option<Arc<WithOrigin<T>>> {
        if let Some((path, text)) = suggest::find_typographic_quotes(self.json, FieldPath::Root) {
            let origin = SourceLocation::at_line(self.file, self.find_line_containing(&text));
            let message = match redact::may_hold_password(&self.json.to_string()) {
                // The path ends with the text if that is a key, as in `{“password”:“abc”}`.
                true => format!("`{}` has typographic quotes", path.replace(&text, "…")),
                false => format!("`{path}` has typographic quotes: {text}"),
            };
            reporter
                .with_origin(&origin)
                .add_problem(message, "write straight quotes, or none");
            return None;
        }
        let raw = yaml::replace_nulls_in_string_maps(self.json);
        let parsed = K::deserialize(&*raw).or_else(|error| match self.read_from {
            // Parse again from the text. That gives the line of the error, and accepts values that
            // fail only as JSON, such as a number where a string is expected.
            DocumentOrListItem::Document(document) => {
                yaml::parse_quoting_input_in_errors(document.text, document.start_line)
            }
            DocumentOrListItem::ListItem => Err(YamlError {
                line: None,
                column: None,
                message: redact::redact_decode_error(error.to_string(), &self.json.to_string()),
                remedy: None,
            }),
        });
        let object = match parsed {
            Ok(object) => object,
            Err(error) => {
                let origin = SourceLocation::at_line(self.file, error.line.unwrap_or(self.line));
                let remedy = error
                    .remedy
                    .as_deref()
                    .unwrap_or("`kubectl explain` lists the fields of this kind");
                reporter
                    .with_origin(&origin)
                    .add_problem(error.message, remedy);
                return None;
            }
        };
        if let Ok(round_tripped) = serde_json::to_value(&object) {
            warn_unknown_fields(self.json, &round_tripped, FieldPath::Root, reporter);
        }
        let (origin, object) = (
            SourceLocation::at_line(self.file, self.line),
            convert(object),
        );
        Some(Arc::new(WithOrigin { origin, object }))
    }

    /// Returns the line of the first occurrence of `text`, or the object's first line for a List
    /// item.
    fn find_line_containing(&self, text: &str) -> u64 {
        let DocumentOrListItem::Document(document) = self.read_from else {
            return self.line;
        };
        let before = document.text.split(text).next().unwrap_or_default();
        document.start_line + before.matches('\n').count() as u64
    }

    /// Parses the items of a List. Items of a typed list such as `ServiceList`, as the API server
    /// returns it, inherit their `apiVersion` and `kind` from the list.
    fn parse_list_items(
        &self,
        (version, kind): (&str, &str),
        objects: &mut KubernetesObjects,
        diagnostics: &mut Diagnostics,
    ) {
        let DocumentOrListItem::Document(document) = self.read_from else {
            let origin = SourceLocation::at_line(self.file, self.line);
            let message = "a List contains another List";
            return diagnostics.add_problem(&origin, "", message, "list the objects themselves");
        };
        let Some(Value::Array(items)) = self.json.get("items") else {
            let origin = SourceLocation::at_line(self.file, self.line);
            let message = "`items` is not a list";
            return diagnostics.add_problem(&origin, "", message, "make it a list of objects");
        };
        let item_defaults = match kind.strip_suffix("List") {
            Some(kind) if !kind.is_empty() => (version, kind),
            _ => ("", ""),
        };
        let mut lines = yaml::list_item_lines(document.text, document.start_line).into_iter();
        for raw in items {
            let object = UntypedObject {
                file: self.file,
                line: lines.next().unwrap_or(document.first_content_line),
                read_from: DocumentOrListItem::ListItem,
                json: raw,
                default_version_and_kind: item_defaults,
            };
            object.parse_by_kind(objects, diagnostics);
        }
    }
}

/// Warns about fields of `raw` that were dropped during deserialization.
///
/// Otherwise a misspelled field would be ignored silently.
fn warn_unknown_fields(
    raw: &Value,
    round_tripped: &Value,
    path: FieldPath<'_>,
    reporter: &mut ObjectDiagnostics<'_>,
) {
    match (raw, round_tripped) {
        (Value::Object(raw), Value::Object(round_tripped)) => {
            for (key, value) in raw {
                let path = FieldPath::Field(&path, key);
                match round_tripped.get(key) {
                    Some(round_tripped) => {
                        warn_unknown_fields(value, round_tripped, path, reporter);
                    }
                    None if value.is_null() => {}
                    None => reporter.warn(format!(
                        "`{path}` is not a field of this kind, and is ignored"
                    )),
                }
            }
        }
        (Value::Array(raw), Value::Array(round_tripped)) => {
            for (i, (value, round_tripped)) in raw.iter().zip(round_tripped).enumerate() {
                warn_unknown_fields(value, round_tripped, FieldPath::Item(&path, i), reporter);
            }
        }
        _ => {}
    }
}
