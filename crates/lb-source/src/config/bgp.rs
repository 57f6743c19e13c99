//! Parses the `bgp` section of the configuration file.

use std::{
    collections::BTreeMap,
    net::{AddrParseError, SocketAddr},
};

use lb_model::{BgpAdvertisementConfig, BgpPeerConfig, Password, RouteAttributes};
use serde::Deserialize;
use serde_saphyr::Spanned;

use super::{diagnostics::ConfigEntryDiagnostics, list};
use crate::{
    metallb::bgp_config,
    rules::{self, ValidationError},
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct BgpSection {
    asn: Spanned<u32>,
    #[serde(deserialize_with = "list::deserialize")]
    routers: Vec<Spanned<RouterEntry>>,
    #[serde(default, deserialize_with = "list::deserialize")]
    communities: Vec<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RouterEntry {
    address: String,
    asn: Spanned<u32>,
    password: Option<String>,
    #[serde(default)]
    bfd: bool,
    #[serde(default)]
    multihop: bool,
    graceful_restart: Option<bool>,
    vrf: Option<String>,
}

impl BgpSection {
    /// Converts the configuration file's `bgp` section into BGP peers and route advertisement
    /// settings, each keyed by name.
    pub(super) fn translate(
        &self,
        reporter: &mut ConfigEntryDiagnostics<'_>,
    ) -> (
        BTreeMap<String, BgpPeerConfig>,
        BTreeMap<String, BgpAdvertisementConfig>,
    ) {
        reporter.ok_or_report(&self.asn, validate_asn(self.asn.value));
        let mut line_by_session = BTreeMap::new();
        let routers = self.routers.iter().filter_map(|entry| {
            let router = &entry.value;
            let text = router.address.trim();
            reporter.ok_or_report(&router.asn, validate_asn(router.asn.value));
            let password = router.password.clone().and_then(|password| {
                let subject = format!("the password of router {text}");
                let password = Password::new(password)
                    .map_err(|error| bgp_config::describe_invalid_password(&subject, error));
                reporter.ok_or_report(entry, password)
            });
            let address = reporter.ok_or_report(entry, parse_router_address(text))?;
            let session = (address, &router.vrf);
            if let Some(line) = line_by_session.insert(session, entry.referenced.line()) {
                let message = format!("router {text} is already named in line {line}");
                let error = ValidationError::new(message, "name it once");
                return reporter.ok_or_report(entry, Err(error));
            }
            let peer = BgpPeerConfig {
                password,
                bfd: router.bfd.then_some(bgp_config::DEFAULT_BFD_PROFILE),
                multihop: router.multihop,
                graceful_restart: router.graceful_restart,
                vrf: router.vrf.clone(),
                ..bgp_config::peer_with_defaults(address, router.asn.value, self.asn.value)
            };
            let name = match &router.vrf {
                Some(vrf) => format!("{text} vrf {vrf}"),
                None => text.to_owned(),
            };
            Some((name, peer))
        });
        let routers = routers.collect();
        let communities = self.communities.iter().filter_map(|entry| {
            let community = bgp_config::parse_community(&entry.value).ok_or_else(|| {
                let what = format!("`{}` is not a community", entry.value);
                ValidationError::new(what, "write it as 64512:7, or large:64512:1:2")
            });
            reporter.ok_or_report(entry, community)
        });
        let settings = BgpAdvertisementConfig {
            covers_addresses_outside_pools: true,
            aggregation_lengths: [32, 128],
            attributes: RouteAttributes {
                communities: communities.collect(),
                ..RouteAttributes::default()
            },
            ..BgpAdvertisementConfig::default()
        };
        (routers, BTreeMap::from([("bgp".to_owned(), settings)]))
    }
}

/// Parses a router's IP address, which may have a port.
fn parse_router_address(text: &str) -> Result<SocketAddr, ValidationError> {
    let address = text.parse();
    let address = address.or_else(|_| Ok(SocketAddr::new(text.parse()?, bgp_config::BGP_PORT)));
    let address = address.map_err(|_: AddrParseError| {
        let what = format!("`{text}` is not an address of a router");
        ValidationError::new(what, "write it as 192.168.56.1, or 192.168.56.1:179")
    })?;
    bgp_config::validate_bgp_peer_ip(address.ip())?;
    rules::validate_port(address.port().into())?;
    Ok(address)
}

/// Rejects AS number 0, which RFC 7607 forbids in an OPEN message.
fn validate_asn(asn: u32) -> Result<u32, ValidationError> {
    match asn {
        0 => Err(ValidationError::new(
            "asn 0 is reserved",
            "use a number from 1 to 4294967295; 64512 to 65534 are for private use",
        )),
        _ => Ok(asn),
    }
}
