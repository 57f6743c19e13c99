//! Checks the agent's parsers of ARP and NDP on arbitrary frames.

use lb_model::Mac;

use crate::{arp, ndp};

const OWN_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

/// Asserts that a frame names no sender that cannot exist, and that the sender's own announcement names it again.
pub fn check_neighbour_frame(frame: &[u8]) {
    if let Some((mac, ip)) = arp::parse_sender(OWN_MAC, frame) {
        assert!(mac.is_unicast() && !ip.is_unspecified());
        for announcement in arp::build_announcement(mac, ip) {
            assert_eq!(arp::parse_sender(OWN_MAC, &announcement), Some((mac, ip)));
        }
    }
    if let Some((mac, ip)) = ndp::parse_sender(OWN_MAC, frame) {
        assert!(mac.is_unicast() && !ip.is_unspecified());
        let announcement = ndp::build_announcement(mac, ip, false);
        assert_eq!(ndp::parse_sender(OWN_MAC, &announcement), Some((mac, ip)));
    }
}
