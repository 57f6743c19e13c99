//! Tests the samples of clients' attempts: which packets start one, and which count as repeats.

use std::{net::SocketAddr, time::Duration};

use crate::prelude::*;

/// A pause after which a packet is in a later tick, and counts as a repeat.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(1150);
/// A pause after which a backend gets its next sample.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(220);

/// Returns the repeats of the SYN and of the first data, for the attempt of a client.
fn read_repeats(node: &TestNode, client: u16) -> Option<(u8, u8)> {
    let port = V4.client_addr(client).parse::<SocketAddr>().unwrap().port();
    let attempts = node
        .datapath
        .stats()
        .read_sampled_connection_attempts()
        .unwrap();
    let mut samples = attempts.iter().map(|attempt| attempt.sample);
    let sample = samples.find(|sample| sample.tuple.src_port.get() == port)?;
    Some((
        sample.syn_retransmissions,
        sample.delayed_or_resent_first_data_count,
    ))
}

pub(crate) fn register_tests() {
    case("attempts: a burst of connections leaves slots for later samples").register(|| {
        let mut node = TestNode::new(&[rr_service(&[WEB_VIP], &[REMOTE])]);
        let counts = [0..64, 64..128].map(|clients| {
            for client in clients {
                node.send_unchecked(&V4.tcp_to_vip(client, SYN));
            }
            node.wait(SAMPLE_INTERVAL);
            node.datapath
                .stats()
                .read_sampled_connection_attempts()
                .unwrap()
                .len()
        });
        assert!(0 < counts[0] && counts[0] < counts[1], "{counts:?}");
    });
    case(
        "attempts: a repeated SYN and repeated first data are counted, and other segments are not",
    )
    .register(|| {
        let mut node = TestNode::new(&[rr_service(&[WEB_VIP], &[REMOTE])]);
        let segment = |client, flags, sequence_number| {
            V4.tcp_to_vip(client, flags)
                .with_tcp_header(flags, sequence_number, 0)
        };
        let data =
            |client, sequence_number| segment(client, ACK, sequence_number).with_payload(b"GET");
        let (unanswered, stalled, served) = (0, 2, 4);
        node.send_unchecked(&segment(unanswered, SYN, 1000));
        for client in [stalled, served] {
            node.wait(SAMPLE_INTERVAL);
            node.send_unchecked(&segment(client, SYN, 1000));
            node.send_unchecked(&data(client, 1001));
            assert_eq!(read_repeats(&node, client), Some((0, 0)));
        }
        node.wait(RETRANSMISSION_TIMEOUT);
        node.send_unchecked(&segment(unanswered, SYN, 1000));
        node.send_unchecked(&data(stalled, 1001));
        node.send_unchecked(&segment(served, ACK, 1001));
        node.send_unchecked(&data(served, 1004));
        assert_eq!(read_repeats(&node, unanswered), Some((1, 0)));
        assert_eq!(read_repeats(&node, stalled), Some((0, 1)));
        assert_eq!(read_repeats(&node, served), Some((0, 0)));
    });
}
