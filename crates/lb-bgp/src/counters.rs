//! Counts the messages that a BGP session has sent and received.

use lb_model::BgpMessageCountsByType;

use super::parse::{KEEPALIVE, NOTIFICATION, OPEN, UPDATE};

pub(crate) fn count_message(counts: &mut BgpMessageCountsByType, message_type: u8) {
    counts.total += 1;
    match message_type {
        OPEN => counts.opens += 1,
        UPDATE => counts.updates += 1,
        NOTIFICATION => counts.notifications += 1,
        KEEPALIVE => counts.keepalives += 1,
        _ => {}
    }
}
