//! Checks the parsers of the kernel's notifications, conntrack entries and BTF on arbitrary bytes.

use super::{
    connections::parse_conntrack_entry, events::NetworkChanges, netfilter::Attributes,
    route_watch::RouteWatch,
};
use crate::btf::{add_context_tags_to_btf, find_member_offsets};

/// Reads `bytes` as a datagram of rtnetlink, as a conntrack entry and as BTF. Asserts that tagged BTF is still BTF.
pub fn check_kernel_answer(bytes: &[u8]) {
    let _ = NetworkChanges::from_datagram(bytes, &[7].into(), &RouteWatch::default());
    let _ = parse_conntrack_entry(Attributes(bytes));
    let _ = find_member_offsets(bytes, "sk_buff", ["tc_index", "hash"]);
    if let Some(tagged) = add_context_tags_to_btf(bytes) {
        assert!(add_context_tags_to_btf(&tagged).is_some());
    }
}
