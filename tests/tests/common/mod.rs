//! Code shared by the `packet` and `model` test tiers: the network of the node under test, frame
//! construction and comparison, and access to the loaded BPF program.

pub(crate) mod agent_block;
#[allow(
    dead_code,
    reason = "only the tier `packet` hashes maps, and only `soak` counts keys"
)]
pub(crate) mod clear_maps;
pub(crate) mod frame;
pub(crate) mod node;
pub(crate) mod program;
pub(crate) mod variant;
pub(crate) mod veths;

/// Header field accessors and checksum arithmetic. Each tier uses only a subset. The fuzz targets
/// include the same file.
#[allow(dead_code)]
#[path = "../model/wire.rs"]
pub(crate) mod wire;
