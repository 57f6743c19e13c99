//! Lets packets to and from local pods bypass the host's network stack, see [`lb_common::offload`].
//! Approves individual connections.
#![allow(
    unsafe_code,
    reason = "tuples are read as raw bytes from a ring buffer"
)]

use std::{io, ptr};

use aya::maps::{Map, MapData, RingBuf};
use lb_common::{StackBypassEntry, Tuple, hash, offload};
use lb_model::format_error_chain;
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;

use super::{
    Datapath, DatapathError, Options, Result, maps_dir, mmap_array::MmapArray, tc::TcMechanism,
};
use crate::net;

/// Selects whether packets to and from local pods may bypass the kernel's network stack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum StackBypassMode {
    /// Bypass the kernel's network stack for a connection as long as the stack itself keeps
    /// accepting that connection.
    #[default]
    Auto,
    /// Always go through the kernel's network stack.
    Stack,
    /// Like `auto`, but also bypass the stack if a pod's interface has a qdisc or other software's
    /// TC programs. Those then see only some of the packets.
    Direct,
}

/// Receives and approves the BPF program's requests to let a connection bypass the host's network
/// stack.
pub struct StackBypassApprover {
    #[allow(deprecated, reason = "the replacement API is unsafe")]
    requests: AsyncFd<RingBuf<MapData>>,
    bypass_entries: MmapArray,
    flow_hash_secret: u64,
}

impl Options {
    /// Returns whether packets may bypass the host's stack. This requires TCX, because Naru
    /// cannot tell its own clsact qdisc from one that holds other software's filters. The agent for
    /// the address of an API server leaves the pods' veths to the other agent.
    pub(super) fn is_stack_bypass_enabled(&self) -> bool {
        self.stack_bypass_mode != StackBypassMode::Stack
            && !self.serves_api_server
            && self.tc_attach_mode.resolve_for_kernel() == TcMechanism::Tcx
    }
}

impl Datapath {
    /// Returns whether packets to and from local pods may bypass the host's stack.
    pub fn is_stack_bypass_enabled(&self) -> bool {
        self.options.is_stack_bypass_enabled()
    }

    /// Returns whether packets bypass the stack even on pod veths that have a qdisc or other
    /// software's TC programs (`--local-path direct`).
    pub fn bypasses_stack_despite_foreign_tc(&self) -> bool {
        self.options.stack_bypass_mode == StackBypassMode::Direct
    }

    /// Creates the handler of the BPF program's requests to let connections bypass the host's
    /// network stack, to be run with [`StackBypassApprover::serve`]. Returns `None` if bypassing is
    /// disabled. Call it only once.
    #[allow(deprecated, reason = "the replacement API is unsafe")]
    pub fn take_stack_bypass_approver(&mut self) -> Result<Option<StackBypassApprover>> {
        if !self.options.is_stack_bypass_enabled() {
            return Ok(None);
        }
        let missing_map = |map: &str| DatapathError::MissingFromObject {
            what: format!("map {map}"),
        };
        let Some(Map::Array(offloads)) = self.ebpf.take_map("OFFLOADS") else {
            return Err(missing_map("OFFLOADS"));
        };
        let requests = self.ebpf.take_map("BYPASS_REQUESTS");
        let requests = requests.ok_or_else(|| missing_map("BYPASS_REQUESTS"))?;
        let requests = RingBuf::try_from(requests)
            .map_err(DatapathError::from_map_error("BYPASS_REQUESTS"))?;
        let requests = AsyncFd::new(requests).map_err(|error| DatapathError::Map {
            map: "BYPASS_REQUESTS",
            reason: format_error_chain(error),
        })?;
        Ok(Some(StackBypassApprover {
            requests,
            bypass_entries: MmapArray::new("OFFLOADS", offloads)?,
            flow_hash_secret: MmapArray::open_pinned(&maps_dir(&self.options.pin_dir), "SECRET")?
                .get(0),
        }))
    }
}

impl StackBypassApprover {
    /// Approves the BPF program's requests to let connections bypass the host's network stack, as
    /// they arrive. conntrack is prepared first, because it will no longer see all packets.
    pub async fn serve(mut self) {
        let mut last_error = String::new();
        while let Ok(mut ready) = self.requests.readable_mut().await {
            let mut tuples = Vec::new();
            while let Some(item) = ready.get_inner_mut().next() {
                if item.len() >= size_of::<Tuple>() {
                    // SAFETY: the item is long enough, and a `Tuple` holds only integers, so any
                    // bit pattern is valid.
                    tuples.push(unsafe { ptr::read_unaligned(item.as_ptr().cast::<Tuple>()) });
                }
            }
            ready.clear_ready();
            for tuple in tuples {
                match self.approve_connection(&tuple) {
                    Ok(()) => {}
                    Err(error) if last_error == error.to_string() => {}
                    Err(error) => {
                        last_error = error.to_string();
                        tracing::warn!(
                            "connections to pods of this node go through the kernel's network stack, \
                             because its connection tracking cannot be changed: {error}"
                        );
                    }
                }
            }
        }
    }

    fn approve_connection(&self, client: &Tuple) -> io::Result<()> {
        net::prepare_conntrack_for_bypass(client)?;
        for tuple in [*client, client.reversed()] {
            let key = hash::tuple_hash(&tuple, self.flow_hash_secret);
            let entry = StackBypassEntry::new_with_bypass_allowed(key).words();
            let offset = hash::reduce_to_range(key, offload::LEN as u32) as usize * entry.len();
            for (word, value) in (offset..).zip(entry) {
                self.bypass_entries.set(word, value);
            }
        }
        Ok(())
    }
}
