//! Asks the kernel what a driver can do with XDP, through the generic netlink family `netdev` of Linux 6.3.

use std::io;

use netlink_packet_generic::{
    GenlFamily, GenlHeader, GenlMessage,
    ctrl::{GenlCtrl, GenlCtrlCmd, nlas::GenlCtrlAttrs},
};
use nix::libc::{ENODEV, ENOENT};
use rtnetlink::{
    packet_core::{
        DecodeError, DefaultNla, Emitable, NLM_F_ACK, NLM_F_REQUEST, NlasIterator,
        ParseableParametrized, parse_u64,
    },
    sys::protocols::NETLINK_GENERIC,
};

use super::blocking_request::send_blocking_request;

const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;

/// The kernel's `enum netdev_xdp_act` for one interface. Some drivers change it when they get a program.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct XdpFeatures(u64);

impl XdpFeatures {
    const NDO_XMIT: u64 = 1 << 2;
    const RX_SG: u64 = 1 << 5;
    const NDO_XMIT_SG: u64 = 1 << 6;

    /// Returns the features of an interface, or `None` if the interface is gone or the kernel does not
    /// report them. It waits for the kernel's answer.
    ///
    /// # Errors
    ///
    /// Fails if the kernel rejects a request.
    pub fn query(ifindex: u32) -> io::Result<Option<Self>> {
        match query_features(ifindex) {
            Err(error) if matches!(error.raw_os_error(), Some(ENOENT | ENODEV)) => Ok(None),
            features => features,
        }
    }

    /// Returns whether the driver sends the frames that XDP redirects to it, if necessary also those that
    /// span several buffers.
    pub const fn can_send_redirected_frames(self, has_large_frames: bool) -> bool {
        self.0 & Self::NDO_XMIT != 0 && (!has_large_frames || self.0 & Self::NDO_XMIT_SG != 0)
    }

    /// Returns whether the driver gives XDP the frames that span several buffers.
    pub const fn can_receive_large_frames(self) -> bool {
        self.0 & Self::RX_SG != 0
    }
}

fn query_features(ifindex: u32) -> io::Result<Option<XdpFeatures>> {
    const FLAGS: u16 = NLM_F_REQUEST | NLM_F_ACK;
    let request = GenlMessage::from_payload(GenlCtrl {
        cmd: GenlCtrlCmd::GetFamily,
        nlas: vec![GenlCtrlAttrs::FamilyName(Device::family_name().to_owned())],
    });
    let answers = send_blocking_request(NETLINK_GENERIC, FLAGS, request)?;
    let mut attributes = answers.iter().flat_map(|answer| &answer.payload.nlas);
    let Some(family_id) = attributes.find_map(|attribute| match attribute {
        GenlCtrlAttrs::FamilyId(id) => Some(*id),
        _ => None,
    }) else {
        return Ok(None);
    };
    let mut request = GenlMessage::from_payload(Device {
        ifindex,
        features: None,
    });
    request.set_resolved_family_id(family_id);
    let mut answers = send_blocking_request(NETLINK_GENERIC, FLAGS, request)?;
    Ok(answers.pop().and_then(|answer| answer.payload.features))
}

/// The payload of `NETDEV_CMD_DEV_GET`. A request has only the index, and an answer only the features.
#[derive(Clone, Debug, Default)]
struct Device {
    ifindex: u32,
    features: Option<XdpFeatures>,
}

impl Device {
    fn build_attribute(&self) -> DefaultNla {
        DefaultNla::new(NETDEV_A_DEV_IFINDEX, self.ifindex.to_ne_bytes().to_vec())
    }
}

impl GenlFamily for Device {
    fn family_name() -> &'static str {
        "netdev"
    }

    fn command(&self) -> u8 {
        NETDEV_CMD_DEV_GET
    }

    fn version(&self) -> u8 {
        1
    }
}

impl Emitable for Device {
    fn buffer_len(&self) -> usize {
        self.build_attribute().buffer_len()
    }

    fn emit(&self, buffer: &mut [u8]) {
        self.build_attribute().emit(buffer);
    }
}

impl ParseableParametrized<[u8], GenlHeader> for Device {
    fn parse_with_param(attributes: &[u8], _: GenlHeader) -> Result<Self, DecodeError> {
        let mut device = Self::default();
        for attribute in NlasIterator::new(attributes) {
            let attribute = attribute?;
            if attribute.kind() == NETDEV_A_DEV_XDP_FEATURES {
                device.features = Some(XdpFeatures(parse_u64(attribute.value())?));
            }
        }
        Ok(device)
    }
}
