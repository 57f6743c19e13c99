//! Downloads and unpacks Debian kernels for virtual machines, and builds the initramfs that boots
//! them.

pub(super) mod initramfs;
pub(super) mod kernel_cache;
mod mirror;
pub(super) mod series;
