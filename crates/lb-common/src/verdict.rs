//! Verdicts: all possible outcomes of processing a packet, each with its own counter. Each verdict also
//! has an explanation for operators, which says what happened and what to do.

/// The kernel hook at which a BPF program processes a packet.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hook {
    /// XDP, which sees incoming packets first.
    Xdp = 0,
    /// TC ingress, which handles the packets that XDP could not forward itself.
    TcIngress = 1,
    /// TC egress, which applies reverse NAT to the replies of local backends.
    TcEgress = 2,
}

impl Hook {
    /// All hooks, indexed by their discriminants.
    pub const ALL: [Self; 3] = [Self::Xdp, Self::TcIngress, Self::TcEgress];

    /// Returns the hook's name as used in metrics and CLI tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Xdp => "xdp",
            Self::TcIngress => "tc-ingress",
            Self::TcEgress => "tc-egress",
        }
    }
}

/// The action taken on a packet, independent of the hook's own return codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketAction {
    /// The packet is passed to the host's network stack.
    Pass,
    /// The packet is rewritten and forwarded.
    Forward,
    /// The BPF program answers the packet itself, with TCP RST, ICMP, ARP or NDP.
    Refuse,
    /// The packet is dropped without an answer.
    Drop,
}

impl PacketAction {
    /// Returns the name used as a label value in metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pass => "pass",
            Self::Forward => "forward",
            Self::Refuse => "refuse",
            Self::Drop => "drop",
        }
    }
}

macro_rules! verdicts {
    ($($variant:ident = $name:literal, $fate:ident, $text:literal;)*) => {
        /// The outcome of processing a packet in the BPF program. Each verdict has a counter per
        /// hook.
        #[repr(u8)]
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Verdict {
            $(#[doc = $text] $variant,)*
        }

        impl Verdict {
            /// All verdicts, indexed by their discriminants.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// Returns the name used in metrics, CLI tables and `naru explain`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns whether a packet with this verdict is passed, forwarded, answered or
            /// dropped.
            #[inline(always)]
            pub const fn fate(self) -> PacketAction {
                match self { $(Self::$variant => PacketAction::$fate,)* }
            }

            /// Returns the explanation for operators: what the verdict means and what to do about
            /// it.
            pub const fn text(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
}

verdicts! {
    NotOurs = "not_ours", Pass, "Ordinary host traffic that is not for any service. Passed to the kernel's network stack.";
    NotIp = "not_ip", Pass, "The frame is not IPv4, IPv6 or an ARP request for an address that this node announces. Passed to the network stack.";
    Unparsed = "unparsed", Pass, "The packet has more headers than Naru parses (over two VLAN tags, over four IPv6 extension headers or over 256 bytes of them), or an IPv4-mapped address in an IPv6 header. Passed to the network stack.";
    Truncated = "truncated", Pass, "The frame is shorter than its IP header. Passed to the network stack, which drops it. A steady rate indicates a broken sender.";
    BadHeader = "bad_header", Pass, "The IP header has a wrong version or a header length below 20 bytes. Passed to the network stack, which drops it. A steady rate indicates a broken sender.";
    BadLength = "bad_length", Pass, "The length in the IP header is larger than the frame or smaller than the header itself. Passed to the network stack, which drops it. A steady rate indicates a broken sender.";
    OtherHost = "other_host", Pass, "The frame is addressed to another machine's MAC address, as happens with a flooding switch or a promiscuous interface. The network stack drops it.";
    HostPort = "host_port", Pass, "The VIP is the host's own address or an external IP, and no service uses the destination port, or the service has mode `announce`. Passed to the network stack.";
    TtlExpired = "ttl_expired", Pass, "The TTL is 1 or less. Passed to the network stack, which answers with ICMP time exceeded. The cause is traceroute or a routing loop.";
    LeftToTc = "left_to_tc", Pass, "XDP could not send the packet, because the neighbour is not resolved yet or the egress interface cannot send XDP frames. TC ingress forwards it instead.";
    ForwardLocal = "forward_local", Forward, "Sent to a backend on this node.";
    ForwardNat = "forward_nat", Forward, "Sent to a backend on another machine, with SNAT to an address of this node.";
    ForwardDsr = "forward_dsr", Forward, "Forwarded unchanged to the backend's node, which replies directly to the client (DSR).";
    Returned = "returned", Forward, "The connection started before the VIP moved to this node. The packet is forwarded to the VIP's previous owner.";
    ReplyLocal = "reply_local", Forward, "A local backend's reply, sent to the client from the VIP.";
    ReplyNat = "reply_nat", Forward, "A remote backend's reply, sent to the client from the VIP.";
    RefusedReset = "refused_reset", Refuse, "A TCP packet was rejected with RST. Either the service has no usable backend, or neither this node nor the VIP's previous owner knows the connection. `naru backends` shows the service's backends.";
    RefusedUnreachable = "refused_unreachable", Refuse, "A UDP or SCTP packet was rejected with ICMP port unreachable, because the service has no usable backend. `naru backends` shows the service's backends.";
    EchoReply = "echo_reply", Refuse, "Naru answered a ping to a VIP that has backends.";
    ArpAnswered = "arp_answered", Refuse, "Naru answered an ARP request for an address that it announces on the interface.";
    NdpAnswered = "ndp_answered", Refuse, "Naru answered a neighbour solicitation for an address that it announces on the interface.";
    ClaimExpired = "claim_expired", Pass, "An ARP request or neighbour solicitation for an announced address was not answered, because the agent has stopped, crashed or hung. Check that the agent is running.";
    ErrorLocal = "error_local", Forward, "An ICMP error about a reply, delivered to the backend on this node that sent the reply. Path MTU discovery needs these.";
    ErrorNat = "error_nat", Forward, "An ICMP error about a reply, forwarded to the backend on another node that sent the reply.";
    ErrorDsr = "error_dsr", Forward, "An ICMP error about a reply, forwarded by DSR to the node of the backend that sent the reply. With BGP and the policy Local, also one about the path MTU that is relayed in search of that node.";
    ErrorReply = "error_reply", Forward, "An ICMP error about a client's packet, from the backend or a router on the path to it. Sent to the client from the VIP.";
    RefusalLimited = "refusal_limited", Drop, "The packet would have been rejected with RST or ICMP, but the rate limit for rejections was exceeded. The cause is a flood of packets to a service without backends.";
    RefusalSuppressed = "refusal_suppressed", Drop, "The packet would have been rejected, but must not be answered: it is an RST, an ICMP error or a non-first fragment, has a multicast, broadcast or loopback source, or has more than 128 bytes of IP headers. Also counts the resets of unknown connections that are held back for 30 seconds after a VIP has moved or a node has failed or returned, because another node may know the connection.";
    VipPort = "vip_port", Drop, "The packet is for a VIP, but no service uses its destination port. Check the client's destination port and the service's ports.";
    SourceDenied = "source_denied", Drop, "The source address is outside the service's loadBalancerSourceRanges. Add the client's network there if it should have access. Also counts the packets for a cluster IP from a new pod whose veth has no programs yet.";
    VipProtocol = "vip_protocol", Drop, "The packet is for a VIP, but Naru does not load-balance its protocol (GRE, for example).";
    VipEcho = "vip_echo", Drop, "A ping to a VIP whose services have no usable backend. `naru backends` shows why.";
    VipError = "vip_error", Drop, "An ICMP error to a VIP refers to an unknown flow. It arrived late or was forged.";
    VipFragment = "vip_fragment", Drop, "A non-first fragment to a VIP whose first fragment was not seen or not forwarded. The fragments arrived out of order; a smaller MTU at the sender avoids fragmentation.";
    BadTcp = "bad_tcp", Drop, "A packet to a VIP has a TCP header length below 20 bytes or beyond the end of the packet. The cause is a broken sender or a scan.";
    BadUdp = "bad_udp", Drop, "A packet to a VIP has a UDP length below 8 bytes or beyond the end of the packet. The cause is a broken sender or a scan.";
    Short = "short", Drop, "A packet to a VIP has a truncated transport header. The cause is a broken sender or a scan.";
    NoRoute = "no_route", Drop, "This node has no route to the backend, or to the client of a reply. Check `ip route get`.";
    ForwardingOff = "forwarding_off", Drop, "IP forwarding is disabled on the ingress interface, and the route cannot be looked up through lo instead. Set sysctl net.ipv4.conf.INTERFACE.forwarding=1 (IPv6: net.ipv6.conf.all.forwarding=1).";
    NoPeer = "no_peer", Drop, "The backend's node does not answer ARP or neighbour discovery. Check that the node is up and on the LAN of the address in its Node object.";
    NotHere = "not_here", Drop, "Only other nodes have backends of the service that accept new flows. If the service has externalTrafficPolicy Local, send clients to a node with a backend. Otherwise another node forwarded the packet here by DSR just as the last local backend left: a few such packets are normal.";
    NoDevice = "no_device", Drop, "The backend is reached through an interface that Naru is not attached to or that has no address. Add it with --interface.";
    TooBig = "too_big", Refuse, "The packet exceeds the MTU of the next hop. Naru reported this to the sender by ICMP, so that it sends smaller packets. A few for each new path are normal.";
    Uncut = "uncut", Drop, "The packet exceeds the MTU of the egress interface and has no DF flag, but Naru cannot fragment it: it is a GRO aggregate, an ICMP error or TCP with an offloaded checksum, or has IP options or a VLAN tag. Raise the MTU of the egress interface.";
    PortsExhausted = "ports_exhausted", Drop, "No source port is free for a connection to the backend. There are too many connections or unanswered UDP queries from this node to one backend, or too many connections from one client to a local backend through several addresses.";
    TupleClash = "tuple_clash", Drop, "Two CPUs raced to create the same flow, a flood left no space for the flow's reply entry, the flow table was being resized, or a pod's SYN has met its direct connection to the same backend. The client's retry will be served.";
    TableFull = "table_full", Drop, "A new flow was dropped, because its buckets in the flow table hold only active established connections, or flows that are in use while the table grows. Raise --max-flows. A few such drops also occur when two CPUs take the same entry. The client will retry.";
    EmitFailed = "emit_failed", Drop, "A BPF helper failed to rewrite or send the packet. This is a bug: please report it.";
    SynFlood = "syn_flood", Drop, "A SYN was dropped, because half-open connections to its service pile up. A real client retransmits it after a second, and is then served. The cause is a SYN flood, or backends that do not answer. See --half-open-limit.";
    FirewallAsked = "firewall_asked", Pass, "The first packet of a flow was passed to the host's firewall, because a rule may stop its client. It is passed again for a ban in FORWARD. A copy follows, and is counted under its own verdict.";
    FirewallDenied = "firewall_denied", Drop, "The host's firewall has dropped or rejected the first packet of a flow, or during a flood of such SYNs an earlier one from the same address. Allow the frontend's address and port there if the client should have access.";
    FirewallHeld = "firewall_held", Drop, "A further datagram or fragment arrived while the host's firewall judged its flow. A copy follows, and is counted under its own verdict.";
    TunnelDenied = "tunnel_denied", Drop, "A process, container or guest of this host sent a datagram to the tunnel port of another node, which would have taken it for a client's packet. Use another UDP port than 6080.";
}

impl Verdict {
    /// Number of variants of `Verdict`.
    pub const COUNT: usize = Self::ALL.len();
    /// Number of counters in the `VERDICTS` map, which has room for new verdicts.
    pub const COUNTERS: usize = {
        let room = 64;
        assert!(Self::COUNT <= room);
        room * Hook::ALL.len()
    };

    /// Returns the index of this verdict's counter at `hook`.
    #[inline(always)]
    pub const fn counter_index(self, hook: Hook) -> u32 {
        self as u32 * Hook::ALL.len() as u32 + hook as u32
    }

    /// Returns the verdict with this discriminant, or `None` if it is out of range.
    pub fn from_number(number: u32) -> Option<Self> {
        Self::ALL.get(usize::try_from(number).ok()?).copied()
    }

    /// Returns the verdict with this name, or `None` if the name is unknown.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|verdict| verdict.name() == name)
    }
}

impl core::fmt::Display for Verdict {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(self.name())
    }
}
