//! Debian's kernels, downloaded and unpacked for virtual machines, and the RAM disk that
//! brings one up.

pub(super) mod initramfs;
pub(super) mod kernel_cache;
mod mirror;
pub(super) mod series;
