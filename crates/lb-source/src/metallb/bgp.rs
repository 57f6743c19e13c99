//! The kinds of `metallb.io` that are about BGP.

use k8s_openapi::{
    api::core::v1::SecretReference, apimachinery::pkg::apis::meta::v1::LabelSelector,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::types::{Resource, Spec};

/// A router to speak to.
pub type BgpPeer = Resource<BgpPeerSpec>;
/// How addresses of pools are told to routers.
pub type BgpAdvertisement = Resource<BgpAdvertisementSpec>;
/// Names for BGP communities.
pub type Community = Resource<CommunitySpec>;
/// How quickly a router's death is noticed.
pub type BfdProfile = Resource<BfdProfileSpec>;

impl Spec for BgpPeerSpec {
    const KIND: &'static str = "BGPPeer";
    const PLURAL: &'static str = "bgppeers";
    const VERSION: &'static str = "v1beta2";
}

impl Spec for BgpAdvertisementSpec {
    const KIND: &'static str = "BGPAdvertisement";
    const PLURAL: &'static str = "bgpadvertisements";
}

impl Spec for BfdProfileSpec {
    const KIND: &'static str = "BFDProfile";
    const PLURAL: &'static str = "bfdprofiles";
}

impl Spec for CommunitySpec {
    const KIND: &'static str = "Community";
    const PLURAL: &'static str = "communities";
}

/// [`BgpPeer`]'s spec, of `v1beta2` with what only `v1beta1` has.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "BGP's own words")]
pub struct BgpPeerSpec {
    #[serde(rename = "myASN")]
    pub my_asn: u32,
    #[serde(rename = "peerASN")]
    pub peer_asn: Option<u32>,
    #[serde(rename = "localASN")]
    pub local_asn: Option<u32>,
    #[serde(rename = "dynamicASN")]
    pub dynamic_asn: Option<String>,
    pub peer_address: Option<String>,
    pub interface: Option<String>,
    pub source_address: Option<String>,
    pub peer_port: Option<u16>,
    pub hold_time: Option<String>,
    pub keepalive_time: Option<String>,
    pub connect_time: Option<String>,
    #[serde(rename = "routerID")]
    pub router_id: Option<String>,
    pub node_selectors: Option<Vec<LabelSelector>>,
    pub password: Option<String>,
    pub password_secret: Option<SecretReference>,
    pub bfd_profile: Option<String>,
    #[serde(rename = "enableGracefulRestart")]
    pub graceful_restart: Option<bool>,
    pub ebgp_multi_hop: Option<bool>,
    pub vrf: Option<String>,
    #[serde(rename = "disableMP")]
    pub disable_mp: Option<bool>,
    #[serde(rename = "dualStackAddressFamily")]
    pub dual_stack: Option<bool>,
}

/// [`BgpAdvertisement`]'s spec.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "BGP's own words")]
pub struct BgpAdvertisementSpec {
    pub aggregation_length: Option<i32>,
    pub aggregation_length_v6: Option<i32>,
    pub local_pref: Option<u32>,
    pub as_path_prepend: Option<u32>,
    pub communities: Option<Vec<String>>,
    pub ip_address_pools: Option<Vec<String>>,
    pub ip_address_pool_selectors: Option<Vec<LabelSelector>>,
    pub node_selectors: Option<Vec<LabelSelector>>,
    pub service_selectors: Option<Vec<LabelSelector>>,
    pub peers: Option<Vec<String>>,
}

/// [`Community`]'s spec.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CommunitySpec {
    /// By name.
    pub communities: Option<Vec<CommunityAlias>>,
}

/// A name for a community.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct CommunityAlias {
    /// The name.
    pub name: String,
    /// `65535:65281`.
    pub value: String,
}

/// [`BfdProfile`]'s spec; times in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[allow(missing_docs, reason = "BFD's own words")]
pub struct BfdProfileSpec {
    pub receive_interval: Option<u32>,
    pub transmit_interval: Option<u32>,
    pub detect_multiplier: Option<u32>,
    pub echo_interval: Option<u32>,
    pub echo_mode: Option<bool>,
    pub passive_mode: Option<bool>,
    pub minimum_ttl: Option<u32>,
}
