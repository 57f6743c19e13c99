//! Parses the values of `--interface` and matches them against the host's interfaces.

use std::{fmt, str::FromStr};

use glob::Pattern;
use lb_linux::net::{Link, NetworkSnapshot};

/// The value of `--interface` that adds the discovered interfaces to the named ones.
const AUTO: &str = "auto";

/// A value of `--interface`: an interface name, `auto`, or a glob pattern, which also matches
/// interfaces that appear later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InterfaceSelector {
    command_line_value: String,
    pattern: Option<Pattern>,
}

impl InterfaceSelector {
    /// Returns the interface name, or `None` if the selector is a pattern or `auto`.
    pub(crate) fn exact_name(&self) -> Option<&str> {
        (self.pattern.is_none() && self.command_line_value != AUTO)
            .then_some(&self.command_line_value)
    }

    /// Returns whether the selector matches `link`. A pattern matches only standalone Ethernet
    /// interfaces: not the loopback, links without a MAC address, or ports of a bridge or bond.
    pub(crate) fn matches_link(&self, link: &Link) -> bool {
        match &self.pattern {
            None => self.command_line_value == link.name,
            Some(pattern) => {
                let is_standalone_ethernet =
                    link.mac.is_some() && !link.loopback && link.master.is_none();
                is_standalone_ethernet && !link.is_node_veth() && pattern.matches(&link.name)
            }
        }
    }
}

/// Returns whether interface discovery is enabled, as it is without `--interface` or with
/// `--interface auto`.
pub(crate) fn is_discovery_enabled(selectors: &[InterfaceSelector]) -> bool {
    selectors.is_empty()
        || selectors
            .iter()
            .any(|selector| selector.command_line_value == AUTO)
}

/// Returns the command-line arguments to suggest to the operator for adding the interface `name`
/// without dropping those in use. The first `--interface` disables discovery, so it must come with
/// `--interface auto`.
pub(crate) fn suggest_flags_to_add_interface(
    selectors: &[InterfaceSelector],
    name: &str,
) -> String {
    match selectors {
        [] => format!("--interface {name} --interface {AUTO}"),
        _ => format!("--interface {name}"),
    }
}

/// Returns the existing links that match any of the `selectors`, ordered by index.
pub(crate) fn matching_links<'a>(
    selectors: &'a [InterfaceSelector],
    snapshot: &'a NetworkSnapshot,
) -> impl Iterator<Item = &'a Link> {
    let links = snapshot.links.values();
    links.filter(|link| selectors.iter().any(|selector| selector.matches_link(link)))
}

impl FromStr for InterfaceSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pattern = if text.contains(['*', '?', '[']) {
            let pattern = Pattern::new(text);
            Some(pattern.map_err(|error| format!("{error}; write a pattern such as 'eth*'"))?)
        } else {
            None
        };
        Ok(Self {
            command_line_value: text.to_owned(),
            pattern,
        })
    }
}

impl fmt::Display for InterfaceSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.command_line_value)
    }
}

#[cfg(test)]
mod tests {
    use lb_model::Mac;

    use super::*;

    fn ethernet_link(name: &str) -> Link {
        Link {
            name: name.to_owned(),
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            ..Link::default()
        }
    }

    fn selector_matches(text: &str, link: &Link) -> bool {
        text.parse::<InterfaceSelector>()
            .unwrap()
            .matches_link(link)
    }

    #[test]
    fn a_name_matches_one_interface_and_a_glob_pattern_matches_several() {
        assert!(selector_matches("eth0", &ethernet_link("eth0")));
        assert!(!selector_matches("eth0", &ethernet_link("eth01")));
        assert!(selector_matches("eth*", &ethernet_link("eth01")));
        assert!(!selector_matches("eth*", &ethernet_link("veth1")));
        assert!(selector_matches("en[op]?s0", &ethernet_link("enp1s0")));
        assert!(!selector_matches("en[op]?s0", &ethernet_link("enx1s0")));
        assert_eq!(
            "eth*".parse::<InterfaceSelector>().unwrap().exact_name(),
            None
        );
        assert_eq!(
            "eth0".parse::<InterfaceSelector>().unwrap().exact_name(),
            Some("eth0")
        );
        let error = "eth[".parse::<InterfaceSelector>().unwrap_err();
        assert!(error.contains("'eth*'"), "{error}");
    }

    #[test]
    fn bridge_ports_tunnels_and_loopback_match_by_name_but_not_by_pattern() {
        let port = Link {
            master: Some(2),
            ..ethernet_link("eth1")
        };
        let tunnel = Link {
            mac: None,
            ..ethernet_link("tun0")
        };
        let lo = Link {
            loopback: true,
            ..ethernet_link("lo")
        };
        for link in [port, tunnel, lo] {
            assert!(!selector_matches("*", &link), "{}", link.name);
            assert!(selector_matches(&link.name, &link), "{}", link.name);
        }
    }
}
