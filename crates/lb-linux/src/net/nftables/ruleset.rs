//! The chains and rules of nftables, decoded from netlink. The numbers are those of
//! linux/netfilter/nf_tables.h.

use super::names::{ChainName, TableFamily};
use crate::net::netfilter::{Attributes, parse_string};

/// A chain that a netfilter hook calls.
#[derive(Clone, Debug)]
pub(super) struct BaseChain {
    pub(super) name: ChainName,
    pub(super) hook: u32,
    pub(super) priority: i32,
    /// The interfaces of a chain at the ingress hook.
    pub(super) devices: Vec<String>,
    pub(super) is_nat: bool,
    pub(super) has_drop_policy: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) handle: u64,
    pub(super) expressions: Vec<Expression>,
}

/// An expression of a rule. Registers are left out, because nft and iptables test a value right after
/// they have loaded it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Expression {
    LoadPayload {
        base: u32,
        offset: usize,
        len: usize,
    },
    LoadMeta {
        key: u32,
    },
    LoadConntrack {
        key: u32,
    },
    /// A FIB lookup of the destination's type.
    LoadDestinationType {
        is_by_interface: bool,
    },
    Bitwise {
        mask: Vec<u8>,
        xor: Vec<u8>,
    },
    Compare {
        operator: u32,
        value: Vec<u8>,
    },
    Range {
        is_inverted: bool,
        first: Vec<u8>,
        last: Vec<u8>,
    },
    Lookup {
        is_inverted: bool,
        set: String,
    },
    /// A lookup that yields the verdict.
    VerdictMap {
        set: String,
    },
    /// A match of iptables, with its own structure.
    XtMatch {
        name: String,
        revision: u32,
        info: Vec<u8>,
    },
    /// A limit on packets, bytes or connections.
    Limit,
    /// A statement that may change the packet's mark.
    SetMark,
    /// A statement that may change the type of service or the traffic class.
    SetTos,
    /// A statement whose verdict comes later: a queue, or SYNPROXY.
    Defer,
    Verdict(Verdict),
    /// A drop that may send an ICMP error.
    Reject,
    /// A statement that does not decide the packet's way, such as `log`.
    SideEffect,
    /// Any other expression, such as a FIB lookup.
    Unknown,
}

impl Expression {
    pub(super) const fn is_load(&self) -> bool {
        matches!(
            self,
            Self::LoadPayload { .. } | Self::LoadMeta { .. } | Self::LoadConntrack { .. }
        )
    }

    pub(super) fn is_limit(&self) -> bool {
        match self {
            Self::XtMatch { name, .. } => name.ends_with("limit"),
            other => *other == Self::Limit,
        }
    }

    /// Returns whether the expression reads more of a conntrack entry than its state and status, or the type of an address.
    pub(super) fn depends_on_dnat(&self) -> bool {
        match self {
            // The keys are NFT_CT_STATE and NFT_CT_STATUS.
            Self::LoadConntrack { key } => ![0, 2].contains(key),
            Self::LoadDestinationType { .. } => true,
            Self::XtMatch { name, .. } if name == "addrtype" => true,
            Self::XtMatch { name, info, .. } if name == "conntrack" => {
                let conditions = info.get(146..).and_then(|rest| rest.first_chunk());
                conditions
                    .is_none_or(|bits| u16::from_ne_bytes(*bits) & !XT_CONNTRACK_STATE_ONLY != 0)
            }
            _ => false,
        }
    }
}

/// The conditions of `xt_conntrack` that concern only the state. Bit 13 marks the alias `-m state`.
pub(super) const XT_CONNTRACK_STATE_ONLY: u16 = 1 | 1 << 13;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Drop,
    Accept,
    Jump(String),
    Goto(String),
    Return,
}

impl BaseChain {
    /// Decodes a `NFT_MSG_NEWCHAIN`. Returns `None` for a chain without a hook.
    pub(super) fn parse(family: TableFamily, chain: Attributes<'_>) -> Option<Self> {
        const TABLE: u16 = 1;
        const NAME: u16 = 3;
        const HOOK: u16 = 4;
        const POLICY: u16 = 5;
        const TYPE: u16 = 7;
        const HOOK_NUMBER: u16 = 1;
        const HOOK_PRIORITY: u16 = 2;
        const HOOK_DEVICE: u16 = 3;
        const HOOK_DEVICES: u16 = 4;
        let hook = chain.get_nested(HOOK);
        let devices = hook
            .get_nested(HOOK_DEVICES)
            .iter()
            .map(|(_, name)| parse_string(name));
        Some(Self {
            hook: hook.get_u32(HOOK_NUMBER)?,
            priority: hook.get_u32(HOOK_PRIORITY)?.cast_signed(),
            devices: devices.chain(hook.get_string(HOOK_DEVICE)).collect(),
            name: ChainName {
                family,
                table: chain.get_string(TABLE)?,
                name: chain.get_string(NAME)?,
            },
            is_nat: chain.get_string(TYPE).is_some_and(|kind| kind == "nat"),
            has_drop_policy: chain.get_u32(POLICY) == Some(NF_DROP.cast_unsigned()),
        })
    }
}

const NF_DROP: i32 = 0;

impl Rule {
    /// Decodes a `NFT_MSG_NEWRULE`.
    pub(super) fn parse(rule: Attributes<'_>) -> Option<Self> {
        const HANDLE: u16 = 3;
        const EXPRESSIONS: u16 = 4;
        let expressions = rule.get_nested(EXPRESSIONS).iter();
        let expressions = expressions
            .map(|(_, bytes)| parse_expression(Attributes(bytes)).unwrap_or(Expression::Unknown));
        Some(Self {
            handle: rule.get_u64(HANDLE)?,
            expressions: expressions.collect(),
        })
    }
}

/// Decodes an expression. Its attributes are numbered as in the kernel's `enum nft_NAME_attributes`.
fn parse_expression(expression: Attributes<'_>) -> Option<Expression> {
    const NAME: u16 = 1;
    const DATA: u16 = 2;
    let data = expression.get_nested(DATA);
    let get_value = |kind| Some(data.get_nested(kind).get_bytes(1)?.to_vec());
    // These three load into the register of attribute 1, and without it they write to the packet.
    let is_load = data.get_u32(1).is_some();
    Some(match expression.get_string(NAME)?.as_str() {
        "payload" if is_load => Expression::LoadPayload {
            base: data.get_u32(2)?,
            offset: data.get_u32(3)? as usize,
            len: data.get_u32(4)? as usize,
        },
        "meta" if is_load => Expression::LoadMeta {
            key: data.get_u32(2)?,
        },
        "ct" if is_load => Expression::LoadConntrack {
            key: data.get_u32(2)?,
        },
        "bitwise" => Expression::Bitwise {
            mask: get_value(4)?,
            xor: get_value(5)?,
        },
        "cmp" => Expression::Compare {
            operator: data.get_u32(2)?,
            value: get_value(3)?,
        },
        "range" => Expression::Range {
            is_inverted: data.get_u32(2)? != 0,
            first: get_value(3)?,
            last: get_value(4)?,
        },
        // A lookup with a destination register reads a map, and register 0 holds the verdict.
        "lookup" if data.get_u32(3) == Some(0) => Expression::VerdictMap {
            set: data.get_string(1)?,
        },
        "lookup" if data.get_u32(3).is_none() => Expression::Lookup {
            is_inverted: data.get_u32(5).is_some_and(|flags| flags != 0),
            set: data.get_string(1)?,
        },
        "match" => Expression::XtMatch {
            name: data.get_string(1)?,
            revision: data.get_u32(2)?,
            info: data.get_bytes(3)?.to_vec(),
        },
        "limit" | "quota" | "connlimit" | "dynset" => Expression::Limit,
        "meta" => Expression::SetMark,
        // The result 3 is NFT_FIB_RESULT_ADDRTYPE. The flags 2 and 8 select the destination and the ingress interface.
        "fib" if data.get_u32(2)? == 3 && data.get_u32(3)? & 2 != 0 => {
            Expression::LoadDestinationType {
                is_by_interface: data.get_u32(3)? & 8 != 0,
            }
        }
        "payload" if data.get_u32(2)? == 1 && data.get_u32(3)? <= 1 => Expression::SetTos,
        "queue" | "synproxy" => Expression::Defer,
        "reject" => Expression::Reject,
        "target" => convert_xt_target(&data.get_string(1)?),
        "immediate" => parse_verdict(data.get_nested(2).get_nested(2))
            .map_or(Expression::SideEffect, Expression::Verdict),
        "payload" | "counter" | "ct" | "log" | "notrack" | "objref" | "last" => {
            Expression::SideEffect
        }
        _ => return None,
    })
}

/// Returns the expression for a target of iptables that is an extension.
pub(super) fn convert_xt_target(name: &str) -> Expression {
    match name {
        "REJECT" => Expression::Reject,
        "NFQUEUE" | "SYNPROXY" => Expression::Defer,
        "DSCP" | "TOS" => Expression::SetTos,
        "LOG" | "NFLOG" | "TRACE" | "AUDIT" | "CT" | "NOTRACK" | "TCPMSS" | "CHECKSUM" | "SET"
        | "TTL" | "HL" => Expression::SideEffect,
        _ if name.ends_with("MARK") => Expression::SetMark,
        _ => Expression::Unknown,
    }
}

pub(super) fn parse_verdict(verdict: Attributes<'_>) -> Option<Verdict> {
    const CODE: u16 = 1;
    const CHAIN: u16 = 2;
    Some(match verdict.get_u32(CODE)?.cast_signed() {
        NF_DROP => Verdict::Drop,
        1 => Verdict::Accept,
        -3 => Verdict::Jump(verdict.get_string(CHAIN)?),
        -4 => Verdict::Goto(verdict.get_string(CHAIN)?),
        -5 => Verdict::Return,
        _ => return None,
    })
}
