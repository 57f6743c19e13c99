//! The table that ends the firewall's questions on a kernel without netfilter BPF links, see [`lb_common::firewall`].
//! It matches nothing but questions. In nft's words:
//!
//! ```text
//! chain start, before all others    QUESTION th dport set th dport ^ 0xffff
//!                                   QUESTION socket …
//!                                   QUESTION th dport set th dport ^ 0xffff  meta pkttype set host
//!                                   FORWARD_QUESTION notrack  meta pkttype set host
//!                                   INQUIRY ip saddr . ip daddr . th sport . th dport != @sctp4 drop
//!                                   INQUIRY (invert two bytes of the destination)  socket …
//!                                   INQUIRY drop
//! chain end, behind the last stage  QUESTION meta l4proto sctp update @sctp4 { ip saddr . … }
//!                                   QUESTION (invert the first byte of the destination)  socket …
//!                                   QUESTION drop
//! ```
//!
//! People save `nft list ruleset` and load it at boot, so nft must print each rule in a form that it reads again. The
//! numbers are those of linux/netfilter/nf_tables.h.

use std::io;

use lb_common::{
    Protocol,
    firewall::{Asker, FORWARD_QUESTION_PRIORITY, SCTP_INQUIRY_PRIORITY},
};
use rtnetlink::{
    packet_core::{
        DefaultNla, Emitable, ErrorBuffer, NLA_F_NESTED, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE,
        NLM_F_REQUEST, NLMSG_ERROR, NetlinkBuffer, NetlinkHeader,
    },
    sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER},
};

use super::{
    client::list_rules,
    names::{ChainName, QUESTION_TABLE, TableFamily},
    packet::FilterStage,
};

const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const NEW_SET: u16 = 9;
const META_PRIORITY: u32 = 2;
const META_NFPROTO: u32 = 15;
const META_L4PROTO: u32 = 16;
const META_PKTTYPE: u32 = 19;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
/// `NFT_REG_1`, which holds every single value of these rules.
const REGISTER: u32 = 1;

/// The first register of 32 bits, where a concatenation begins.
const FIRST_KEY_REGISTER: u32 = 8;

/// The facts about an IP version that the rules contain.
struct IpVersion {
    number: u8,
    family: TableFamily,
    source_offset: u32,
    address_len: u32,
    /// nft's own number for the type of an address, by which it prints a set.
    address_type: u32,
}

const IP_VERSIONS: [IpVersion; 2] = [
    IpVersion {
        number: 4,
        family: TableFamily::Ip,
        source_offset: 12,
        address_len: 4,
        address_type: 7,
    },
    IpVersion {
        number: 6,
        family: TableFamily::Ip6,
        source_offset: 8,
        address_len: 16,
        address_type: 8,
    },
];

/// The type and the attributes of a request.
type Request = (u16, Vec<DefaultNla>);

/// The contents of one agent's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuestionTable {
    /// The agent.
    pub asker: Asker,
    /// The stage behind which the ordinary questions end.
    pub last_stage: FilterStage,
    /// Whether the agent asks forward questions too.
    pub has_forward_questions: bool,
}

/// A chain's name, its hook and priority, and the expressions of each of its rules.
type Chain = (&'static str, (u32, i32), Vec<Vec<DefaultNla>>);

impl QuestionTable {
    /// Returns whether the host has the table. A saved one that has been loaded may lack rules.
    ///
    /// # Errors
    ///
    /// Fails on a kernel without nftables.
    pub fn is_installed(self) -> io::Result<bool> {
        for (name, _, rules) in self.list_chains() {
            let chain = ChainName {
                family: TableFamily::Inet,
                table: name_table(self.asker),
                name: name.to_owned(),
            };
            if list_rules(&chain)?.len() < rules.len() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Creates or replaces the table in one transaction.
    ///
    /// # Errors
    ///
    /// Fails on a kernel without nftables or its `socket` expression.
    pub fn install(self) -> io::Result<()> {
        let table = || encode_name(1, &name_table(self.asker));
        let mut requests =
            Vec::from([NEW_TABLE, DELETE_TABLE, NEW_TABLE].map(|kind| (kind, vec![table()])));
        requests.extend((IP_VERSIONS.iter()).map(|version| {
            (
                NEW_SET,
                [table()].into_iter().chain(version.encode_set()).collect(),
            )
        }));
        for (name, (hook, priority), rules) in self.list_chains() {
            let hook = [
                encode_number(1, hook),
                encode_number(2, priority.cast_unsigned()),
            ];
            let chain = [
                encode_name(3, name),
                encode_nested(4, hook),
                encode_name(7, "filter"),
            ];
            requests.push((NEW_CHAIN, [table()].into_iter().chain(chain).collect()));
            requests.extend(rules.into_iter().map(|expressions| {
                (
                    NEW_RULE,
                    vec![table(), encode_name(2, name), encode_nested(4, expressions)],
                )
            }));
        }
        send_transaction(&requests)
    }

    fn list_chains(self) -> [Chain; 2] {
        let if_priority = |priority: u32, statements: &[&[DefaultNla]]| {
            let test = [
                encode_meta(1, META_PRIORITY),
                encode_equality(&priority.to_ne_bytes()),
            ];
            [&test[..], &statements.concat()].concat()
        };
        let if_question =
            |statements: &[&[DefaultNla]]| if_priority(self.asker.question_priority(), statements);
        let (invert_port, look_up) = (
            encode_inversion((TRANSPORT_HEADER, 2, 2)),
            encode_socket_lookup(),
        );
        let restore_type = [encode_constant(0), encode_meta(3, META_PKTTYPE)];
        let mut start = vec![
            if_question(&[&invert_port]),
            if_question(&[&look_up]),
            if_question(&[&invert_port, &restore_type]),
        ];
        if self.has_forward_questions {
            let notrack = [encode_expression("notrack", [])];
            start.push(if_priority(
                FORWARD_QUESTION_PRIORITY,
                &[&notrack, &restore_type],
            ));
        }
        let drop = encode_nested(2, [encode_nested(2, [encode_number(1, 0)])]);
        let drop = [encode_expression("immediate", [encode_number(1, 0), drop])];
        let is_sctp = [
            encode_meta(1, META_L4PROTO),
            encode_equality(&[Protocol::Sctp as u8]),
        ];
        // The API server has no SCTP, and its table must not drop the other agent's inquiries.
        let if_inquiry = |statements: &[&[DefaultNla]]| {
            (self.asker == Asker::Services).then(|| if_priority(SCTP_INQUIRY_PRIORITY, statements))
        };
        let mut end = Vec::new();
        for version in &IP_VERSIONS {
            let (set, key) = (encode_name(1, &version.name_set()), version.encode_key());
            // The operation 1 is NFT_DYNSET_OP_UPDATE, and the flag 1 is NFT_LOOKUP_F_INV.
            let update = [
                set.clone(),
                encode_number(3, 1),
                encode_number(4, FIRST_KEY_REGISTER),
            ];
            let is_missing = [
                set,
                encode_number(2, FIRST_KEY_REGISTER),
                encode_number(5, 1),
            ];
            start.extend(if_inquiry(&[
                &key,
                &[encode_expression("lookup", is_missing)],
                &drop,
            ]));
            start.extend(if_inquiry(&[
                &version.encode_inversion_of_destination(2),
                &look_up,
            ]));
            end.push(if_question(&[
                &is_sctp,
                &key,
                &[encode_expression("dynset", update)],
            ]));
            end.push(if_question(&[
                &version.encode_inversion_of_destination(1),
                &look_up,
            ]));
        }
        start.extend(if_inquiry(&[&drop]));
        end.push(if_question(&[&drop]));
        // Conntrack's defragmentation has the priority -400.
        [
            ("start", (0, -1000), start),
            ("end", self.last_stage.locate_end(), end),
        ]
    }
}

impl IpVersion {
    fn name_set(&self) -> String {
        format!("sctp{}", self.number)
    }

    /// Encodes the set of the addresses and ports of the SCTP questions that the last second has admitted.
    fn encode_set(&self) -> [DefaultNla; 7] {
        const TIMEOUT_AND_EVAL: u32 = 0x10 | 0x20;
        const PORT_TYPE: u32 = 13;
        const CAPACITY: u32 = 1 << 16;
        const TIMEOUT_MS: u64 = 1000;
        let types = [self.address_type, self.address_type, PORT_TYPE, PORT_TYPE];
        [
            encode_name(2, &self.name_set()),
            encode_number(3, TIMEOUT_AND_EVAL),
            encode_number(
                4,
                types
                    .into_iter()
                    .fold(0, |concatenation, next| concatenation << 6 | next),
            ),
            encode_number(5, 2 * self.address_len + 8),
            encode_nested(9, [encode_number(1, CAPACITY)]),
            encode_number(10, self.number.into()),
            DefaultNla::new(11, TIMEOUT_MS.to_be_bytes().to_vec()),
        ]
    }

    /// Encodes the test of this version, and the loads of a key of its set.
    fn encode_key(&self) -> Vec<DefaultNla> {
        let (offset, len) = (self.source_offset, self.address_len);
        let fields = [
            (NETWORK_HEADER, offset, len),
            (NETWORK_HEADER, offset + len, len),
            (TRANSPORT_HEADER, 0, 2),
            (TRANSPORT_HEADER, 2, 2),
        ];
        let mut expressions = vec![
            encode_meta(1, META_NFPROTO),
            encode_equality(&[self.family as u8]),
        ];
        let mut register = FIRST_KEY_REGISTER;
        for field @ (_, _, len) in fields {
            expressions.push(encode_payload((1, register), field));
            register += len.div_ceil(4);
        }
        expressions
    }

    /// Encodes the test of this version, and the inversion of the first `len` bytes of the destination. It tests the
    /// header and not the family, so that nft prints the statement as it is.
    fn encode_inversion_of_destination(&self, len: u32) -> Vec<DefaultNla> {
        let test = [
            encode_payload((1, REGISTER), (NETWORK_HEADER, 0, 1)),
            encode_bitwise(&[0xf0], &[0]),
            encode_equality(&[self.number << 4]),
        ];
        [
            &test[..],
            &encode_inversion((NETWORK_HEADER, self.source_offset + self.address_len, len)),
        ]
        .concat()
    }
}

/// Deletes an agent's table, if it exists.
///
/// # Errors
///
/// Fails on a kernel without nftables.
pub fn delete_question_table(asker: Asker) -> io::Result<()> {
    send_transaction(
        &[NEW_TABLE, DELETE_TABLE].map(|kind| (kind, vec![encode_name(1, &name_table(asker))])),
    )
}

fn name_table(asker: Asker) -> String {
    match asker {
        Asker::Services => QUESTION_TABLE.to_owned(),
        Asker::ApiServer => format!("{QUESTION_TABLE}_api_server"),
    }
}

fn encode_constant(byte: u8) -> DefaultNla {
    encode_expression(
        "immediate",
        [encode_number(1, REGISTER), encode_value(2, &[byte])],
    )
}

/// Encodes a load if `register_attribute` is 1, and a store if it is 3.
fn encode_meta(register_attribute: u16, key: u32) -> DefaultNla {
    encode_expression(
        "meta",
        [
            encode_number(register_attribute, REGISTER),
            encode_number(2, key),
        ],
    )
}

/// Encodes a load if `register_attribute` is 1, and a store if it is 5.
fn encode_payload(
    (register_attribute, register): (u16, u32),
    (base, offset, len): (u32, u32, u32),
) -> DefaultNla {
    let attributes = [
        (register_attribute, register),
        (2, base),
        (3, offset),
        (4, len),
    ];
    encode_expression(
        "payload",
        attributes.map(|(kind, number)| encode_number(kind, number)),
    )
}

/// Encodes the statement that inverts all bits of a field.
fn encode_inversion(field @ (_, _, len): (u32, u32, u32)) -> Vec<DefaultNla> {
    let ones = vec![0xff; len as usize];
    vec![
        encode_payload((1, REGISTER), field),
        encode_bitwise(&ones, &ones),
        encode_payload((5, REGISTER), field),
    ]
}

fn encode_bitwise(mask: &[u8], xor: &[u8]) -> DefaultNla {
    let numbers = [(1, REGISTER), (2, REGISTER), (3, mask.len() as u32)];
    let numbers = numbers.map(|(kind, number)| encode_number(kind, number));
    encode_expression(
        "bitwise",
        numbers
            .into_iter()
            .chain([encode_value(4, mask), encode_value(5, xor)]),
    )
}

fn encode_equality(value: &[u8]) -> DefaultNla {
    encode_expression(
        "cmp",
        [
            encode_number(1, REGISTER),
            encode_number(2, 0),
            encode_value(3, value),
        ],
    )
}

/// Encodes `socket transparent 1`. Only its lookup matters, which runs the `sk_lookup` programs.
fn encode_socket_lookup() -> [DefaultNla; 2] {
    let load = encode_expression("socket", [encode_number(1, 0), encode_number(2, REGISTER)]);
    [load, encode_equality(&[1])]
}

fn encode_expression(name: &str, attributes: impl IntoIterator<Item = DefaultNla>) -> DefaultNla {
    encode_nested(1, [encode_name(1, name), encode_nested(2, attributes)])
}

fn encode_value(kind: u16, value: &[u8]) -> DefaultNla {
    encode_nested(kind, [DefaultNla::new(1, value.to_vec())])
}

fn encode_number(kind: u16, number: u32) -> DefaultNla {
    DefaultNla::new(kind, number.to_be_bytes().to_vec())
}

fn encode_name(kind: u16, name: &str) -> DefaultNla {
    DefaultNla::new(kind, [name.as_bytes(), &[0]].concat())
}

fn encode_nested(kind: u16, attributes: impl IntoIterator<Item = DefaultNla>) -> DefaultNla {
    DefaultNla::new(
        kind | NLA_F_NESTED,
        emit(&Vec::from_iter(attributes).as_slice()),
    )
}

fn emit(item: &impl Emitable) -> Vec<u8> {
    let mut bytes = vec![0; item.buffer_len()];
    item.emit(&mut bytes);
    bytes
}

/// Sends `requests` as one batch, and waits for their acknowledgements.
fn send_transaction(requests: &[Request]) -> io::Result<()> {
    const SUBSYSTEM: u8 = 10;
    const BATCH_BEGIN: u16 = 16;
    const BATCH_END: u16 = 17;
    let encode_message = |kind: u16, flags: u16, payload: &[u8]| {
        let mut header = NetlinkHeader::default();
        (header.message_type, header.flags) = (kind, NLM_F_REQUEST | flags);
        header.length = (header.buffer_len() + payload.len()) as u32;
        [&emit(&header), payload].concat()
    };
    let mut batch = encode_message(BATCH_BEGIN, 0, &[0, 0, 0, SUBSYSTEM]);
    for (kind, attributes) in requests {
        let payload = [
            vec![TableFamily::Inet as u8, 0, 0, 0],
            emit(&attributes.as_slice()),
        ];
        let flags = match *kind {
            DELETE_TABLE => NLM_F_ACK,
            _ => NLM_F_ACK | NLM_F_CREATE | NLM_F_APPEND,
        };
        batch.extend(encode_message(
            u16::from(SUBSYSTEM) << 8 | kind,
            flags,
            &payload.concat(),
        ));
    }
    batch.extend(encode_message(BATCH_END, 0, &[0, 0, 0, SUBSYSTEM]));
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    socket.send(&batch, 0)?;
    for _ in requests {
        let (answer, _) = socket.recv_from_full()?;
        let answer = NetlinkBuffer::new_checked(&answer).map_err(io::Error::other)?;
        if answer.message_type() == NLMSG_ERROR
            && let Some(code) = ErrorBuffer::new_checked(answer.payload())
                .map_err(io::Error::other)?
                .code()
        {
            return Err(io::Error::from_raw_os_error(-code.get()));
        }
    }
    Ok(())
}
