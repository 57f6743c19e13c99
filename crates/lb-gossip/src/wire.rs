//! The format of the datagrams on the gossip port.
//!
//! ```text
//! HMAC tag (32) │ body │ kind (1) │ sender │ sent_at (8) │ echo (8) │ trailer length (1) │ magic (4)
//! ```
//!
//! A receiver skips any further bytes before the trailer's length, so that another release can have more fields.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use chitchat::{ChitchatId, ChitchatMessage, Deserializable, Serializable};
use nix::libc::{
    BPF_ABS, BPF_ADD, BPF_ALU, BPF_B, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LEN, BPF_MISC,
    BPF_RET, BPF_SUB, BPF_TAX, BPF_X, sock_filter,
};
use sha2::{Digest, Sha256};

use super::key::TAG_LEN;

/// Maximum payload of a UDP datagram over IPv4, in bytes.
pub(super) const MAX_DATAGRAM_LEN: usize = 65_507;
/// The last bytes of a datagram that has a trailer. The last byte is the format's version.
const MAGIC: [u8; 4] = *b"nru\x02";
/// Minimum length in bytes of a gossip message that is compressed. A digest shrinks to about a fifth.
const MIN_COMPRESSED_LEN: usize = 400;
/// The fastest regular compression level of zstd.
const COMPRESSION_LEVEL: i32 = 1;

/// The codes of the message kinds. Released codes never change.
mod kind {
    pub(super) const GOSSIP: u8 = 0;
    pub(super) const COMPRESSED_GOSSIP: u8 = 1;
    pub(super) const CHALLENGE: u8 = 2;
    pub(super) const PING: u8 = 3;
    pub(super) const ACK: u8 = 4;
    pub(super) const PING_REQUEST: u8 = 5;
    pub(super) const RELAYED_ACK: u8 = 6;
    pub(super) const SUSPECT: u8 = 7;
    pub(super) const GROUP_FULL: u8 = 8;
    pub(super) const PAYLOAD: u8 = 9;
    pub(super) const SEGMENT: u8 = 10;
}

/// The content of a datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum Message {
    /// A step of chitchat's exchange of members and their state.
    Gossip(ChitchatMessage),
    /// The reply to a datagram that has failed the replay check. Its trailer has a current timestamp,
    /// which the other node can echo in a retry.
    Challenge,
    /// A message of the failure detector.
    Control(FailureDetectorMessage),
    /// A message from one agent to another, which membership does not interpret.
    Payload(Vec<u8>),
    /// A part of gossip that does not fit into one packet.
    Segment(Segment),
}

/// One piece of a gossip message that is split over several datagrams to avoid IP fragmentation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    pub(super) message_id: u64,
    /// The type code of the message that this segment is a part of.
    pub(super) kind: u8,
    pub(super) index: u8,
    pub(super) count: u8,
    pub(super) bytes: Vec<u8>,
}

/// A message of the failure detector. Peers are named by their gossip addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum FailureDetectorMessage {
    /// Asks for an [`Self::Ack`]. `requester` is the member that has asked for this ping, if any.
    Ping { requester: Option<SocketAddr> },
    /// Answers a ping, and repeats its `requester`.
    Ack {
        responder: PingResponder,
        requester: Option<SocketAddr>,
    },
    /// Asks the receiver to ping `target`, which the sender does not reach.
    PingRequest { target: SocketAddr },
    /// Reports that `target` has answered a requested ping.
    RelayedAck {
        responder: PingResponder,
        target: SocketAddr,
    },
    /// Reports that `target` has stopped answering. The receiver checks that itself.
    Suspect { target: SocketAddr },
    /// Refuses a new member, because the group has reached its maximum size.
    GroupFull,
}

/// Identifies the agent that has answered a ping, and gives the version of its gossiped state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PingResponder {
    pub(super) incarnation_hash: IncarnationHash,
    /// The version of the agent's gossiped state.
    pub(super) state_version: u64,
}

/// A hash of a node's name and generation, which identifies one run of its agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IncarnationHash(pub(super) u64);

/// The fields that name a datagram's sender and prove that the datagram is fresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AntiReplayTrailer {
    /// The sender's gossip address. It is repeated here because the HMAC tag does not cover the source
    /// address in the IP header.
    pub(super) sender: SocketAddr,
    /// The send time in microseconds, on the sender's private clock, which starts at a random value.
    pub(super) sent_at: u64,
    /// The latest timestamp (`sent_at`) that the sender has accepted from the receiver, or 0 if there
    /// is none. The receiver uses it to detect replays.
    pub(super) echoed_timestamp: u64,
}

/// An authenticated datagram whose body has not been decoded yet.
pub struct Envelope<'a> {
    /// The sender's address and anti-replay timestamps.
    pub trailer: AntiReplayTrailer,
    kind: u8,
    body: &'a [u8],
}

impl IncarnationHash {
    pub(super) fn for_member(id: &ChitchatId) -> Self {
        let digest: [u8; 32] = Sha256::digest(id.serialize_to_vec()).into();
        let [a, b, c, d, e, f, g, h, ..] = digest;
        Self(u64::from_le_bytes([a, b, c, d, e, f, g, h]))
    }
}

/// Appends `message` and `trailer` to `datagram`.
pub fn encode_message(message: &Message, trailer: AntiReplayTrailer, datagram: &mut Vec<u8>) {
    let kind = encode_body(message, datagram);
    encode_trailer(kind, trailer, datagram);
}

/// Appends the encoded body of `message` to `datagram`, and returns the type code for the trailer.
pub(super) fn encode_body(message: &Message, datagram: &mut Vec<u8>) -> u8 {
    match message {
        Message::Gossip(gossip) => {
            let plain = gossip.serialize_to_vec();
            let compressed = (plain.len() >= MIN_COMPRESSED_LEN)
                .then(|| zstd::bulk::compress(&plain, COMPRESSION_LEVEL).ok())
                .flatten();
            let (kind, body) = match compressed {
                Some(compressed) if compressed.len() < plain.len() => {
                    (kind::COMPRESSED_GOSSIP, compressed)
                }
                _ => (kind::GOSSIP, plain),
            };
            datagram.extend(body);
            kind
        }
        Message::Challenge => kind::CHALLENGE,
        Message::Control(control) => encode_failure_detector_message(*control, datagram),
        Message::Payload(payload) => {
            datagram.extend(payload);
            kind::PAYLOAD
        }
        Message::Segment(segment) => {
            segment.message_id.serialize(datagram);
            datagram.extend([segment.kind, segment.index, segment.count]);
            datagram.extend(&segment.bytes);
            kind::SEGMENT
        }
    }
}

pub(super) fn encode_trailer(kind: u8, trailer: AntiReplayTrailer, datagram: &mut Vec<u8>) {
    let trailer_start = datagram.len();
    datagram.push(kind);
    trailer.sender.serialize(datagram);
    trailer.sent_at.serialize(datagram);
    trailer.echoed_timestamp.serialize(datagram);
    datagram.push((datagram.len() - trailer_start) as u8);
    datagram.extend(MAGIC);
}

/// Appends the fields of a failure detector message to `datagram`, and returns the code of its message
/// kind.
fn encode_failure_detector_message(control: FailureDetectorMessage, datagram: &mut Vec<u8>) -> u8 {
    let (kind, responder, address) = match control {
        FailureDetectorMessage::Ping { requester } => (kind::PING, None, requester),
        FailureDetectorMessage::Ack {
            responder,
            requester,
        } => (kind::ACK, Some(responder), requester),
        FailureDetectorMessage::PingRequest { target } => (kind::PING_REQUEST, None, Some(target)),
        FailureDetectorMessage::RelayedAck { responder, target } => {
            (kind::RELAYED_ACK, Some(responder), Some(target))
        }
        FailureDetectorMessage::Suspect { target } => (kind::SUSPECT, None, Some(target)),
        FailureDetectorMessage::GroupFull => (kind::GROUP_FULL, None, None),
    };
    if let Some(responder) = responder {
        responder.incarnation_hash.0.serialize(datagram);
        responder.state_version.serialize(datagram);
    }
    if let Some(address) = address {
        address.serialize(datagram);
    }
    kind
}

/// Returns a classic BPF program that yields 1 for the datagram of an [`FailureDetectorMessage::Ack`] without a
/// requester, and 0 for any other.
pub(super) fn assemble_answer_filter() -> [sock_filter; 10] {
    /// The offset of the kind in such a datagram, behind the tag and a [`PingResponder`].
    const KIND_OFFSET: u32 = (TAG_LEN + 2 * size_of::<u64>()) as u32;
    let encode = |code: u32, k: u32, jf: u8| sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    [
        // X becomes the offset of the trailer's length, at which the trailer ends.
        encode(BPF_LD | BPF_LEN, 0, 0),
        encode(BPF_ALU | BPF_SUB, MAGIC.len() as u32 + 1, 0),
        encode(BPF_MISC | BPF_TAX, 0, 0),
        encode(BPF_LD | BPF_B | BPF_IND, 0, 0),
        encode(BPF_ALU | BPF_ADD, KIND_OFFSET, 0),
        encode(BPF_JMP | BPF_JEQ | BPF_X, 0, 3),
        encode(BPF_LD | BPF_B | BPF_ABS, KIND_OFFSET, 0),
        encode(BPF_JMP | BPF_JEQ, kind::ACK.into(), 1),
        encode(BPF_RET, 1, 0),
        encode(BPF_RET, 0, 0),
    ]
}

impl<'a> Envelope<'a> {
    /// Splits the bytes that follow a datagram's HMAC tag into the message body and the anti-replay
    /// trailer.
    pub fn split_datagram(bytes: &'a [u8]) -> anyhow::Result<Self> {
        let rest = bytes.strip_suffix(&MAGIC).context("no trailer")?;
        let (&trailer_len, rest) = rest.split_last().context("no trailer length")?;
        let body_len = rest.len().checked_sub(trailer_len.into());
        let (body, trailer) = rest.split_at(body_len.context("truncated trailer")?);
        let (&kind, mut fields) = trailer.split_first().context("empty trailer")?;
        let trailer = AntiReplayTrailer {
            sender: SocketAddr::deserialize(&mut fields)?,
            sent_at: u64::deserialize(&mut fields)?,
            echoed_timestamp: u64::deserialize(&mut fields)?,
        };
        Ok(Self {
            trailer,
            kind,
            body,
        })
    }

    /// Returns a copy of this envelope with the `kind` and `body` of a message that was reassembled
    /// from segments.
    pub(super) const fn with_body<'b>(&self, kind: u8, body: &'b [u8]) -> Envelope<'b> {
        Envelope {
            trailer: self.trailer,
            kind,
            body,
        }
    }

    pub(super) const fn is_anti_replay_challenge(&self) -> bool {
        self.kind == kind::CHALLENGE
    }

    /// Decodes the body. Returns `None` for a kind of message that a later release has added.
    pub fn decode_message(&self) -> anyhow::Result<Option<Message>> {
        let body = &mut { self.body };
        let read_responder = |body: &mut &[u8]| {
            anyhow::Ok(PingResponder {
                incarnation_hash: IncarnationHash(u64::deserialize(body)?),
                state_version: u64::deserialize(body)?,
            })
        };
        let read_requester = |body: &mut &[u8]| {
            let address = (!body.is_empty()).then(|| SocketAddr::deserialize(body));
            address.transpose()
        };
        let control = match self.kind {
            kind::GOSSIP => return decode_gossip(body).map(Some),
            kind::COMPRESSED_GOSSIP => {
                let plain = zstd::bulk::decompress(body, MAX_DATAGRAM_LEN)?;
                return decode_gossip(&plain).map(Some);
            }
            kind::CHALLENGE => return Ok(Some(Message::Challenge)),
            kind::PAYLOAD => return Ok(Some(Message::Payload(body.to_vec()))),
            kind::SEGMENT => {
                let message_id = u64::deserialize(body)?;
                let (&[kind, index, count], bytes) =
                    body.split_first_chunk().context("truncated segment")?;
                return Ok(Some(Message::Segment(Segment {
                    message_id,
                    kind,
                    index,
                    count,
                    bytes: bytes.to_vec(),
                })));
            }
            kind::PING => FailureDetectorMessage::Ping {
                requester: read_requester(body)?,
            },
            kind::ACK => FailureDetectorMessage::Ack {
                responder: read_responder(body)?,
                requester: read_requester(body)?,
            },
            kind::PING_REQUEST => FailureDetectorMessage::PingRequest {
                target: SocketAddr::deserialize(body)?,
            },
            kind::RELAYED_ACK => FailureDetectorMessage::RelayedAck {
                responder: read_responder(body)?,
                target: SocketAddr::deserialize(body)?,
            },
            kind::SUSPECT => FailureDetectorMessage::Suspect {
                target: SocketAddr::deserialize(body)?,
            },
            kind::GROUP_FULL => FailureDetectorMessage::GroupFull,
            _ => return Ok(None),
        };
        Ok(Some(Message::Control(control)))
    }
}

fn decode_gossip(mut bytes: &[u8]) -> anyhow::Result<Message> {
    // chitchat reads the type of a message without checking the length.
    if bytes.len() < 4 {
        bail!("truncated gossip message");
    }
    ChitchatMessage::deserialize(&mut bytes).map(Message::Gossip)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode_with_test_trailer(message: &Message) -> (Vec<u8>, AntiReplayTrailer) {
        let trailer = AntiReplayTrailer {
            sender: "192.0.2.1:7947".parse().unwrap(),
            sent_at: 0x0102,
            echoed_timestamp: 0x0304,
        };
        let mut datagram = Vec::new();
        encode_message(message, trailer, &mut datagram);
        (datagram, trailer)
    }

    #[test]
    fn every_kind_of_message_keeps_its_encoding_and_survives_a_round_trip() {
        let target: SocketAddr = "192.0.2.2:7947".parse().unwrap();
        let responder = PingResponder {
            incarnation_hash: IncarnationHash(5),
            state_version: 6,
        };
        let requester = Some(target);
        let controls = [
            (FailureDetectorMessage::Ping { requester: None }, "03"),
            (
                FailureDetectorMessage::Ping { requester },
                "04c00002020b1f03",
            ),
            (
                FailureDetectorMessage::Ack {
                    responder,
                    requester: None,
                },
                "0500000000000000060000000000000004",
            ),
            (
                FailureDetectorMessage::PingRequest { target },
                "04c00002020b1f05",
            ),
            (
                FailureDetectorMessage::RelayedAck { responder, target },
                "0500000000000000060000000000000004c00002020b1f06",
            ),
            (
                FailureDetectorMessage::Suspect { target },
                "04c00002020b1f07",
            ),
            (FailureDetectorMessage::GroupFull, "08"),
        ];
        let controls = controls.map(|(control, hex)| (Message::Control(control), hex));
        let segment = Segment {
            message_id: 7,
            kind: 1,
            index: 2,
            count: 3,
            bytes: vec![0xab],
        };
        let others = [
            (Message::Gossip(ChitchatMessage::BadCluster), "53b0000300"),
            (Message::Challenge, "02"),
            (Message::Payload(vec![0xab]), "ab09"),
            (Message::Segment(segment), "0700000000000000010203ab0a"),
        ];
        for (message, body_and_kind) in controls.into_iter().chain(others) {
            let (datagram, trailer) = encode_with_test_trailer(&message);
            let hex: String = datagram.iter().map(|byte| format!("{byte:02x}")).collect();
            let fields = "04c00002010b1f02010000000000000403000000000000";
            assert_eq!(hex, format!("{body_and_kind}{fields}186e727502"));
            let envelope = Envelope::split_datagram(&datagram).unwrap();
            assert_eq!(envelope.trailer, trailer);
            assert_eq!(envelope.decode_message().unwrap(), Some(message));
        }
    }

    #[test]
    fn the_byte_of_flags_that_978c2df5_adds_to_a_trailer_is_skipped() {
        let (mut datagram, trailer) = encode_with_test_trailer(&Message::Challenge);
        let length_at = datagram.len() - MAGIC.len() - 1;
        datagram[length_at] += 1;
        datagram.insert(length_at, 1);
        let envelope = Envelope::split_datagram(&datagram).unwrap();
        assert_eq!(envelope.trailer, trailer);
        assert_eq!(envelope.decode_message().unwrap(), Some(Message::Challenge));
    }

    proptest! {
        #[test]
        fn decoding_an_arbitrary_body_of_any_kind_does_not_panic(
            kind in 0..12_u8,
            gossip_type in prop::option::of(0..4_u8),
            bytes in prop::collection::vec(any::<u8>(), 0..64),
        ) {
            let header = gossip_type.into_iter().flat_map(|code| [0x53, 0xb0, 0, code]);
            let body: Vec<u8> = header.chain(bytes).collect();
            let (_, trailer) = encode_with_test_trailer(&Message::Challenge);
            let _ = Envelope { trailer, kind, body: &body }.decode_message();
            let _ = Envelope::split_datagram(&[&body[..], &MAGIC].concat());
        }
    }
}
