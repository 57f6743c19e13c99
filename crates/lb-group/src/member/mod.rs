//! The state that the members of a group publish by gossip, and one node's view of them.

mod features;
mod member_state;
mod obstacle;
mod service_digests;
mod view;

pub use self::{
    features::ForwardingFeatures,
    member_state::MemberState,
    obstacle::Obstacle,
    service_digests::{ServiceDigest, ServiceDigests, digest_services},
    view::{HostWithSameNodeName, Member, MembershipView},
};
