//! How Naru's programs are attached to an interface, as the datapath reports it and `naru status` prints it.

use serde::{Deserialize, Serialize};

/// Describes how Naru's programs are attached to one interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InterfaceAttachment {
    /// The interface's name.
    pub interface: String,
    /// The interface's index.
    pub ifindex: u32,
    /// Whether XDP runs in the driver.
    #[serde(rename = "native")]
    pub is_native_xdp: bool,
    /// The mechanism by which the TC programs are attached: TCX or clsact.
    #[serde(rename = "tc")]
    pub tc_mechanism: TcMechanism,
    /// Whether this is a layer 3 interface without link-layer headers (WireGuard, PPP). Such
    /// interfaces get no XDP program.
    #[serde(default)]
    #[serde(rename = "ip")]
    pub is_l3: bool,
    /// Whether this is an Ethernet interface without an XDP program of this agent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "tc_only")]
    pub is_tc_only: bool,
}

impl InterfaceAttachment {
    /// Returns the XDP mode for display: `native`, `generic` or `no`.
    pub fn xdp_mode_name(&self) -> &'static str {
        match (self.has_xdp(), self.is_native_xdp) {
            (false, _) => "no",
            (true, true) => "native",
            (true, false) => "generic",
        }
    }

    /// Returns the hook that sees incoming packets first, for display: `native XDP`, `generic XDP` or
    /// `TC`.
    pub fn first_hook_name(&self) -> String {
        match self.has_xdp() {
            true => format!("{} XDP", self.xdp_mode_name()),
            false => "TC".to_owned(),
        }
    }

    /// Returns whether the interface has an XDP program of this agent.
    pub fn has_xdp(&self) -> bool {
        !self.is_l3 && !self.is_tc_only
    }
}

/// The mechanism by which TC programs are actually attached to an interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TcMechanism {
    /// The programs are attached with TCX links.
    Tcx,
    /// The programs are attached as filters of the clsact qdisc.
    Clsact,
}

impl TcMechanism {
    /// Returns the name that the CLI prints: `tcx` or `clsact`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcx => "tcx",
            Self::Clsact => "clsact",
        }
    }

    /// Returns the mechanism that this is not.
    pub fn other_mechanism(self) -> Self {
        match self {
            Self::Tcx => Self::Clsact,
            Self::Clsact => Self::Tcx,
        }
    }
}
