//! The table of what a client may notice. `docs/dev/promises.md` is generated from it.

use std::{fmt::Write, time::Duration};

use lb_findings::FindingId;
use naru_lab::scenario::{
    Scenario,
    Value::{self, *},
    Values,
};

/// A request counts as served if it is answered within this time, which allows for a lost SYN.
pub const SERVED_WITHIN: Duration = Duration::from_millis(2500);
/// The longest time in which requests fail at a takeover.
const TAKEOVER_TIME: Duration = Duration::from_secs(2);
/// The longest pause of a connection that continues.
pub const LONGEST_PAUSE: Duration = Duration::from_secs(4);
/// The time for which clients may fail before `naru status --check` does.
pub const STATUS_DELAY: Duration = Duration::from_secs(5);
/// The time in which a node gives up mode `dsr` if its probes fail.
pub const FALLBACK_TIME: Duration = Duration::from_secs(7);

/// The most UDP queries of a client that a server refuses in the 9 s for which it is away.
const REFUSED_QUERIES: usize = 8;
/// The most connections of a node's process that a server refuses in that time.
const REFUSED_SOCKETS: usize = 5;

/// The way in which a failing `naru status --check` must name the cause of an outage.
#[derive(Clone, Copy, Debug)]
pub enum Cause {
    /// The test does not know the cause.
    Any,
    /// No agent runs on the node.
    NoAgent,
    /// The status has one of these findings.
    Findings(&'static [FindingId]),
}

/// The worst that a client may notice of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Promise {
    pub new: NewConnections,
    pub open: OpenConnections,
}

/// The effects on new connections, from the mildest to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NewConnections {
    Served,
    Blip,
    Takeover,
    Outage,
}

/// The effects on open connections and UDP flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenConnections {
    Continue,
    Pause,
    PauseUdpMoves,
    Break,
}

const fn promise(new: NewConnections, open: OpenConnections) -> Promise {
    Promise { new, open }
}

const NOTHING: Promise = promise(NewConnections::Served, OpenConnections::Continue);
const BLIP: Promise = promise(NewConnections::Blip, OpenConnections::Continue);
const TAKEOVER: Promise = promise(NewConnections::Takeover, OpenConnections::Continue);
const PAUSE: Promise = promise(NewConnections::Takeover, OpenConnections::PauseUdpMoves);
const BREAK: Promise = promise(NewConnections::Takeover, OpenConnections::Break);
const NEW_FAIL: Promise = promise(NewConnections::Outage, OpenConnections::Continue);
const OUTAGE: Promise = promise(NewConnections::Outage, OpenConnections::Pause);
const UNSTABLE: Promise = promise(NewConnections::Outage, OpenConnections::PauseUdpMoves);
const DOWN: Promise = promise(NewConnections::Outage, OpenConnections::Break);

const COLUMNS: [&str; 4] = [
    "one host",
    "group: `nat`",
    "group: `dsr`, `direct`, `dnat`, `nat` from the virtual IP",
    "floating address without a service",
];

/// The promises for each event, by [`COLUMNS`]. `None` stands where the event cannot happen.
#[rustfmt::skip]
const PROMISES: &[(Value, [Option<Promise>; 4])] = &[
    (NoEvent,           [Some(NOTHING),  Some(NOTHING),   Some(NOTHING),  Some(NOTHING)]),
    (AgentStopped,      [Some(NOTHING),  Some(NOTHING),   Some(NOTHING),  Some(BREAK)]),
    (AgentKilled,       [Some(NOTHING),  Some(NOTHING),   Some(NOTHING),  Some(NOTHING)]),
    (AgentPaused,       [Some(NOTHING),  Some(NOTHING),   Some(NOTHING),  Some(NOTHING)]),
    (RollingRestart,    [Some(NOTHING),  Some(NOTHING),   Some(NOTHING),  Some(NOTHING)]),
    (ServiceAdded,      [Some(NOTHING),  Some(NOTHING),   Some(NOTHING),  Some(NOTHING)]),
    (PortWidened,       [Some(NOTHING),  Some(NOTHING),   Some(NOTHING),  None]),
    (DiskFull,          [Some(NOTHING),  Some(NOTHING),   Some(NOTHING),  Some(NOTHING)]),
    (GossipBlocked,     [None,           Some(NOTHING),   Some(NOTHING),  Some(NOTHING)]),
    (CablePulled,       [Some(OUTAGE),   Some(PAUSE),     Some(TAKEOVER), Some(BREAK)]),
    (OwnerCutOff,       [Some(OUTAGE),   Some(PAUSE),     Some(TAKEOVER), Some(BREAK)]),
    (SwitchOutage,      [Some(OUTAGE),   Some(OUTAGE),    Some(OUTAGE),   Some(DOWN)]),
    (Detached,          [Some(DOWN),     Some(BREAK),     Some(TAKEOVER), Some(BREAK)]),
    (PoweredOff,        [Some(DOWN),     Some(BREAK),     Some(TAKEOVER), Some(BREAK)]),
    (AddressChanged,    [Some(BREAK),    Some(BREAK),     Some(TAKEOVER), None]),
    (FirewallClosed,    [Some(NEW_FAIL), Some(NEW_FAIL),  Some(NEW_FAIL), Some(DOWN)]),
    (DataBlocked,       [Some(OUTAGE),   Some(OUTAGE),    Some(OUTAGE),   Some(OUTAGE)]),
    (ServerDies,        [Some(NEW_FAIL), Some(NEW_FAIL),  Some(NEW_FAIL), Some(DOWN)]),
    (ServerRestarts,    [Some(BLIP),     Some(BLIP),      Some(BLIP),     Some(BLIP)]),
    (BackendsDrained,   [Some(NEW_FAIL), Some(NEW_FAIL),  Some(NEW_FAIL), None]),
    (OverlappingFaults, [None,           Some(UNSTABLE),  Some(UNSTABLE), None]),
];

/// A combination that Naru does not support, and that `naru status` names.
pub struct Unsupported {
    /// The combination has one value of each list.
    pub values: &'static [&'static [Value]],
    /// The findings of which the status has one.
    findings: &'static [FindingId],
    reason: &'static str,
}

pub const UNSUPPORTED: &[Unsupported] = &[Unsupported {
    values: &[&[MacFilter], &[Direct]],
    findings: &[FindingId::BackendSilent],
    reason: "This mode forwards frames from a MAC address that the node does not have. Use `nat`",
}];

/// Failures of clients that `naru status` cannot see. A failure has one value of each list, where
/// the client and its protocol count and the scenario's others do not.
const BLIND_SPOTS: &[(&[&[Value]], &str)] = &[
    (
        &[&[Direct], &[Udp]],
        "UDP in mode `direct`: Naru sees no replies",
    ),
    (
        &[&[Floating], &[DataBlocked]],
        "Failures at a floating address without a service that its checks do not notice",
    ),
];

/// The blind spot of [`misses_silent_link`].
const SILENT_LINK: &str = "A link that receives nothing, if it is a side interface or the host knows only other nodes there";

/// Returns whether a node knows a machine on the LAN that is no node, whose silence would prove a dead link.
pub fn knows_neighbour(scenario: Scenario) -> bool {
    scenario.has_any(&[LanClient, RoutedClient, PlainServer])
}

/// Returns whether the LAN is only a side interface, because it has no virtual IP, backend or default route.
pub fn has_lan_on_side_interface(scenario: Scenario) -> bool {
    let has_servers_on_lan = scenario.has(PlainServer) && !scenario.has(Dnat);
    scenario.has(TwoNetworks) && scenario.serves_node_address() && !has_servers_on_lan
}

/// Returns whether the event silences the LAN, and no node can tell.
fn misses_silent_link(scenario: Scenario) -> bool {
    scenario.has_any(&[OwnerCutOff, SwitchOutage])
        && (has_lan_on_side_interface(scenario) && !scenario.has(Dnat)
            || scenario.has(HeartbeatCable) && !knows_neighbour(scenario))
}

/// Returns whether `naru status` cannot see that `client` fails with `protocol`.
pub fn is_blind_spot(scenario: Scenario, client: Value, protocol: Value) -> bool {
    let others = scenario.values().iter();
    let others = others.filter(|value| {
        ![client, protocol]
            .map(Value::dimension)
            .contains(&value.dimension())
    });
    let values: Values = others.chain([client, protocol]).collect();
    misses_silent_link(scenario)
        || BLIND_SPOTS
            .iter()
            .any(|(lists, _)| lists.iter().all(|list| values.has_any(list)))
}

/// Returns whether the host's rules or a probe can confirm that `client` fails with `protocol`. Otherwise the
/// status only warns.
pub fn is_confirmable(scenario: Scenario, client: Value, protocol: Value) -> bool {
    let is_external = scenario.client_node(client).is_none();
    // With an affinity, the client may never come to a backend on the node that it has reached.
    let is_dropped_by_owner = is_external && !scenario.has_any(&[PlainServer, Affinity]);
    match scenario.event() {
        _ if find_unsupported(scenario).is_some() => false,
        _ if scenario.has(Floating) => true,
        FirewallClosed => {
            is_dropped_by_owner || protocol == Tcp && (is_external || scenario.has(PlainServer))
        }
        DataBlocked => is_dropped_by_owner,
        ServerDies => protocol == Tcp,
        _ => true,
    }
}

/// Returns the promise for a scenario's clients and backends whose nodes the event does not hit.
pub fn find_promise(scenario: Scenario) -> Promise {
    let column = if scenario.node_count() == 1 {
        0
    } else if scenario.has(Floating) {
        3
    } else {
        1 + usize::from(outlives_owner(scenario))
    };
    // The test then keeps the owner away for longer than its connections are kept.
    if column == 1 && is_cut_off_with_client(scenario) {
        return BREAK;
    }
    let row = PROMISES.iter().find(|row| row.0 == scenario.event());
    let cell = row.and_then(|(_, cells)| cells[column]);
    let promised = cell.unwrap_or_else(|| panic!("the table has no promise for `{scenario}`"));
    match (is_cut_off_but_heard(scenario), promised.open) {
        (true, OpenConnections::Continue) => OUTAGE,
        (true, open) => promise(NewConnections::Outage, open),
        (false, _) => promised,
    }
}

/// Returns whether the event stops one server of several, in a service with retries.
pub fn has_spare_server(scenario: Scenario) -> bool {
    scenario.backends().len() > 1
        && !scenario.has_any(&[Floating, Maglev, Affinity, PortRange, Direct])
        && scenario.has_any(&[ServerDies, ServerRestarts])
}

/// Returns how many requests of `client` with `protocol` may fail while one server of several refuses, if
/// retries limit that. One may be under way when the server exits.
pub fn find_refusal_limit(scenario: Scenario, client: Value, protocol: Value) -> Option<usize> {
    match protocol {
        _ if !has_spare_server(scenario) => None,
        Udp if scenario.has(Dsr) => None,
        Udp => Some(REFUSED_QUERIES),
        _ if client == NodeClient => Some(REFUSED_SOCKETS + 1),
        _ => Some(1),
    }
}

/// Returns the longest time in which requests fail at a takeover. The backends of a detached node get
/// requests by `dsr` until the probes of that mode have failed.
pub fn find_takeover_time(scenario: Scenario) -> Duration {
    match scenario.has(Dsr) && scenario.has(Detached) && !falls_back_to_nat(scenario) {
        true => FALLBACK_TIME,
        false => TAKEOVER_TIME,
    }
}

/// Returns whether the owner has to notice by itself that it is cut off, which takes some seconds.
pub fn is_cut_off_but_heard(scenario: Scenario) -> bool {
    scenario.has(HeartbeatCable) && scenario.has(OwnerCutOff)
}

/// Returns whether the event cuts the owner off together with a client on it, for which it is an outage.
pub fn is_cut_off_with_client(scenario: Scenario) -> bool {
    let is_on_owner = |client| scenario.client_node(client) == Some(0);
    scenario.has_any(&[CablePulled, OwnerCutOff]) && scenario.clients().any(is_on_owner)
}

/// Returns whether the mode's connections need nothing of the node that has accepted them.
pub fn outlives_owner(scenario: Scenario) -> bool {
    !scenario.has_any(&[Nat, NatFromAddress])
        && !falls_back_to_nat(scenario)
        && !refuses_vip_as_source(scenario)
}

/// Returns whether the nodes use their own addresses in place of a floating address as the source, and
/// warn of it, because the backends are on the nodes.
pub fn refuses_vip_as_source(scenario: Scenario) -> bool {
    scenario.has(FloatingService) && scenario.has(NatFromVip) && !scenario.has(PlainServer)
}

/// Returns whether the probes of mode `dsr` fail, so that the nodes use `nat` and warn of it.
pub fn falls_back_to_nat(scenario: Scenario) -> bool {
    scenario.has(Dsr) && scenario.has(MacFilter)
}

/// Returns whether the scenario has a setting that the nodes cannot use, of which the finding `id` warns.
pub fn expects_warning(scenario: Scenario, id: &str) -> bool {
    let has_idle_snat_address = scenario.has(NatFromAddress) && has_lan_on_side_interface(scenario);
    id == FindingId::DsrUnavailable.name() && falls_back_to_nat(scenario)
        || id == FindingId::SnatAddressUnusable.name() && has_idle_snat_address
}

/// Returns how `naru status` names the cause of an outage in a scenario.
pub fn find_cause(scenario: Scenario) -> Cause {
    match (find_unsupported(scenario), scenario.event()) {
        (Some(unsupported), _) => Cause::Findings(unsupported.findings),
        (_, CablePulled) => Cause::Findings(&[
            FindingId::LinkDown,
            FindingId::FloatingLinkDown,
            FindingId::LinkSilent,
        ]),
        (_, OwnerCutOff | SwitchOutage) => Cause::Findings(&[FindingId::LinkSilent]),
        (_, FirewallClosed | DataBlocked) => Cause::Findings(&[
            FindingId::HostFirewallDrops,
            FindingId::DroppedBehindHost,
            FindingId::BackendRefuses,
            FindingId::BackendSilent,
            FindingId::RepliesLost,
            FindingId::DataUnacknowledged,
            FindingId::FloatingCheckFails,
            FindingId::NoBackend,
        ]),
        (_, ServerDies) => Cause::Findings(&[
            FindingId::BackendRefuses,
            FindingId::BackendSilent,
            FindingId::FloatingCheckFails,
            FindingId::NoBackend,
        ]),
        (_, BackendsDrained) => Cause::Findings(&[FindingId::NoBackend]),
        (_, Detached | PoweredOff) => Cause::NoAgent,
        _ => Cause::Any,
    }
}

pub fn find_unsupported(scenario: Scenario) -> Option<&'static Unsupported> {
    let mut all = UNSUPPORTED.iter();
    all.find(|unsupported| {
        unsupported
            .values
            .iter()
            .all(|values| scenario.has_any(values))
    })
}

/// Returns the generated part of `docs/dev/promises.md`.
pub fn render_tables() -> String {
    let mut text = format!(
        "| event | {} |\n|---|---|---|---|---|\n",
        COLUMNS.join(" | ")
    );
    for (event, cells) in PROMISES {
        let cells = cells.map(|cell| cell.map_or_else(|| "–".to_owned(), Promise::describe));
        let (description, cells) = (event.description(), cells.join(" | "));
        writeln!(text, "| {description} (`{event}`) | {cells} |").unwrap();
    }
    let times = [SERVED_WITHIN, TAKEOVER_TIME, FALLBACK_TIME, LONGEST_PAUSE];
    let [served, takeover, fallback, pause] = times.map(|time| time.as_secs_f32());
    write!(
        text,
        "
| word | meaning |
|---|---|
| nothing | Each new connection is answered within {served} s. Open connections pause for at most {pause} s, and UDP flows keep their backend. |
| blip | The server's own connections fail while it is away, and none after that. |
| takeover | New connections may fail for {takeover} s each time that the address moves. In mode `dsr`, those to the backends of a detached node may fail for {fallback} s. |
| outage | New connections may fail until the event ends. |
| pause | Open connections may pause until the event ends, and then continue. In a group, those of an owner that stays away for 7 s are reset. |
| UDP moves | A UDP flow may get another backend. |
| break | Open connections may break. |

In a service with [retries](../failures.md#retries) and no port range, a server that exits for 9 s refuses no TCP client, except for {REFUSED_SOCKETS} connections
of the node's own processes. Outside mode `dsr`, it refuses at most {REFUSED_QUERIES} UDP queries of a client.

`naru status` shows no trouble while every client is served, unless the event has hit the node itself. After the event, all its troubles and warnings end.

| not supported | reason and remedy |
|---|---|
"
    )
    .unwrap();
    for Unsupported { values, reason, .. } in UNSUPPORTED {
        let list = |values: &&[Value]| {
            let names = values.iter().map(|value| format!("`{value}`"));
            names.collect::<Vec<_>>().join(" or ")
        };
        let combination = values.iter().map(list).collect::<Vec<_>>().join(" with ");
        writeln!(text, "| {combination} | {reason} |").unwrap();
    }
    text += "\n| not seen by `naru status` |\n|---|\n";
    text.extend(
        BLIND_SPOTS
            .iter()
            .map(|(_, description)| *description)
            .chain([SILENT_LINK])
            .map(|description| format!("| {description} |\n")),
    );
    text
}

// === impl Promise ===

impl Promise {
    fn describe(self) -> String {
        let new = match self.new {
            NewConnections::Served => None,
            NewConnections::Blip => Some("blip"),
            NewConnections::Takeover => Some("takeover"),
            NewConnections::Outage => Some("outage"),
        };
        let open = match self.open {
            OpenConnections::Continue => None,
            OpenConnections::Pause => Some("pause"),
            OpenConnections::PauseUdpMoves => Some("pause, UDP moves"),
            OpenConnections::Break => Some("break"),
        };
        match new.into_iter().chain(open).collect::<Vec<_>>()[..] {
            [] => "nothing".to_owned(),
            ref words => words.join(", "),
        }
    }
}

// === impl OpenConnections ===

impl OpenConnections {
    pub fn may_pause(self) -> bool {
        self != Self::Continue
    }

    pub fn may_move_udp(self) -> bool {
        !matches!(self, Self::Continue | Self::Pause)
    }
}
