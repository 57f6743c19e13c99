//! The table that ends the firewall's questions on a kernel without netfilter BPF links, see [`lb_common::firewall`].
//! It matches nothing but questions. In nft's words:
//!
//! ```text
//! chain start, before all others    QUESTION th dport set th dport ^ 0xffff
//!                                   QUESTION socket …
//!                                   QUESTION th dport set th dport ^ 0xffff  meta pkttype set host
//! chain end, behind the last stage  QUESTION (invert the first byte of the destination)  socket …
//!                                   QUESTION drop
//! ```
//!
//! People save `nft list ruleset` and load it at boot, so nft must print each rule in a form that it reads again. The
//! numbers are those of linux/netfilter/nf_tables.h.

use std::io;

use lb_common::firewall::QUESTION_PRIORITY;
use rtnetlink::{
    packet_core::{
        DefaultNla, Emitable, ErrorBuffer, NLA_F_NESTED, NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE,
        NLM_F_REQUEST, NLMSG_ERROR, NetlinkBuffer, NetlinkHeader,
    },
    sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER},
};

use super::{
    client::has_rules_in_family,
    names::{QUESTION_TABLE, TableFamily},
    packet::FilterStage,
};

const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const META_PRIORITY: u32 = 2;
const META_PKTTYPE: u32 = 19;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
/// `NFT_REG_1`, which holds every value of these rules.
const REGISTER: u32 = 1;

/// The type and the attributes of a request.
type Request = (u16, Vec<DefaultNla>);

/// Returns whether the table exists.
///
/// # Errors
///
/// Fails on a kernel without nftables.
pub fn has_question_table() -> io::Result<bool> {
    has_rules_in_family(TableFamily::Inet, QUESTION_TABLE, "end")
}

/// Creates or replaces the table in one transaction. Questions end behind `last_stage`.
///
/// # Errors
///
/// Fails on a kernel without nftables or its `socket` expression.
pub fn install_question_table(last_stage: FilterStage) -> io::Result<()> {
    let invert_port = || encode_inversion((TRANSPORT_HEADER, 2, 2));
    let mut restore = invert_port();
    restore.push(encode_expression(
        "immediate",
        [encode_number(1, REGISTER), encode_value(2, &[0])],
    ));
    restore.push(encode_meta(3, META_PKTTYPE));
    let mut requests =
        Vec::from_iter([NEW_TABLE, DELETE_TABLE, NEW_TABLE].map(build_table_request));
    // Conntrack's defragmentation has the priority -400.
    requests.push(build_chain_request("start", (0, -1000)));
    for statements in [invert_port(), Vec::from(encode_socket_lookup()), restore] {
        requests.push(build_rule_request("start", statements));
    }
    requests.push(build_chain_request("end", last_stage.locate_end()));
    for (version, destination) in [(4, 16), (6, 24)] {
        let mut statements = vec![
            encode_payload(1, (NETWORK_HEADER, 0, 1)),
            encode_bitwise(&[0xf0], &[0]),
            encode_equality(&[version << 4]),
        ];
        statements.extend(encode_inversion((NETWORK_HEADER, destination, 1)));
        statements.extend(encode_socket_lookup());
        requests.push(build_rule_request("end", statements));
    }
    let drop = encode_nested(2, [encode_nested(2, [encode_number(1, 0)])]);
    let drop = encode_expression("immediate", [encode_number(1, 0), drop]);
    requests.push(build_rule_request("end", vec![drop]));
    send_transaction(&requests)
}

/// Deletes the table, if it exists.
///
/// # Errors
///
/// Fails on a kernel without nftables.
pub fn delete_question_table() -> io::Result<()> {
    send_transaction(&[NEW_TABLE, DELETE_TABLE].map(build_table_request))
}

fn build_table_request(kind: u16) -> Request {
    (kind, vec![encode_name(1, QUESTION_TABLE)])
}

fn build_chain_request(name: &str, (hook, priority): (u32, i32)) -> Request {
    let hook = [
        encode_number(1, hook),
        encode_number(2, priority.cast_unsigned()),
    ];
    let attributes = vec![
        encode_name(1, QUESTION_TABLE),
        encode_name(3, name),
        encode_nested(4, hook),
        encode_name(7, "filter"),
    ];
    (NEW_CHAIN, attributes)
}

/// Builds a rule that applies `statements` to questions.
fn build_rule_request(chain: &str, statements: Vec<DefaultNla>) -> Request {
    let is_question = [
        encode_meta(1, META_PRIORITY),
        encode_equality(&QUESTION_PRIORITY.to_ne_bytes()),
    ];
    let attributes = vec![
        encode_name(1, QUESTION_TABLE),
        encode_name(2, chain),
        encode_nested(4, is_question.into_iter().chain(statements)),
    ];
    (NEW_RULE, attributes)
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
fn encode_payload(register_attribute: u16, (base, offset, len): (u32, u32, u32)) -> DefaultNla {
    let attributes = [
        (register_attribute, REGISTER),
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
        encode_payload(1, field),
        encode_bitwise(&ones, &ones),
        encode_payload(5, field),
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
