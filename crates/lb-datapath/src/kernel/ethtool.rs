//! Reads the driver, the speed and the offload features of an interface with the `SIOCETHTOOL` ioctl. The
//! structures are those of the kernel's `linux/ethtool.h`, built from 32-bit words.
#![allow(unsafe_code, reason = "system calls")]

use std::{
    ffi::CStr,
    io,
    os::{fd::AsRawFd, unix::net::UnixDatagram},
};

use nix::libc;

const ETHTOOL_GSET: u32 = 1;
const ETHTOOL_GDRVINFO: u32 = 3;
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_SFEATURES: u32 = 0x3b;
/// The string set that holds the names of the features, in the order of their bits.
const ETH_SS_FEATURES: u32 = 4;
/// The size of one string of a string set, in words.
const STRING_WORDS: usize = 8;

/// The size of `struct ethtool_cmd`, in words.
const LINK_SETTINGS_WORDS: usize = 11;
/// The size of `struct ethtool_drvinfo`, in words.
const DRIVER_INFO_WORDS: usize = 49;

/// The means to send ethtool requests about one interface.
pub(super) struct Ethtool {
    socket: UnixDatagram,
    interface: [libc::c_char; libc::IFNAMSIZ],
}

/// The offload features of one interface.
pub(crate) struct InterfaceFeatures {
    ethtool: Ethtool,
    /// The kernel's name of each feature. The positions differ between kernel versions.
    names: Vec<String>,
}

/// The state of one offload feature.
#[derive(Clone, Copy, Default)]
pub(crate) struct FeatureState {
    pub(crate) is_on: bool,
    /// Whether the driver lets the feature be changed. `ethtool -k` marks the others as `[fixed]`.
    pub(crate) is_changeable: bool,
}

/// Returns the name of an interface as an ioctl takes it, or `None` if the interface does not exist.
pub(super) fn find_interface_name(
    ifindex: u32,
) -> io::Result<Option<[libc::c_char; libc::IFNAMSIZ]>> {
    let mut name = [0; libc::IFNAMSIZ];
    // SAFETY: the buffer has the `IFNAMSIZ` bytes that the function may write.
    if !unsafe { libc::if_indextoname(ifindex, name.as_mut_ptr()) }.is_null() {
        return Ok(Some(name));
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::ENXIO | libc::ENODEV) => Ok(None),
        _ => Err(error),
    }
}

impl InterfaceFeatures {
    /// Opens the features of an interface in this thread's network namespace. Returns `None` if the
    /// interface does not exist.
    pub(crate) fn open(ifindex: u32) -> io::Result<Option<Self>> {
        let Some(ethtool) = Ethtool::open(ifindex)? else {
            return Ok(None);
        };
        let mut features = Self {
            ethtool,
            names: Vec::new(),
        };
        features.names = features.read_names()?;
        Ok(Some(features))
    }

    /// Returns the state of the feature `name`. A feature that the kernel does not know is off.
    pub(crate) fn read_state(&self, name: &str) -> io::Result<FeatureState> {
        let Some((block, mask)) = self.find_block_and_mask(name) else {
            return Ok(FeatureState::default());
        };
        let blocks = self.count_feature_blocks();
        let mut request = vec![ETHTOOL_GFEATURES, blocks as u32];
        // Each block has the words `available`, `requested`, `active` and `never_changed`.
        request.resize(2 + 4 * blocks, 0);
        // SAFETY: the request has room for the number of blocks that it states.
        unsafe { self.ethtool.send_request(&mut request) }?;
        Ok(FeatureState {
            is_changeable: request[2 + 4 * block] & mask != 0,
            is_on: request[2 + 4 * block + 2] & mask != 0,
        })
    }

    /// Asks the driver to turn the features `names` on or off, all in one step. The driver may
    /// decline without an error.
    pub(crate) fn request_features_on_or_off(&self, names: &[&str], is_on: bool) -> io::Result<()> {
        let blocks = self.count_feature_blocks();
        let mut request = vec![ETHTOOL_SFEATURES, blocks as u32];
        // Each block has the words `valid` and `requested`.
        request.resize(2 + 2 * blocks, 0);
        for (block, mask) in names
            .iter()
            .filter_map(|name| self.find_block_and_mask(name))
        {
            request[2 + 2 * block] |= mask;
            request[2 + 2 * block + 1] |= if is_on { mask } else { 0 };
        }
        // SAFETY: the request has the number of blocks that it states.
        unsafe { self.ethtool.send_request(&mut request) }
    }

    fn read_names(&self) -> io::Result<Vec<String>> {
        // The words are the command, padding, a 64-bit mask of string sets and the set's length.
        let mut info = [ETHTOOL_GSSET_INFO, 0, 1 << ETH_SS_FEATURES, 0, 0];
        // SAFETY: the request has room for the length of the one set in its mask.
        unsafe { self.ethtool.send_request(&mut info) }?;
        let [.., count] = info;
        let mut request = vec![ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count];
        request.resize(3 + count as usize * STRING_WORDS, 0);
        // SAFETY: the request has room for all features, whose number is fixed for a kernel.
        unsafe { self.ethtool.send_request(&mut request) }?;
        Ok(request[3..]
            .chunks(STRING_WORDS)
            .map(decode_string)
            .collect())
    }

    /// Returns the number of blocks in an ethtool feature request. Each block has the bits of 32
    /// features.
    fn count_feature_blocks(&self) -> usize {
        self.names.len().div_ceil(32)
    }

    fn find_block_and_mask(&self, name: &str) -> Option<(usize, u32)> {
        let position = self.names.iter().position(|known| known == name)?;
        Some((position / 32, 1 << (position % 32)))
    }
}

/// Turns large receive offload off on an interface, as the kernel does when forwarding is turned on. The
/// packets that a card has merged cannot be sent on. Returns whether it was on.
///
/// # Errors
///
/// Fails if the driver rejects a request.
pub(crate) fn disable_lro(ifindex: u32) -> io::Result<bool> {
    const LRO: &str = "rx-lro";
    match InterfaceFeatures::open(ifindex)? {
        Some(features) if features.read_state(LRO)?.is_on => {
            features.request_features_on_or_off(&[LRO], false)?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

fn decode_string(words: &[u32]) -> String {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    let name = CStr::from_bytes_until_nul(&bytes).unwrap_or_default();
    name.to_string_lossy().into_owned()
}

impl Ethtool {
    /// Prepares requests about an interface in this thread's network namespace. Returns `None` if the
    /// interface does not exist.
    pub(super) fn open(ifindex: u32) -> io::Result<Option<Self>> {
        let socket = UnixDatagram::unbound()?;
        Ok(find_interface_name(ifindex)?.map(|interface| Self { socket, interface }))
    }

    /// Returns the name of the interface's driver.
    pub(super) fn read_driver_name(&self) -> io::Result<String> {
        let mut request = [0; DRIVER_INFO_WORDS];
        request[0] = ETHTOOL_GDRVINFO;
        // SAFETY: the request has the size of the structure.
        unsafe { self.send_request(&mut request) }?;
        Ok(decode_string(&request[1..=STRING_WORDS]))
    }

    /// Returns the speed of the link in Mbit/s, or `None` if the driver does not know it.
    pub(super) fn read_speed_mbps(&self) -> io::Result<Option<u32>> {
        let mut request = [0; LINK_SETTINGS_WORDS];
        request[0] = ETHTOOL_GSET;
        // SAFETY: the request has the size of the structure.
        unsafe { self.send_request(&mut request) }?;
        // The fields `speed` and `speed_hi` are the first halves of their words.
        let [low, high] = [request[3], request[7]].map(|word| {
            let [first, second, ..] = word.to_ne_bytes();
            u32::from(u16::from_ne_bytes([first, second]))
        });
        Ok(Some(high << 16 | low).filter(|speed| !matches!(*speed, 0 | u32::MAX)))
    }

    /// Sends an ethtool request, which the kernel overwrites with its answer.
    ///
    /// # Safety
    ///
    /// `request` must be large enough for everything that its command reads and writes.
    unsafe fn send_request(&self, request: &mut [u32]) -> io::Result<()> {
        let mut ifreq = libc::ifreq {
            ifr_name: self.interface,
            ifr_ifru: libc::__c_anonymous_ifr_ifru {
                ifru_data: request.as_mut_ptr().cast(),
            },
        };
        let socket = self.socket.as_raw_fd();
        // SAFETY: `ifreq` and `request` outlive the call, and the caller guarantees the size.
        match unsafe { libc::ioctl(socket, libc::SIOCETHTOOL as _, &raw mut ifreq) } {
            ..0 => Err(io::Error::last_os_error()),
            _ => Ok(()),
        }
    }
}
