//! Replicas: flow entries and session affinities in a form that another node can use.
//!
//! Backend IDs, service indices and clocks differ between nodes, so a replica names frontends and
//! backends by address, and times relative to now. [`ReplicaExporter`] reads replicas from the maps
//! of one node, and [`ReplicaImporter`] writes them into those of another.

mod export;
mod import;
mod types;

pub use self::{
    export::ReplicaExporter,
    import::ReplicaImporter,
    types::{AffinityReplica, FlowForwardingPath, FlowReplica, Replica, ServiceSnapshot},
};
