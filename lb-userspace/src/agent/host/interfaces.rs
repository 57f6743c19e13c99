//! Which interfaces `--interface` means.

use std::{fmt, str::FromStr};

use glob::Pattern;
use lb_node::net::{Link, Snapshot};

/// The value of `--interface` that adds the discovered interfaces to the named ones.
const AUTO: &str = "auto";

/// One interface by its name, or all whose names match a pattern, also those that come
/// later.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interfaces {
    text: String,
    pattern: Option<Pattern>,
}

impl Interfaces {
    /// The name, where it is one and no pattern.
    pub(crate) fn name(&self) -> Option<&str> {
        (self.pattern.is_none() && self.text != AUTO).then_some(&self.text)
    }

    /// Whether the interface is meant. A pattern means Ethernet interfaces that can stand
    /// alone: neither loopback nor tunnels, nor the ports of a bridge or bond.
    pub(crate) fn mean(&self, link: &Link) -> bool {
        match &self.pattern {
            None => self.text == link.name,
            Some(pattern) => {
                let alone = link.mac.is_some() && !link.loopback && link.master.is_none();
                alone && pattern.matches(&link.name)
            }
        }
    }
}

/// Whether the agent discovers interfaces: without `--interface`, or with `--interface auto`.
pub(crate) fn is_auto(wanted: &[Interfaces]) -> bool {
    wanted.is_empty() || wanted.iter().any(|interfaces| interfaces.text == AUTO)
}

/// Returns the arguments that add an interface and keep all those in use. The first `--interface` turns
/// discovery off, so it must come with `auto`.
pub(crate) fn arguments_to_add(wanted: &[Interfaces], name: &str) -> String {
    match wanted {
        [] => format!("--interface {name} --interface {AUTO}"),
        _ => format!("--interface {name}"),
    }
}

/// The interfaces that are there and that any of these mean, by index.
pub(crate) fn present<'a>(
    wanted: &'a [Interfaces],
    snapshot: &'a Snapshot,
) -> impl Iterator<Item = &'a Link> {
    let links = snapshot.links.values();
    links.filter(|link| wanted.iter().any(|it| it.mean(link)))
}

impl FromStr for Interfaces {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let pattern = if text.contains(['*', '?', '[']) {
            let pattern = Pattern::new(text);
            Some(pattern.map_err(|error| format!("{error}; write a pattern such as 'eth*'"))?)
        } else {
            None
        };
        Ok(Self {
            text: text.to_owned(),
            pattern,
        })
    }
}

impl fmt::Display for Interfaces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use lb_node::net::Mac;

    use super::*;

    fn link(name: &str) -> Link {
        Link {
            name: name.to_owned(),
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            ..Link::default()
        }
    }

    fn mean(text: &str, link: &Link) -> bool {
        text.parse::<Interfaces>().unwrap().mean(link)
    }

    #[test]
    fn a_name_means_one_and_a_pattern_all_that_match() {
        assert!(mean("eth0", &link("eth0")));
        assert!(!mean("eth0", &link("eth01")));
        assert!(mean("eth*", &link("eth01")));
        assert!(!mean("eth*", &link("veth1")));
        assert!(mean("en[op]?s0", &link("enp1s0")));
        assert!(!mean("en[op]?s0", &link("enx1s0")));
        assert_eq!("eth*".parse::<Interfaces>().unwrap().name(), None);
        assert_eq!("eth0".parse::<Interfaces>().unwrap().name(), Some("eth0"));
        let refused = "eth[".parse::<Interfaces>().unwrap_err();
        assert!(refused.contains("'eth*'"), "{refused}");
    }

    #[test]
    fn a_pattern_means_what_can_stand_alone_and_a_name_anything() {
        let port = Link {
            master: Some(2),
            ..link("eth1")
        };
        let tunnel = Link {
            mac: None,
            ..link("tun0")
        };
        let lo = Link {
            loopback: true,
            ..link("lo")
        };
        for link in [port, tunnel, lo] {
            assert!(!mean("*", &link), "{}", link.name);
            assert!(mean(&link.name, &link), "{}", link.name);
        }
    }
}
