//! Reads and writes the map `AGENT_BLOCK` through the memory that the program uses.
#![allow(unsafe_code, reason = "memory shared with the kernel")]

use std::os::fd::AsFd as _;

use lb_common::AgentBlock;
use memmap2::{MmapMut, MmapOptions};

use super::program::PinDir;

/// A mapping of the block. No program may run while a reference into it lives.
pub(crate) struct MappedAgentBlock(MmapMut);

impl MappedAgentBlock {
    pub(crate) fn open(pins: &PinDir) -> Self {
        let map = pins.open_map_data(&pins.agent_maps_dir().join("AGENT_BLOCK").to_string_lossy());
        // SAFETY: the kernel writes the memory only while the test runs a program.
        let mapping = unsafe {
            MmapOptions::new()
                .len(size_of::<AgentBlock>())
                .map_mut(&map.fd().as_fd())
        };
        Self(mapping.expect("cannot mmap the map"))
    }

    /// Returns the words of the block, which starts with the settings.
    pub(crate) fn words_mut(&mut self) -> &mut [u64] {
        // SAFETY: any bit pattern is a valid word, and the mapping starts at a page.
        unsafe { self.0.align_to_mut() }.1
    }
}
