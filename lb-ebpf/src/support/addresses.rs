//! Checks whether an IP address is one that Naru handles, such as a VIP. A Bloom filter rules out most
//! others without a hash map lookup.

use lb_common::{Addr, AddressRoles, Family, Hook, filter, internal};

use crate::{
    maps::{ADDRESS_FILTER, ADDRESSES},
    support::block,
};

/// Returns whether the hook's Bloom filter proves that an address is unrelated to Naru.
#[inline(always)]
pub fn is_absent_from_address_bloom_filter(hook: Hook, addr: &Addr) -> bool {
    let (word, bit) = filter::bloom_filter_word_and_mask(hook, addr);
    // Every path gives the word a value. With `is_some_and`, LLVM tests the bit before it looks at the `Option`,
    // and the verifiers of Linux 6.1 and 6.12 refuse that read of an uninitialised register.
    block::read_element(&ADDRESS_FILTER, word).unwrap_or(u64::MAX) & bit == 0
}

/// Returns whether `addr` has a frontend for external clients.
#[inline(always)]
pub fn is_virtual_ip(addr: &Addr) -> bool {
    !is_absent_from_address_bloom_filter(Hook::TcIngress, addr)
        // SAFETY: the value is one word, so it cannot be torn.
        && unsafe { ADDRESSES.get(addr) }.is_some_and(|roles| roles.contains(AddressRoles::VIP))
}

/// Returns whether `addr` is in 127.0.0.0/8, or is ::1.
#[inline(always)]
pub fn is_loopback(addr: &Addr) -> bool {
    match addr.family() {
        Family::V4 => addr.v4_word().to_ne_bytes()[0] == 127,
        Family::V6 => addr.nonzero_if_different(&Addr::loopback(Family::V6)) == 0,
    }
}

/// Returns whether these are the addresses that NAT gives a request to a backend on a loopback address. The
/// destination alone would also match the reply to a forged client.
#[inline(always)]
pub fn is_translated_for_loopback_backend(src: &Addr, dst: &Addr) -> bool {
    is_loopback(dst)
        && (is_loopback(src)
            || src.nonzero_if_different(&internal::snat_addr_for_loopback_backends(dst.family()))
                == 0)
}
