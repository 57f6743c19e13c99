//! The running kernel: its features, and the system calls that aya does not offer.

pub(super) mod btf;
pub(super) mod drivers;
pub(super) mod ethtool;
pub(super) mod features;
pub(super) mod multicast;
pub(super) mod preflight;
pub(super) mod promiscuous;
pub(super) mod syscall;
pub(super) mod tc_mechanism;
pub(super) mod xtables;
