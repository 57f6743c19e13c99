//! Addresses of Services: allocation from pools, DHCP leases, and IPv6 prefixes.

pub(super) mod assign;
pub(super) mod dhcp;
pub(super) mod prefixes;
pub(super) mod unusable;
