//! Every timer on which the ownership of an address depends, and the order that they need. Gossip, the state
//! machine, the ARP watcher and the agent each use some, and no address has two owners only while that order holds.

use std::time::Duration;

const fn is_shorter(first: Duration, second: Duration) -> bool {
    first.as_nanos() < second.as_nanos()
}

const _: () = {
    // A node stops answering ARP and NDP before a peer takes its agent for stopped.
    assert!(is_shorter(ANNOUNCE_LEASE, AGENT_TIMEOUT));
    // The lease outlasts a late renewal, and the regular ping renews it without a wake-up of its own.
    assert!(is_shorter(
        LEASE_RENEWAL_INTERVAL.saturating_mul(2),
        ANNOUNCE_LEASE
    ));
    assert!(is_shorter(SLOW_PING_INTERVAL, LEASE_RENEWAL_INTERVAL));
    // An idle agent shows on each tick that it lives.
    assert!(is_shorter(TICK_INTERVAL, AGENT_HANG_TIMEOUT));
    assert!(is_shorter(TICK_INTERVAL, STANDALONE_ARP_GRACE_PERIOD));
    // One lost probe condemns no peer, and an answer that could still save one is not too old.
    assert!(is_shorter(
        PEER_PROBE_RETRY_INTERVAL.saturating_mul(2),
        NODE_TIMEOUT
    ));
    assert!(is_shorter(NODE_TIMEOUT, AGENT_TIMEOUT));
    assert!(is_shorter(AGENT_TIMEOUT, MAX_ANSWER_AGE));
    // A discovery asks the seeds again, and its limit does not cut it short.
    assert!(is_shorter(
        SEED_RETRY_INTERVAL,
        REJOIN_PEER_DISCOVERY_PERIOD
    ));
    assert!(is_shorter(
        REJOIN_PEER_DISCOVERY_PERIOD,
        MAX_PEER_DISCOVERY_PERIOD
    ));
    assert!(is_shorter(
        STARTUP_PEER_DISCOVERY_PERIOD,
        MAX_PEER_DISCOVERY_PERIOD
    ));
    // Whoever waits for a starting host waits for its whole discovery, and a stopping agent for a second one.
    assert!(!is_shorter(FIRST_OWNER_TIMEOUT, MAX_PEER_DISCOVERY_PERIOD));
    assert!(!is_shorter(
        SUCCESSOR_TIMEOUT,
        MAX_PEER_DISCOVERY_PERIOD.saturating_mul(2)
    ));
    // One lost frame frees no address, and a poll ends before anything is concluded from it.
    assert!(is_shorter(
        CONFLICT_PROBE_INTERVAL.saturating_mul(2),
        CONFLICT_PROBE_TIMEOUT
    ));
    assert!(is_shorter(
        CONFLICT_PROBE_INTERVAL.saturating_mul(2),
        HOST_POLL_TIMEOUT
    ));
    assert!(is_shorter(HOST_POLL_TIMEOUT, COMPETITOR_REPORT_DELAY));
    assert!(is_shorter(HOST_POLL_TIMEOUT, CONFIRMATION_DELAY));
    // A floating address outlives a missed renewal.
    assert!(is_shorter(
        LIFETIME_POLL_INTERVAL,
        LIFETIME_RENEWAL_INTERVAL
    ));
    assert!(is_shorter(
        LIFETIME_RENEWAL_INTERVAL.saturating_mul(2),
        MIN_LIFETIME
    ));
};

// === The announce lease ===

/// The time for which the kernel program keeps answering ARP and NDP for VIPs after the gossip thread
/// last renewed its permission. It is shorter than the timeout after which peers declare an agent
/// stopped, so a node stops answering before another one starts.
pub const ANNOUNCE_LEASE: Duration = Duration::from_millis(500);
/// Maximum time between two renewals of the kernel program's permission to answer ARP and NDP
/// ([`ANNOUNCE_LEASE`]). It is just longer than the interval of each member's regular ping, so that an idle
/// member does not wake up for a renewal alone.
pub const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_millis(210);
/// Time after which the agent counts as hung if its main loop sends no heartbeat, or does not acknowledge a
/// membership view. This node then stops answering ARP and NDP. A busy agent needs seconds to import a large
/// conntrack table or to load programs. The delay gives no VIP two owners while gossip works, because peers
/// do not take a VIP that this node still claims.
pub const AGENT_HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of the agent's periodic work: renewing leases, running checks that are due, and
/// retrying a failed reconcile.
pub const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the BPF program of a standalone node keeps answering ARP and NDP without an
/// agent. No other node would take over, so this is longer than an agent restart.
pub const STANDALONE_ARP_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Time for which the BPF program keeps answering ARP and NDP after the agent exits, for the VIPs that no
/// other node could take, if a node that returns meanwhile would send no probe that ends it.
pub const UNPROBED_ARP_GRACE_PERIOD: Duration = Duration::from_secs(10);

// === Failure detection ===

/// Number of consecutive unanswered pings after which this node reports a regularly pinged peer to the
/// other members. If this node would take over a VIP from that peer, the peer also counts as down at
/// that point, unless its kernel answers probes.
pub const MISSED_HEARTBEATS: u32 = 3;
/// Time to wait for an answer before probing a peer again. The owner of a VIP that this node would take
/// over is probed at the heartbeat interval instead.
pub const PEER_PROBE_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between pings to the next member in name order (the ring neighbour), and between probes of
/// a peer whose agent does not answer.
pub const SLOW_PING_INTERVAL: Duration = Duration::from_millis(200);
/// Time without an answer from a peer's agent or kernel after which the peer counts as down. It is
/// extended to [`MISSED_HEARTBEATS`] heartbeat intervals if those take longer. If this node would take
/// over a VIP from the peer, the timeout is always that number of heartbeat intervals.
pub const NODE_TIMEOUT: Duration = Duration::from_millis(400);
/// Time without an answer to pings after which a peer's agent counts as stopped. It is longer than the
/// announce lease, the time for which that peer's kernel keeps answering ARP and NDP without its agent.
pub const AGENT_TIMEOUT: Duration = Duration::from_millis(600);
/// Maximum time between a ping and its acknowledgement. A later acknowledgement is ignored.
pub const MAX_ANSWER_AGE: Duration = Duration::from_secs(1);
/// The shortest outage that can be a reboot.
pub const MIN_REBOOT_TIME: Duration = Duration::from_secs(2);
/// Time for which a node's endpoints get no new flows after an outage that may have been a reboot,
/// unless its agent answers. A booting kernel answers ARP long before Naru's programs are attached and
/// the node's servers run.
pub const BOOT_TIME: Duration = Duration::from_secs(60);
/// Number of ticks in which a node that hears no peer must receive other packets from the LAN, before
/// it concludes that the peers are down and that it is not cut off itself. One or two are not enough:
/// the first tick may count packets from before the fault, and the last may come just before the peers
/// are heard again.
pub const TICKS_WITH_PACKETS_TO_RULE_OUT_ISOLATION: u8 = 3;
/// Time after which a node that hears no peer concludes that they are down, even if no packet from the
/// LAN has shown that its own link works.
pub const MAX_SUSPECTED_ISOLATION_TIME: Duration = Duration::from_secs(30);
/// Time that the other peers get to return, after a node that has heard none hears the first again. It covers
/// a repeat of ARP or NDP.
pub const PEER_RETURN_PERIOD: Duration = Duration::from_secs(2);

// === Starts and returns ===

/// Polling interval of the gossip loop while this node is discovering its peers. It also applies when
/// an isolated node has found peers again, until the agent acknowledges that membership view.
pub const PEER_DISCOVERY_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum time for which a node that was isolated and has found peers again still gossips that it is
/// starting, and so gets no VIPs. This gives its agent time to request a rediscovery of the peers.
pub const REJOIN_ACK_TIMEOUT: Duration = Duration::from_millis(250);
/// Time to listen to gossip after a network partition heals. It is long enough to receive the full
/// state of the members that are reachable again.
pub const REJOIN_PEER_DISCOVERY_PERIOD: Duration = Duration::from_millis(500);
/// Time to listen to gossip before the view counts as converged, after startup or after the process
/// or machine was suspended.
pub const STARTUP_PEER_DISCOVERY_PERIOD: Duration = Duration::from_millis(1000);
/// Maximum total time for which this node listens to gossip before it announces VIPs, even if it still
/// does not know whether some peers are live.
pub const MAX_PEER_DISCOVERY_PERIOD: Duration = Duration::from_secs(2);
/// Interval between attempts to contact the seed addresses while this node knows no peer, or is still
/// discovering its peers after a start or a rejoin.
pub const SEED_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Time after fetching a membership view during which the agent may act on it, even if the gossip
/// thread already has a newer one. Without this allowance, nodes whose gossiped state changes all the
/// time would never announce a VIP.
pub const MAX_VIEW_AGE: Duration = Duration::from_millis(100);
/// Time after this agent's start during which the other pods of a new DaemonSet are still expected
/// to appear.
pub const DAEMONSET_ROLLOUT_PERIOD: Duration = Duration::from_secs(120);
/// Maximum time for which a starting agent leaves a VIP with its current owner while no backend
/// answers this node. After a reboot, the pod network may come up long after the agent.
pub const MAX_PREEMPTION_DELAY: Duration = Duration::from_secs(120);
/// Time after a node's return in which another failure counts as flapping.
pub const FLAP_PERIOD: Duration = Duration::from_secs(60);

// === Handovers ===

/// Time within which a member is expected to release an address after losing the election for it.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest time for which a floating address that no host has had waits for a preferred host that is starting.
/// It covers that host's discovery of its peers.
pub const FIRST_OWNER_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which an owner keeps a working VIP although another node would also serve the other IP family. All
/// nodes usually lose and regain an IPv6 prefix within that time.
pub const OTHER_FAMILY_DELAY: Duration = Duration::from_secs(5);
/// Maximum time that a stopping agent waits for other nodes to take over its VIPs.
pub const GRACEFUL_FAILOVER_TIMEOUT: Duration = Duration::from_millis(1500);
/// Time for which a stopping agent goes on replicating after other nodes have taken its addresses. Until their
/// announcements have reached the LAN, this node still accepts connections, of which they must learn.
pub const ANNOUNCEMENT_SETTLE_TIME: Duration = Duration::from_millis(300);
/// Maximum time that a stopping agent waits for a host to be elected for its floating addresses. Peer discovery
/// takes up to 2 s, and begins again if the host stalls.
pub const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(4);
/// Time after releasing a VIP during which this node may still take it back to keep its open
/// connections alive. Nodes notice the loss of a backend one after the other, so the VIP may first pass
/// to a node that is about to lose its last backend too.
pub const LINGERING_HANDOVER_PERIOD: Duration = Duration::from_secs(10);
/// Time for which a node still gets an address's flow entries after it has ceased to be the owner or
/// the runner-up in the election. It covers the gap in which a runner-up has won but does not announce
/// the address yet.
pub const RECIPIENT_RETENTION_TIME: Duration = Duration::from_secs(10);

// === Conflicts on the LAN ===

/// The time between two probes for an address. The RFC waits for seconds, to allow for slow links.
pub const CONFLICT_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The time without a reply after which an address is free. It allows for lost frames.
pub const CONFLICT_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// The time without a reply after which a polled host has given its address up.
pub const HOST_POLL_TIMEOUT: Duration = Duration::from_millis(400);
/// The time by which a host may exceed the heartbeat timeout while its agent starts. The kernel of a
/// slow host is silent for seconds while the agent creates the BPF maps and loads the programs.
pub const START_ALLOWANCE: Duration = Duration::from_secs(3);
/// The time by which MetalLB's speaker on a node without an agent may exceed the heartbeat timeout. To take its
/// address resets the connections, so this is longer than the 5 to 6 s after which MetalLB itself moves the address of a
/// silent speaker.
pub const SPEAKER_ALLOWANCE: Duration = Duration::from_secs(10);
/// Time for which this node keeps announcing an address before it yields to a member that also answers
/// for it but is cut off from gossip. The delay lets ARP or NDP polling confirm that the member can
/// still receive packets, and not only send them.
pub const CONFIRMATION_DELAY: Duration = Duration::from_millis(800);
/// Interval at which an owner probes the LAN for its own addresses, while another host may be using
/// them unnoticed.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Time after which a conflict probe is repeated, if the host that answered for the address is not a
/// known node.
pub const REPROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum time between two defences of an address (`DEFEND_INTERVAL` of RFC 5227). Two hosts that
/// defended it at once would flood the LAN.
pub const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

// === Floating addresses ===

/// Time for which a host's stack resets no unknown connection to an address that it has taken from a host that
/// seems down. If that one was only frozen, it gets the address back, and its connections go on. VRRP's defaults
/// keep the clients of a dead host waiting for as long.
pub const HOST_RESET_HOLD: Duration = Duration::from_secs(3);
/// The number of one-second ticks with received packets after which a host counts as serving clients.
/// Two are not enough: the ticks in which an outage begins and ends may both count packets from before
/// or after the outage.
pub const TICKS_WITH_PACKETS_TO_COUNT_AS_SERVING: u8 = 3;
/// The number of seconds for which a host whose link has come back up leaves a floating address to its
/// previous owner. The ports of a restarting switch do not come up at once.
pub const TICKS_TO_AWAIT_OWNER: u8 = 6;
/// Interval at which the background thread tests whether it must renew the floating addresses'
/// lifetimes.
pub const LIFETIME_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two renewals of the floating addresses' lifetimes. It must exceed 3 s: each renewal
/// causes a netlink notification, and ntpd looks for new addresses only after 3 s without a
/// notification.
pub const LIFETIME_RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest lifetime with which a floating address is put on an interface. After a restart, it
/// leaves the new agent 10 s to renew the address before the kernel removes it.
pub const MIN_LIFETIME: Duration = Duration::from_secs(15);
/// The longest time for which a starting agent keeps the previous agent's floating addresses alive,
/// before it may announce addresses itself. The systemd unit allows as much for the start.
pub const MAX_STARTUP_TIME: Duration = Duration::from_secs(300);

// === Reports ===

/// Time for which another host must answer for an address that this node announces before the conflict
/// is reported. A poll or a probe has confirmed it by then.
pub const COMPETITOR_REPORT_DELAY: Duration = Duration::from_millis(600);
/// Time for which no node may be elected for a floating address before that is reported. It is short,
/// because clients have already failed for as long as the address's checks took to fail.
pub const FLOATING_REPORT_DELAY: Duration = Duration::from_secs(1);
/// Time for which an address may have no owner before that is reported. Short gaps are normal while
/// nodes and pods restart.
pub const VACANCY_REPORT_DELAY: Duration = Duration::from_secs(5);
/// Time for which another node may keep answering for a floating address while its agent restarts,
/// before that is reported as a conflict.
pub const RESTART_REPORT_DELAY: Duration = Duration::from_secs(30);
/// Time for which a node may be without a working agent before that is reported. An upgrade takes less.
pub const AGENT_RESTART_REPORT_DELAY: Duration = Duration::from_secs(45);
/// Time for which an address's last standby may have a fault before that is reported.
pub const STANDBY_FAULT_REPORT_DELAY: Duration = Duration::from_secs(5);
