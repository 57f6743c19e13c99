//! The table of all findings. `docs/findings.md` is generated from it.

use super::Severity;

macro_rules! findings {
    ($($variant:ident = $name:literal, $severity:ident, $subject:literal, $meaning:literal, $remedy:literal;)*) => {
        /// The kind of a [`Finding`](super::Finding).
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum FindingId {
            $(#[doc = $meaning] $variant,)*
        }

        impl FindingId {
            /// All kinds, in the order in which they are reported: causes before their effects.
            pub const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// Returns the declaration of this kind.
            pub const fn declaration(self) -> Declaration {
                match self {
                    $(Self::$variant => Declaration {
                        name: $name,
                        severity: Severity::$severity,
                        subject: $subject,
                        meaning: $meaning,
                        remedy: $remedy,
                    },)*
                }
            }
        }
    };
}

/// One row of the table of findings.
#[derive(Clone, Copy, Debug)]
pub struct Declaration {
    /// The stable id, for scripts and metrics.
    pub name: &'static str,
    /// The severity while clients depend on the subject.
    pub severity: Severity,
    /// The kind of object that the subject names.
    pub subject: &'static str,
    /// The condition under which the agent reports the finding.
    pub meaning: &'static str,
    /// The remedy, unless the finding has a more specific one.
    pub remedy: &'static str,
}

impl FindingId {
    /// Returns the stable id.
    pub const fn name(self) -> &'static str {
        self.declaration().name
    }

    /// Returns the kind with this stable id. A later release may have ids that this one lacks.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|id| id.name() == name)
    }
}

findings! {
    NoConfiguration = "no-configuration", Trouble, "source",
        "The agent has loaded no valid configuration since it started.",
        "correct the errors of the source";
    FileUnused = "file-unused", Warning, "file",
        "The command line names no source, and /etc/naru holds a file or a key that the agent does not use.",
        "restart the agent";
    ConfigRejected = "config-rejected", Warning, "source, or object of a cluster",
        "The source, or an object in it, is invalid. The last valid version stays in effect.",
        "correct the error";
    SourceUnreachable = "source-unreachable", Warning, "source",
        "The agent cannot watch the API server. Its last answer stays in effect.",
        "check that the API server runs, and that it admits Naru";
    DefinitionDeleted = "definition-deleted", Warning, "CustomResourceDefinition",
        "Pools, advertisements or BGP objects were deleted together with their definition. They stay in effect.",
        "restore the definitions with `naru install`, and create the objects again";
    SettingIneffective = "setting-ineffective", Warning, "object",
        "A valid object has a part that cannot work, such as a misspelt annotation or a route to a missing Service.",
        "correct that part";
    NameUnresolved = "name-unresolved", Warning, "host name",
        "The name of a backend has no usable address. The backend keeps its last ones, if it had any.",
        "correct the name, or add it to DNS or /etc/hosts";
    ReconcileFailed = "reconcile-failed", Trouble, "step",
        "The agent cannot apply the configuration. A trouble after 10 s.",
        "restart the agent if this stays";
    OverLimit = "over-limit", Trouble, "Service",
        "A Service exceeds a limit, and is not served.",
        "give it fewer ports, addresses or backends";
    MapsFull = "maps-full", Trouble, "service port",
        "The maps of this node have no room for a part of a service.",
        "wait until removed entries are free, remove Services, or raise the memory limit";
    ServiceReduced = "service-reduced", Warning, "Service",
        "A Service is served with smaller slot tables, or without an external IP that is not allowed.",
        "use fewer ports, or an allowed address";
    GatewayNotAccepted = "gateway-not-accepted", Trouble, "Gateway",
        "A Gateway or one of its listeners is invalid.",
        "correct the Gateway";
    NoAddress = "no-address", Trouble, "Service",
        "A Service of type LoadBalancer has no address. A trouble after 5 s.",
        "check its request, its pool and the node or controller that assigns addresses";
    RequestNotMet = "request-not-met", Warning, "Service",
        "A Service keeps its address, because it cannot have the address or pool that it requests.",
        "correct the request";
    SecondAddressMissing = "second-address-missing", Warning, "Service",
        "A dual-stack Service has an address of only one family.",
        "add addresses of the other family to its pool";
    ExternalIpTaken = "external-ip-taken", Warning, "service port",
        "Another Service has an external or cluster IP of this one from a pool.",
        "remove it, or give the other Service another address";
    LeaseLost = "lease-lost", Trouble, "address",
        "A DHCP lease has ended, and the server has granted no other.",
        "check the DHCP server and its free addresses";
    LeaseNotRenewed = "lease-not-renewed", Warning, "DHCP client",
        "A DHCP lease cannot be extended.",
        "check the DHCP server before the lease ends";
    ReservationUnused = "reservation-unused", Warning, "DHCP client",
        "The DHCP server offers another address than the one in use.",
        "if that address is reserved for it, create the Service or Gateway again";

    NoUplink = "no-uplink", Warning, "node",
        "No interface leads to clients.",
        "add a default route, or name an interface with --interface";
    InterfaceMissing = "interface-missing", Warning, "interface",
        "An interface that --interface names does not exist.",
        "create it, or correct --interface";
    AttachFailed = "attach-failed", Warning, "interfaces",
        "The programs are not attached to an interface, a bridge port or a pod's veth.",
        "remove that obstacle; the agent keeps trying";
    LinkDown = "link-down", Trouble, "address",
        "The interface of an address is down or has no carrier. A trouble if this node also reaches no backend.",
        "check the cable and `ip link`";
    FloatingLinkDown = "floating-link-down", Trouble, "address",
        "The interface of a floating address is down or has no carrier.",
        "check the cable and `ip link`";
    LinkSilent = "link-silent", Trouble, "interface",
        "An interface is up, but for 3 s receives nothing, also when its neighbours are asked by ARP or NDP.",
        "check the switch and its port";
    HookLost = "hook-lost", Trouble, "interface",
        "Packets do not reach Naru's TC programs, and repairs have not helped.",
        "find the other program with `tc monitor` or `bpftool net show`";
    XdpBesideCalico = "xdp-beside-calico", Warning, "interface",
        "Naru has an XDP program on a node with Calico, which keeps trying to remove it.",
        "restart the agent with --attach tc. If Calico has xdpEnabled: false, ignore this";
    ForwardingOff = "forwarding-off", Trouble, "interface",
        "The kernel does not forward the packets of an interface, although containers, guests or routing rules need that.",
        "turn on the sysctl `forwarding` of the interface";
    StrictRpFilter = "strict-rp-filter", Trouble, "interface",
        "Clients fail, and `rp_filter` is strict on one of several interfaces.",
        "set sysctl net.ipv4.conf.all.rp_filter=2";
    IpvsAnswersArp = "ipvs-answers-arp", Warning, "interface",
        "kube-proxy runs in IPVS mode, so every node's kernel answers ARP for the Service addresses.",
        "set strictARP: true in kube-proxy's configuration, or set sysctl net.ipv4.conf.all.arp_ignore=1";
    KubeProxyRulesLeft = "kube-proxy-rules-left", Warning, "node",
        "Naru has replaced kube-proxy, whose netfilter rules are still there.",
        "reboot the node";
    NoServiceProxy = "no-service-proxy", Warning, "node",
        "A Service has mode `announce`, but no other service proxy runs on this node. If Naru replaces kube-proxy there, it forwards the packets itself.",
        "run kube-proxy on this node and the agent with --replace-kube-proxy=auto, or choose mode nat or dsr";
    AnnotationNeedsForwarding = "annotation-needs-forwarding", Warning, "service port",
        "A Service in mode `announce` has an annotation that only Naru's own forwarding can honour.",
        "remove the annotation, or set naru.dev/mode to nat or dsr";
    ConntrackLimitLow = "conntrack-limit-low", Warning, "node",
        "The agent cannot raise a limit of conntrack to kube-proxy's value.",
        "set that sysctl on the host";
    HealthPortUnavailable = "health-port-unavailable", Warning, "Service",
        "The agent cannot listen on a Service's `healthCheckNodePort`.",
        "check that no other program, such as kube-proxy, listens there";
    PortInUse = "port-in-use", Warning, "service port",
        "A program of this host listens on the port of a wildcard. It keeps its clients, unless every user may bind the port and it runs under no system account.",
        "stop that program, after which Naru serves the port at once, or give the service another port";
    HostPortDropped = "host-port-dropped", Hint, "address",
        "In the last 5 min, a client has asked a virtual IP for a port that no service has, but a program of this host.",
        "if that program should serve them, list the address in `floating_addresses` too";
    SnatAddressUnusable = "snat-address-unusable", Warning, "address",
        "A --snat-address, or the address of `snat_source: vip`, cannot be a source.",
        "give an address that nothing else uses";
    DhcpInterfaceUnused = "dhcp-interface-unused", Warning, "pool",
        "A pool leases its addresses on an interface where Naru announces nothing.",
        "add that interface with --interface";

    NoBackend = "no-backend", Trouble, "service port",
        "A service has no backend that takes connections, or none in the IP family of an address. For a cluster IP without endpoints, it is a warning until a client tries.",
        "bring one back, or add another";
    NoBackendHere = "no-backend-here", Warning, "service port",
        "A service of a file has no backend that takes connections on this node, so another node gets its clients.",
        "bring one back, or add another";
    BackendUnreachable = "backend-unreachable", Warning, "backend",
        "No attached interface leads to a backend.",
        "add a route, or start the pod network on this node";
    WrongNodeName = "wrong-node-name", Warning, "backend or address",
        "A backend or a node's address is on this host, but the source names another node.",
        "start the agent with that --node-name";
    DirectBackendRouted = "direct-backend-routed", Warning, "service port",
        "A backend of a service in mode `direct` is behind a router.",
        "put it on a LAN of this node, or use mode nat";
    DrainedBackendMissing = "drained-backend-missing", Warning, "backend",
        "A backend that `naru drain` has named does not exist.",
        "undo the drain";
    CheckCannotRun = "check-cannot-run", Warning, "check",
        "This host cannot run a health check, which keeps its last result.",
        "check the host's load, open files, addresses and ephemeral ports";
    ProgramRestricted = "program-restricted", Warning, "program",
        "A check or the notify program runs under the agent's restrictions, usually because another account could replace it. With a `user` other than root, it does not run.",
        "let only root write to the program, the configuration file and their directories";
    ProgramReplaceable = "program-replaceable", Warning, "program",
        "Another account could replace a check or the notify program, which runs as its `user`.",
        "let only root and that user write to the program and its directories";
    NotifyFails = "notify-fails", Warning, "address, service or program",
        "The notify program cannot be run, or has failed at the last event of an address or service.",
        "read the program's output in the log, correct it, and run it by hand with the same arguments";

    NoOwner = "no-owner", Trouble, "address",
        "For 5 s no node is eligible to announce an address; for 1 s if it is a floating address.",
        "remove that obstacle on one node";
    AddressOutsideSubnets = "address-outside-subnets", Warning, "address",
        "An address that only ARP or NDP announces is in no subnet of its owner, and has had no client there. A hint for a floating address without a prefix length.",
        "use a free address of the nodes' subnet, or give the clients' router an on-link route to it";
    ExternalIpUnannounced = "external-ip-unannounced", Warning, "address",
        "An external IP is in a subnet of this node, but is no node's address and has had no client. A hint unless it is in a pool.",
        "request it with the annotation metallb.io/loadBalancerIPs instead, or put it on a node";
    AddressInUse = "address-in-use", Trouble, "address",
        "A host outside the group answers ARP or NDP for an address.",
        "choose another address, or, if a router answers ARP for every address, start the agent with --no-conflict-detection";
    AddressHeldByNode = "address-held-by-node", Warning, "address",
        "A node answers ARP or NDP for an address that its agent does not announce.",
        "stop what does, such as MetalLB's speaker or keepalived, or check gossip";
    ElectionsDiffer = "elections-differ", Warning, "address",
        "Another node seems to elect another owner for an address.",
        "use the same configuration and options on all nodes";
    NodeAddressUnserved = "node-address-unserved", Trouble, "address",
        "A service has the address of a node that is down, or that has no pod for the policy `Local`.",
        "use an address that can move";
    FloatingCheckFails = "floating-check-fails", Trouble, "address",
        "A check of a floating address keeps failing on the host that has the address.",
        "check that the server runs, and that no firewall drops its packets";
    FloatingAddressForeign = "floating-address-foreign", Warning, "address",
        "Another program has put a floating address on an interface.",
        "remove it there with `ip address del`, and stop what adds it";
    PriorityOmitsNode = "priority-omits-node", Warning, "address",
        "The `priority` of a floating address names an unknown node, and not this one.",
        "add this node there, or set --node-name";

    BgpSessionDown = "bgp-session-down", Trouble, "BGP peer",
        "A BGP session has been down for 5 s. A warning if other routers have all its routes.",
        "check that the router has this node as a neighbour, with the same AS numbers and password";
    BfdSessionDown = "bfd-session-down", Warning, "BGP peer",
        "A BFD session has been down for 5 s.",
        "compare the BFD profile with the router's configuration";
    FamilyNotAdvertised = "family-not-advertised", Trouble, "address",
        "No BGP session carries the IP family of an address. A warning if the address is in a subnet of this node.",
        "enable that family on the router and with dualStackAddressFamily";
    NoAdvertiser = "no-advertiser", Trouble, "address",
        "An address depends on BGP, but no running node may advertise it.",
        "it needs a valid BGPPeer and a BGPAdvertisement that select a running node, and with externalTrafficPolicy Local one that has a pod";
    AggregateDrawsClients = "aggregate-draws-clients", Trouble, "address",
        "An aggregated route leads clients to this node, which does not serve their address.",
        "add a BGPAdvertisement without aggregationLength, or use the policy Cluster";
    RoutesUnused = "routes-unused", Hint, "BGP peer",
        "A BGP session has been up for 10 s, but no client has come by any of its routes.",
        "if clients fail, check that the router's import policy accepts the routes; FRRouting's default rejects all";
    EcmpBreaksConnections = "ecmp-breaks-connections", Warning, "service port",
        "A service that BGP advertises asks for mode `nat` or an algorithm without a hash.",
        "leave that choice out";

    FrontendShut = "frontend-shut", Trouble, "frontend",
        "The host's firewall drops all clients of a frontend, or a routing rule keeps it from being asked about them. In a cluster it is a warning.",
        "have the firewall accept the wanted clients at the frontend's address and port";
    FilterBypassed = "filter-bypassed", Warning, "chain",
        "A chain of the host's firewall drops some clients, but has another effect with Naru: it cannot be asked about them, or sees a backend's address in PREROUTING.",
        "put the allowed clients into the service's source ranges, or let that chain accept all clients of the frontend";
    ContainerRefused = "container-refused", Warning, "frontend and interface",
        "The host's firewall has kept one of its containers from a frontend within the last ten minutes.",
        "if containers need that frontend, have the firewall accept their network";
    AliasesDropped = "aliases-dropped", Warning, "network",
        "The host's firewall drops the UDP packets that its processes send to the aliases of services.",
        "let it accept outgoing packets to that network";
    HostFirewallDrops = "host-firewall-drops", Trouble, "address",
        "This host's rules or routes drop the clients' packets to a backend, or the replies. It becomes a trouble once a client fails. Bans, allow lists and rate limits remain warnings.",
        "let its firewall accept them";
    DroppedBehindHost = "dropped-behind-host", Warning, "address",
        "A backend answers this host but not its clients, or another node but not this one.",
        "look for a firewall or a NetworkPolicy on the way, and check the routes of its replies";
    RepliesBypassNaru = "replies-bypass-naru", Trouble, "address",
        "A backend's replies leave by an interface that Naru is not attached to. A warning until a client fails.",
        "attach Naru there with --interface, or correct the routes";
    BackendUnhealthy = "backend-unhealthy", Warning, "service port",
        "A backend fails its health check, and others take its clients.",
        "start or repair that server, or remove it from the service";
    BackendRefuses = "backend-refuses", Trouble, "service port",
        "A backend refuses its clients' connections or datagrams. It is a warning while they go to other backends.",
        "check that the server runs and listens on this port (in Kubernetes, the targetPort) and that no firewall rejects them, and give the service a health check";
    BackendSilent = "backend-silent", Trouble, "service port",
        "A backend does not answer its clients. It is a warning while retries lead them to other backends.",
        "check that the server runs, and that no firewall drops the packets";
    RepliesLost = "replies-lost", Warning, "service port",
        "A backend answers, but its clients do not get the replies.",
        "check the route to the clients, and the firewalls on it";
    RouterDropsHandshakes = "router-drops-handshakes", Warning, "service port",
        "Clients on a LAN of the node reach an address through a router, but complete no handshake. The replies bypass the router, whose stateful firewall then drops the rest.",
        "let the router accept or masquerade their packets";
    DataUnacknowledged = "data-unacknowledged", Trouble, "service port",
        "A backend accepts connections, but acknowledges no data.",
        "look for a firewall or NAT rule that hits open connections, and for a smaller MTU on the way";

    DuplicateNodeAddress = "duplicate-node-address", Warning, "address",
        "Several nodes have the same InternalIP, as behind the NAT adapter of VirtualBox.",
        "give each node its address on the common LAN, with --node-ip of the kubelet or of k3s";
    AgentMissing = "agent-missing", Trouble, "node",
        "A ready node that the DaemonSet selects has had no running agent for a minute. Beside kube-proxy it is a warning, unless no other node can serve an address.",
        "run `naru install` if the node lacks the image, or else remove the obstacle that its pod names";
    NodeLost = "node-lost", Warning, "node",
        "The agent of another node has stopped answering.",
        "check its power and its cables";
    AgentStopped = "agent-stopped", Warning, "node",
        "The agent of another node has stopped, and none has followed it for 45 s. That node keeps forwarding to the backends of that moment.",
        "start its agent, or remove the node from the source";
    OwnerUnheard = "owner-unheard", Warning, "node",
        "A node keeps answering for its addresses, but its agent is not heard.",
        "check that it runs, and that no firewall drops gossip between the nodes";
    NodeNeverHeard = "node-never-heard", Warning, "node",
        "20 s after the start, an expected node has never been heard.",
        "check that its agent runs with the same gossip key, and that UDP on the gossip port passes between the nodes";
    NoStandby = "no-standby", Warning, "address",
        "Other nodes are meant to take over an address, but for 5 s none of them can. A restart may take 45 s.",
        "repair one of them before the owner fails too";
    NodeTooOld = "node-too-old", Trouble, "node",
        "Another node's version is too old to work with this one, so both may answer for the same address.",
        "upgrade all nodes to the release before this one first";
    DuplicateNodeName = "duplicate-node-name", Warning, "node",
        "Another host has this node's name.",
        "start one of the two with --node-name";
    GossipKeyMissing = "gossip-key-missing", Warning, "node",
        "The configuration file in /etc/naru lists other nodes, but no key is beside it.",
        "copy the key of the other hosts there, and restart the agent";
    GossipKeyInvalid = "gossip-key-invalid", Warning, "node",
        "A changed gossip key cannot be read. The previous keys stay in use.",
        "correct the key file";
    ConfigsDiffer = "configs-differ", Trouble, "service port",
        "For 8 s a service has differed between the files of two nodes. A warning unless the owner of its address lacks it.",
        "copy the same configuration to all nodes";
    DsrUnavailable = "dsr-unavailable", Warning, "node or service port",
        "Backends of a service in mode `dsr` are reached by `nat`.",
        "run Naru with the same gossip key on their nodes";
    DefaultModeDiffers = "default-mode-differs", Warning, "node",
        "Another node runs without --default-mode dsr.",
        "give all nodes that flag";
    ReplicationStalled = "replication-stalled", Warning, "node",
        "Another node does not confirm this node's connections.",
        "check that UDP on the gossip port passes between the two";
    ReplicaStoreFull = "replica-store-full", Warning, "node",
        "The other nodes have more connections than this one can take over.",
        "raise --max-flows";
    TakeoverIncomplete = "takeover-incomplete", Warning, "node",
        "In the last 5 min, connections of another node have found no room in the flow table, or have evicted idle ones.",
        "restart the agent with a higher --max-flows";

    FlowTableNearlyFull = "flow-table-nearly-full", Warning, "node",
        "Established connections fill 80% of the flow table.",
        "restart the agent with a higher --max-flows";
    FlowTableFull = "flow-table-full", Warning, "node",
        "In the last 5 min, the full flow table has dropped new connections.",
        "restart the agent with a higher --max-flows";
    ConnectionsEvicted = "connections-evicted", Warning, "node",
        "In the last 5 min, the full flow table has evicted idle connections.",
        "restart the agent with a higher --max-flows";
    SnatPortsNearlyExhausted = "snat-ports-nearly-exhausted", Warning, "backend",
        "80% of the source ports towards a backend are in use.",
        "add backends, widen --snat-ports, or use mode dsr";
    SnatPortsExhausted = "snat-ports-exhausted", Warning, "node",
        "In the last 5 min, new connections have found no free source port.",
        "look for a UDP backend that answers slowly, add backends, widen --snat-ports, or use mode dsr";
    SynFlood = "syn-flood", Warning, "node",
        "In the last 5 min, half-open connections have piled up, and SYNs were dropped.",
        "look for a flood or for backends that do not answer, or raise --half-open-limit";

    MemoryLimitLow = "memory-limit-low", Warning, "node",
        "The agent's memory limit is too low for a start after a reboot. `naru status --ready` fails.",
        "raise the limit";
    FlowTableReduced = "flow-table-reduced", Hint, "node",
        "The flow table is smaller than by default, so that it fits the agent's memory limit.",
        "raise the limit if this node has more connections";
    PinsPrivate = "pins-private", Warning, "node",
        "The agent has mounted a BPF file system that ends with its container.",
        "give the container the host's, as with `-v /sys/fs/bpf:/sys/fs/bpf`";
    StateNotSaved = "state-not-saved", Warning, "node",
        "The state file cannot be written.",
        "check that disk";
    LogLinesLost = "log-lines-lost", Warning, "node",
        "The agent's log cannot be written.",
        "check the log's disk, or the program that reads it";
    TaskFailed = "task-failed", Warning, "task",
        "Periodic work of the agent fails, such as a scan of the flow table or a resize of the maps.",
        "restart the agent if this stays";
}
