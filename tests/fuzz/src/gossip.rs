//! Checks the decoders of the input from other nodes on arbitrary bytes. The HMAC tag is left out,
//! because no mutation would get past it.

use std::time::Duration;

use lb_gossip::wire::{Envelope, Message, encode_message};
use lb_group::member::MemberState;
use lb_ipam::PeerAllocations;
use naru::agent::replication_protocol::{self as replication, Datagram};

/// Decodes `bytes` as a gossip datagram, as a member's state and as a datagram of flow replication.
pub fn check_gossip_input(bytes: &[u8]) {
    check_gossip_datagram(bytes);
    check_member_state(&String::from_utf8_lossy(bytes));
    check_replication_datagram(bytes);
}

fn check_gossip_datagram(bytes: &[u8]) {
    let Ok(envelope) = Envelope::split_datagram(bytes) else {
        return;
    };
    assert!(bytes.ends_with(b"nru\x02"));
    let Ok(Some(message)) = envelope.decode_message() else {
        return;
    };
    // chitchat can encode only the deltas that it has built itself.
    if matches!(message, Message::Gossip(_)) {
        return;
    }
    let trailer = envelope.trailer;
    let mut encoded = Vec::new();
    encode_message(&message, trailer, &mut encoded);
    assert!(encoded.len() <= bytes.len());
    let reopened = Envelope::split_datagram(&encoded).expect("a valid trailer");
    assert_eq!(reopened.trailer, trailer);
    if let Message::Payload(payload) = &message {
        check_replication_datagram(payload);
    }
    assert_eq!(reopened.decode_message().ok(), Some(Some(message)));
}

/// Reads each line of `text` as a gossip key, a space and a value.
fn check_member_state(text: &str) {
    let pairs = text
        .lines()
        .map(|line| line.split_once(' ').unwrap_or((line, "")));
    let state = MemberState::from_key_values(pairs);
    let encoded = state.to_key_values();
    let encoded = encoded.iter().map(|(key, value)| (&**key, &**value));
    assert_eq!(MemberState::from_key_values(encoded), state);

    // An unreadable allocation is reported, and costs no other one.
    let allocations = &state.address_allocations;
    let (merged, errors) = PeerAllocations::new([("peer", allocations)].into_iter());
    let (configured, unconfigured) = (
        &allocations.of_configured_services,
        &allocations.of_unconfigured_services,
    );
    let handled = merged.ledger().entries().count() + errors.len();
    assert!(handled >= configured.len().max(unconfigured.len()));
    assert!(handled <= configured.len() + unconfigured.len());
}

fn check_replication_datagram(bytes: &[u8]) {
    let Some(datagram) = replication::decode_datagram(bytes) else {
        return;
    };
    let encoded = match &datagram {
        Datagram::Load(flow_count) => replication::encode_load(*flow_count),
        Datagram::Ack(id, epoch) => replication::encode_ack(*id, *epoch),
        Datagram::Updates(id, updates) => {
            // A truncated entry invalidates the datagram, which is then sent again.
            assert_eq!(
                replication::decode_datagram(&bytes[..bytes.len() - 1]),
                None
            );
            let mut encoded = replication::encode_updates_header(*id);
            for update in updates {
                let start = encoded.len();
                replication::append_update(&mut encoded, update);
                assert!(encoded.len() - start <= replication::MAX_UPDATE_LEN);
                // A replica that has expired stays expired, whatever its timer holds.
                let [is_alive, is_alive_later] = [0, 60].map(|secs| {
                    update
                        .1
                        .and_then(|replica| replica.with_added_idle_time(Duration::from_secs(secs)))
                        .is_some()
                });
                assert!(is_alive || !is_alive_later);
            }
            encoded
        }
    };
    assert!(encoded.len() <= bytes.len());
    assert_eq!(replication::decode_datagram(&encoded), Some(datagram));
}
