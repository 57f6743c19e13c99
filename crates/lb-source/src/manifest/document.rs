//! One YAML document of a manifest file: which kind it is, and what naru does with it.

use std::sync::Arc;

use k8s_openapi::api::{core::v1::Secret, discovery::v1::EndpointSlice};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::suggest::{self, Path};
use crate::{
    About, Findings, Origin,
    documents::Document,
    gateway,
    kubernetes::{Objects, Sourced},
    metallb::{
        self,
        legacy::{self, Legacy, Written},
        password_secret,
    },
    yaml::{self, YamlError},
};

/// Reads one document into `objects`, with what is to be said about it.
pub(crate) fn read(
    file: &Arc<str>,
    document: &Document<'_>,
    objects: &mut Objects,
    findings: &mut Findings,
) {
    let raw = match yaml::parse_value(document.text, document.line) {
        Ok(raw) => raw,
        Err(_) if suggest::is_template(document.text) => {
            return passed_over(file, TEMPLATE, findings);
        }
        Err(error) => {
            let origin = Origin::line(file, error.line.unwrap_or(document.content));
            return findings.problem(&origin, "", error.with_column(), "correct the YAML");
        }
    };
    let object = Object {
        file,
        line: document.content,
        body: Body::Text(document),
        raw: &raw,
        of_list: ("", ""),
    };
    object.read(objects, findings);
}

const TEMPLATE: &str = "ignored: it is a template; give Naru the rendered YAML, for example from \
                        `helm template`";
const NO_OBJECT: &str = "ignored: it is not a Kubernetes object";

/// Tells once of a file that it holds what is not for naru.
fn passed_over(file: &Arc<str>, why: &str, findings: &mut Findings) {
    findings.note(&Origin::line(file, 0), "", why);
}

/// One Kubernetes object, its kind still unknown.
struct Object<'a> {
    file: &'a Arc<str>,
    /// Line of the file on which it begins.
    line: u64,
    body: Body<'a>,
    raw: &'a Value,
    /// The apiVersion and kind that it has by the List that it is in.
    of_list: (&'a str, &'a str),
}

/// Where the typed object is read from.
#[derive(Clone, Copy)]
enum Body<'a> {
    /// A whole document: errors know their line.
    Text(&'a Document<'a>),
    /// An item of a List: errors carry the line of the item.
    Item,
}

impl Object<'_> {
    fn read(&self, objects: &mut Objects, findings: &mut Findings) {
        let origin = Origin::line(self.file, self.line);
        let text =
            |name: &str, otherwise| self.raw.get(name).map_or(Some(otherwise), Value::as_str);
        let version = text("apiVersion", self.of_list.0).unwrap_or_default();
        let kind = text("kind", self.of_list.1).unwrap_or_default();
        if version.is_empty() && kind.is_empty() {
            return passed_over(self.file, NO_OBJECT, findings);
        }
        if version.is_empty() || kind.is_empty() {
            let what = "this is not a Kubernetes object: it lacks apiVersion or kind";
            let remedy = "write both, as in `apiVersion: v1` and `kind: Service`, or remove it";
            return findings.problem(&origin, "", what, remedy);
        }
        let name = format!("{kind} {}", self.name());
        if suggest::is_template(&name) {
            return passed_over(self.file, TEMPLATE, findings);
        }
        let about = &mut findings.about(&origin, &name);
        let group = version.split_once('/').map(|(group, _)| group);
        match (version, kind) {
            ("v1", "Service") => objects.services.extend(self.take(about)),
            ("v1", "Endpoints") => objects.endpoints.extend(self.take(about)),
            ("discovery.k8s.io/v1", "EndpointSlice") => {
                let slice = self.take_as(about, |it: EndpointSlice| it.into());
                objects.slices.extend(slice);
            }
            (_, "EndpointSlice") if group == Some("discovery.k8s.io") => about.problem(
                format!("Kubernetes no longer serves apiVersion {version}"),
                "write discovery.k8s.io/v1",
            ),
            (_, kind) if kind.ends_with("List") && self.raw.get("items").is_some() => {
                self.items((version, kind), objects, findings);
            }
            ("v1", "Node") => objects.nodes.extend(self.take(about)),
            ("v1", "Namespace") => objects.namespaces.extend(self.take(about)),
            ("v1", "ConfigMap") if self.is_legacy() => self.convert(&name, objects, findings),
            ("v1", "Secret") if self.raw["type"] == password_secret::TYPE => {
                let credential = self.take_as(about, |it: Secret| it.into());
                objects.credentials.extend(credential);
            }
            ("metallb.io/v1beta1", "IPAddressPool") => objects.pools.extend(self.take(about)),
            ("metallb.io/v1beta1", "L2Advertisement") => {
                objects.advertisements.extend(self.take(about));
            }
            ("metallb.io/v1beta1", "AddressPool") => about.problem(
                "MetalLB no longer serves this kind",
                "write an IPAddressPool and an L2Advertisement",
            ),
            _ if group == Some(gateway::types::GROUP) => match kind {
                "GatewayClass" => objects.classes.extend(self.take(about)),
                "Gateway" => objects.gateways.extend(self.take(about)),
                "TCPRoute" => objects.tcp_routes.extend(self.take(about)),
                "UDPRoute" => objects.udp_routes.extend(self.take(about)),
                "ReferenceGrant" => objects.grants.extend(self.take(about)),
                _ => self.unknown((version, kind), about),
            },
            _ if group != Some("metallb.io") => self.unknown((version, kind), about),
            (_, "IPAddressPool" | "L2Advertisement") => about.problem(
                format!("apiVersion {version} of this kind is unknown"),
                "write metallb.io/v1beta1",
            ),
            (_, "BGPPeer") => objects.peers.extend(self.take(about)),
            (_, "BGPAdvertisement") => objects.routes.extend(self.take(about)),
            (_, "Community") => objects.communities.extend(self.take(about)),
            (_, "BFDProfile") => objects.profiles.extend(self.take(about)),
            _ => self.unknown((version, kind), about),
        }
    }

    /// Tells of an object that is not for naru, or that would be if it were spelt otherwise.
    fn unknown(&self, (version, kind): (&str, &str), about: &mut About<'_>) {
        if let Some((known, meant)) = suggest::kind(version, kind) {
            return about.problem(
                format!("Kubernetes has no kind `{kind}` of apiVersion `{version}`"),
                format!("write `apiVersion: {known}` and `kind: {meant}`"),
            );
        }
        let text = self.raw.pointer("/data/config").and_then(Value::as_str);
        let is_of_metallb = text.is_some_and(|it| it.contains("address-pools:"));
        about.note(match kind == "ConfigMap" && is_of_metallb {
            true => {
                "ignored: naru reads MetalLB's configuration only from the ConfigMap \
                 metallb-system/config"
            }
            false => "naru does not use this kind",
        });
    }

    /// `namespace/name`, as far as the object says so.
    fn name(&self) -> String {
        let of = |key: &str| self.raw.get("metadata")?.get(key)?.as_str();
        let (namespace, name) = (of("namespace"), of("name"));
        format!("{}/{}", namespace.unwrap_or("default"), name.unwrap_or("?"))
    }

    /// Whether it is the ConfigMap that MetalLB was configured by.
    fn is_legacy(&self) -> bool {
        self.name() == format!("{}/{}", metallb::NAMESPACE, legacy::CONFIG_MAP)
    }

    /// Reads a legacy ConfigMap as the objects that it stands for.
    fn convert(&self, name: &str, objects: &mut Objects, findings: &mut Findings) {
        let json;
        let text = match self.body {
            Body::Text(document) => (document.text, document.line),
            Body::Item => {
                // Its lines are lost; all of it is at the item's.
                json = self.raw.to_string();
                (json.as_str(), self.line)
            }
        };
        let written = Written::in_config_map(self.file, name, text, findings);
        objects.legacy.extend(written.map(|it| {
            let (origin, object) = (Origin::line(self.file, self.line), Legacy::of(&it));
            Arc::new(Sourced { origin, object })
        }));
    }

    /// Reads the object as what it says that it is.
    fn take<T: DeserializeOwned + Serialize>(
        &self,
        about: &mut About<'_>,
    ) -> Option<Arc<Sourced<T>>> {
        self.take_as(about, |it| it)
    }

    /// The same, to be kept in another form.
    fn take_as<K: DeserializeOwned + Serialize, T>(
        &self,
        about: &mut About<'_>,
        keep: fn(K) -> T,
    ) -> Option<Arc<Sourced<T>>> {
        if let Some((path, text)) = suggest::quoted(self.raw, Path::Top) {
            let origin = Origin::line(self.file, self.line_with(&text));
            let what = format!("`{path}` has typographic quotes: {text}");
            about
                .at(&origin)
                .problem(what, "write straight quotes, or none");
            return None;
        }
        let mut raw = self.raw.clone();
        yaml::fill_empty(&mut raw);
        let parsed = K::deserialize(raw).or_else(|error| match self.body {
            // Once more, for the line of the fault, and for what is wrong in a value alone: a
            // number where a text is wanted, say.
            Body::Text(document) => yaml::parse_public(document.text, document.line),
            Body::Item => Err(YamlError {
                line: None,
                column: None,
                what: error.to_string(),
            }),
        });
        let object = match parsed {
            Ok(object) => object,
            Err(error) => {
                let origin = Origin::line(self.file, error.line.unwrap_or(self.line));
                let remedy = "`kubectl explain` lists the fields of this kind";
                about.at(&origin).problem(error.what, remedy);
                return None;
            }
        };
        if let Ok(understood) = serde_json::to_value(&object) {
            unknown_fields(self.raw, &understood, Path::Top, about);
        }
        let (origin, object) = (Origin::line(self.file, self.line), keep(object));
        Some(Arc::new(Sourced { origin, object }))
    }

    /// The line that a text stands on.
    fn line_with(&self, text: &str) -> u64 {
        let Body::Text(document) = self.body else {
            return self.line;
        };
        let before = document.text.split(text).next().unwrap_or_default();
        document.line + before.matches('\n').count() as u64
    }

    /// Reads the items of a List of this apiVersion and kind. Those of a `ServiceList`, as the API
    /// server answers, do not say what they are.
    fn items(&self, (version, kind): (&str, &str), objects: &mut Objects, findings: &mut Findings) {
        let Body::Text(document) = self.body else {
            let origin = Origin::line(self.file, self.line);
            let what = "a List contains another List";
            return findings.problem(&origin, "", what, "list the objects themselves");
        };
        let Some(Value::Array(items)) = self.raw.get("items") else {
            let origin = Origin::line(self.file, self.line);
            let what = "`items` is not a list";
            return findings.problem(&origin, "", what, "make it a list of objects");
        };
        let of_list = match kind.strip_suffix("List") {
            Some(kind) if !kind.is_empty() => (version, kind),
            _ => ("", ""),
        };
        let mut lines = yaml::lines_of_items(document.text, document.line).into_iter();
        for raw in items {
            let object = Object {
                file: self.file,
                line: lines.next().unwrap_or(document.content),
                body: Body::Item,
                raw,
                of_list,
            };
            object.read(objects, findings);
        }
    }
}

/// Tells of what stands in `raw` and was not kept when it was read as its type.
///
/// A misspelt field is dropped silently otherwise, and its author wonders.
fn unknown_fields(raw: &Value, understood: &Value, path: Path<'_>, about: &mut About<'_>) {
    match (raw, understood) {
        (Value::Object(raw), Value::Object(understood)) => {
            for (key, value) in raw {
                let path = Path::Field(&path, key);
                match understood.get(key) {
                    Some(understood) => unknown_fields(value, understood, path, about),
                    None if value.is_null() => {}
                    None => about.note(format!(
                        "`{path}` is not a field of this kind, and is ignored"
                    )),
                }
            }
        }
        (Value::Array(raw), Value::Array(understood)) => {
            for (i, (value, understood)) in raw.iter().zip(understood).enumerate() {
                unknown_fields(value, understood, Path::Item(&path, i), about);
            }
        }
        _ => {}
    }
}
