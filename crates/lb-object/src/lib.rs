//! The compiled eBPF datapath object. Only binaries depend on this crate and pass the object to the
//! loader, so a change to the eBPF code does not recompile any library.

include!(concat!(env!("OUT_DIR"), "/object.rs"));

/// [`OBJECT`], compressed with zstd. The pages that the agent has read stay in its memory, so it embeds only this.
pub static COMPRESSED_OBJECT: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/object.zst"));
