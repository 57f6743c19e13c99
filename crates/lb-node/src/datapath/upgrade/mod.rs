//! Takes over from earlier releases, and leaves them what they can take over.

pub(super) mod abi;
pub(super) mod conversions;
pub(super) mod links;
