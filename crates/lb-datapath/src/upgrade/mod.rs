//! Takes over the maps and links of earlier releases in an upgrade, and keeps a downgrade to them
//! possible.

pub(super) mod abi;
pub(super) mod conversions;
pub(super) mod links;
