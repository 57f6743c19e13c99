//! Lets packets to and from local pods bypass the host's network stack, see [`lb_common::offload`]. The
//! BPF program requests this for each connection, and this module approves the request once conntrack is
//! prepared.
#![allow(
    unsafe_code,
    reason = "tuples are read as raw bytes from a ring buffer"
)]

use std::{io, ptr, sync::Arc};

use aya::maps::{MapData, RingBuf};
use lb_common::{StackBypassEntry, Tuple, hash, offload};
use lb_linux::net;
use lb_model::format_error_chain;
use tokio::io::unix::AsyncFd;

use crate::{
    Flows,
    error::{DatapathError, Result},
    maps::{agent_block::AgentBlockHandle, dirs, handles::NamedMap, table},
    options::StackBypassMode,
};

/// Receives and approves the BPF program's requests to let a connection bypass the host's network
/// stack.
pub struct StackBypassApprover {
    #[allow(deprecated, reason = "the replacement API is unsafe")]
    requests: AsyncFd<RingBuf<MapData>>,
    agent_block: Arc<AgentBlockHandle>,
    flow_hash_secret: u64,
}

impl Flows<'_> {
    /// Returns whether packets to and from local pods may bypass the host's stack.
    pub fn is_stack_bypass_enabled(&self) -> bool {
        self.services.options.is_stack_bypass_enabled()
    }

    /// Returns whether packets bypass the stack even on pod veths that have a qdisc or other
    /// software's TC programs (`--local-path direct`).
    pub fn bypasses_stack_despite_third_party_tc(&self) -> bool {
        self.services.options.stack_bypass_mode == StackBypassMode::Direct
    }

    /// Creates the handler of the BPF program's requests to let connections bypass the host's
    /// network stack, to be run with [`StackBypassApprover::serve`]. Returns `None` if bypassing is
    /// disabled. Call it only once.
    #[allow(deprecated, reason = "the replacement API is unsafe")]
    pub fn create_stack_bypass_approver(&mut self) -> Result<Option<StackBypassApprover>> {
        if !self.services.options.is_stack_bypass_enabled() {
            return Ok(None);
        }
        let map = table::BYPASS_REQUESTS.name;
        let pin = dirs::pin_path(&self.services.options.pin_dir, &table::BYPASS_REQUESTS);
        let requests = AsyncFd::new(NamedMap::open_pinned(map, &pin)?.map);
        Ok(Some(StackBypassApprover {
            requests: requests.map_err(|error| DatapathError::Map {
                map,
                reason: format_error_chain(error),
            })?,
            agent_block: Arc::clone(&self.services.maps.agent_block),
            flow_hash_secret: self.services.maps.hash_secret.get(0),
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
        net::relax_conntrack_window_checks_and_timeout(client)?;
        net::accept_resets_behind_acknowledged_data()?;
        for tuple in [*client, client.reversed()] {
            let key = hash::tuple_hash(&tuple, self.flow_hash_secret);
            let entry = StackBypassEntry::new_with_bypass_allowed(key).words();
            let index = hash::reduce_to_range(key, offload::LEN as u32);
            self.agent_block.write_bypass_entry(index, entry);
        }
        Ok(())
    }
}
