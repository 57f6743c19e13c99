//! The steps of installing and uninstalling Naru in Kubernetes that static manifests cannot express, such
//! as generating the gossip key and installing the CRDs.

pub(crate) mod api_server;
pub(crate) mod crds;
pub(crate) mod gossip_key;
pub(crate) mod pool;
pub(crate) mod removal;

use std::{fmt, str::FromStr};

use lb_install::remote::coverage::DaemonSetName;

/// The name of a namespaced Kubernetes object, parsed from `NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ObjectName {
    namespace: String,
    name: String,
}

impl FromStr for ObjectName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let valid = |part: &str| {
            let allowed =
                |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
            part.starts_with(|c: char| c.is_ascii_alphanumeric()) && part.chars().all(allowed)
        };
        match text.split_once('/') {
            Some((namespace, name)) if valid(namespace) && valid(name) => Ok(Self {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            }),
            _ => Err("write NAMESPACE/NAME, such as naru-system/naru-agent"),
        }
    }
}

impl From<ObjectName> for DaemonSetName {
    fn from(ObjectName { namespace, name }: ObjectName) -> Self {
        Self { namespace, name }
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_name_accepts_only_a_valid_namespace_and_name() {
        let name: ObjectName = "naru-system/naru.1".parse().unwrap();
        assert_eq!(name.to_string(), "naru-system/naru.1");
        for text in ["naru", "/a", "a/", "a/b/c", "a/..", "a/b,c=d"] {
            assert!(text.parse::<ObjectName>().is_err(), "{text}");
        }
    }
}
