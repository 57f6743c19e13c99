//! Checks whether an IP address is one that Naru handles, such as a VIP. A Bloom filter rules out most
//! others without a hash map lookup.

use lb_common::{Addr, AddressRoles, Hook, filter};

use crate::{
    maps::{ADDRESS_FILTER, ADDRESSES},
    support::block,
};

/// Returns whether the hook's Bloom filter proves that an address is unrelated to Naru.
#[inline(always)]
pub fn is_absent_from_address_bloom_filter(hook: Hook, addr: &Addr) -> bool {
    let (word, bit) = filter::bloom_filter_word_and_mask(hook, addr);
    block::read_element(&ADDRESS_FILTER, word).is_some_and(|word| word & bit == 0)
}

/// Returns whether `addr` has a frontend for external clients.
#[inline(always)]
pub fn is_virtual_ip(addr: &Addr) -> bool {
    !is_absent_from_address_bloom_filter(Hook::TcIngress, addr)
        // SAFETY: the value is one word, so it cannot be torn.
        && unsafe { ADDRESSES.get(addr) }.is_some_and(|roles| roles.contains(AddressRoles::VIP))
}
