//! Loads and attaches the BPF programs, and reads and writes their maps. No other crate of the
//! agent uses BPF. This one takes the maps' contents as given, and must not know where they come from.
//!
//! All objects are pinned below [`Options::pin_dir`] and outlive the process. Opening the datapath reuses
//! the existing pins, so a restart is an ordinary reconcile, and an upgrade replaces the programs
//! behind live links.
//!
//! [`Datapath`] has four parts, each with the folder of its methods: [`Links`] (`attach/`), [`ServiceMaps`]
//! (`services/`), [`Flows`] and [`Stats`]. `resize/` replaces the maps and the programs, so it needs the whole. So does
//! `host/`, whose [`HostWriter`] decides when `attach/` is used.
//! `kernel/` and `maps/` depend on none of these.
#![deny(unsafe_code)]

mod attach;
mod detach;
mod error;
mod flows;
pub mod heap;
mod host;
mod kernel;
mod load;
mod maps;
mod neighbours;
mod open;
mod options;
mod pin_dir;
mod resize;
mod services;
mod stats;
mod tether;
mod upgrade;
mod verify;

pub use self::{
    attach::{
        cgroup::{API_SERVER_PIN_DIR_SUFFIX, find_cgroup2, has_third_party_connect_programs},
        firewall::PlannedEndPoint,
        hook_probes::PeerProbeReply,
        interfaces::AttachMode,
        steer::SkLookupListeners,
        tc::{Direction, HookPosition},
    },
    detach::{
        detach_and_unpin_all, do_programs_ask_about_containers, find_pin_dirs, has_pinned_links,
    },
    error::DatapathError,
    flows::{
        affinity::SessionAffinities,
        host_flows::HostFlowHandle,
        offload::StackBypassApprover,
        reader::{FlowEntry, FlowReader},
        replicas::{
            AffinityReplica, FlowForwardingPath, FlowReplica, Replica, ReplicaExporter,
            ReplicaImporter, ServiceSnapshot,
        },
        strays::{FlowAudit, FlowAuditor},
        sweep::{FlowGarbageCollector, FlowGcResult},
        translated_sockets::TranslatedSockets,
        usage::{FlowTableUsage, SnatPortPool},
    },
    host::{
        failure::{FailureKind, HostFailure},
        interfaces::AttachedHook,
        plan::{
            HookObstacle, HookPurpose, HostPart, HostPlan, HostSetting, Planned, PlannedHook,
            PlannedInterfaces, PlannedNodeVeth, PlannedPods, PlannedQuestions,
        },
        writer::HostWriter,
    },
    kernel::{
        drivers::{
            DriverWithResetOnXdpAttach, can_send_redirected_frames, has_fast_xdp_driver,
            hides_headers_from_xdp, identify_cards, may_reset_link_for_xdp,
        },
        preflight::{
            BPFFS, PinLifetime, check_bpf_prerequisites, check_socket_lb_prerequisites,
            mount_bpffs_if_missing,
        },
        promiscuous::{PromiscuousCards, needs_promiscuous_mode},
        syscall::repeat_interrupted_call,
        tc_mechanism::RequestedTcMechanism,
        xtables::{has_legacy_rules, has_legacy_tables, read_legacy_tables},
    },
    load::adapt_object_to_kernel,
    maps::{
        diff::MapWriteCounts,
        dirs::maps_dir,
        flow_tables::{FlowTables, StoredFlow},
        spec::MapGroup,
    },
    neighbours::NeighbourUpdater,
    open::{Datapath, Flows, Links, ServiceMaps, Stats},
    options::{
        DEFAULT_DRAIN_WINDOW, DEFAULT_PIN_DIR, Options, PreloadedPrograms, RemovedBackendPolicy,
        StackBypassMode,
    },
    resize::{
        alarm::InsertionAlarm,
        memory::{BYTES_PER_FURTHER_LOADER_THREAD, Footprint, MIB},
    },
    services::{
        claims::ArpResponderDeadline, drain_window::DrainedSlots, reset_holds::TcpResetSuppression,
    },
    stats::{
        attempts::ConnectionAttempt,
        explain::{DryRunResult, ProgTestRunOutput, TestPacket, VethProgram},
    },
    tether::{TETHER_MOUNT_DIR, create_netns_for_node_reset_detection},
};
