//! Checks the parsers of BGP, BFD and DHCP on arbitrary bytes.

use lb_bgp::{PeerMessage, bfd::ControlPacket, parse_message};
use lb_linux::dhcp::Reply;

/// Parses `stream` as the bytes of a BGP connection, up to the first invalid message.
pub fn check_bgp_stream(mut stream: &[u8]) {
    loop {
        let (message, length) = match parse_message(stream) {
            Ok(Some(parsed)) => parsed,
            Ok(None) => {
                assert!(
                    stream.len() < 4096,
                    "the parser waits for too long a message"
                );
                return;
            }
            Err(answer) => {
                assert!(matches!(answer.code.0, 1..=3) && answer.data.len() <= 2);
                return;
            }
        };
        assert_eq!(
            length,
            usize::from(u16::from_be_bytes([stream[16], stream[17]]))
        );
        // The result must not depend on how TCP splits the stream.
        for received in [18, length / 2, length - 1] {
            assert_eq!(parse_message(&stream[..received]), Ok(None));
        }
        let alone = parse_message(&stream[..length]);
        assert_eq!(alone, Ok(Some((message.clone(), length))));
        match message {
            PeerMessage::Open(open) => {
                assert!(!matches!(open.hold_time_secs, 1 | 2) && !open.router_id.is_unspecified());
                assert!(open.supports_four_octet_asn || open.asn <= u16::MAX.into());
            }
            // The router's text is printed on terminals and in logs.
            PeerMessage::Notification(notification) => {
                assert!(!notification.to_string().contains(char::is_control));
            }
            _ => {}
        }
        stream = &stream[length..];
    }
}

/// Parses `bytes` as a BFD control packet, and compares the result with RFC 5880 section 6.8.6.
pub fn check_bfd_packet(bytes: &[u8]) {
    let is_valid = bytes.len() >= 24
        && bytes[0] >> 5 == 1
        && (24..=bytes.len()).contains(&usize::from(bytes[3]))
        && bytes[2] != 0
        && bytes[1] & 0b101 == 0
        && bytes[4..8] != [0; 4]
        && (bytes[8..12] != [0; 4] || bytes[1] >> 6 <= 1);
    let packet = ControlPacket::parse(bytes);
    assert_eq!(packet.is_some(), is_valid);
    if let Some(packet) = packet {
        // The C bit, the length and the echo interval are not kept.
        let mut expected = [&bytes[..20], &[0; 4]].concat();
        (expected[1], expected[3]) = (bytes[1] & !0b1000, 24);
        assert_eq!(packet.to_bytes(), expected);
    }
}

/// Parses `bytes` as a DHCP server's reply. Padding and unknown options must change nothing.
pub fn check_dhcp_reply(bytes: &[u8]) {
    let reply = Reply::parse(bytes);
    let Some((header, options)) = bytes.split_at_checked(240) else {
        assert_eq!(reply, None);
        return;
    };
    assert!(reply.is_none() || header[0] == 2 && header.ends_with(&[99, 130, 83, 99]));
    // The value of the unknown option looks like a message type and an end option.
    let ignored = [0, 224, 4, 53, 1, 6, 255, 0];
    assert_eq!(Reply::parse(&[header, &ignored, options].concat()), reply);
}
