//! Unpins the tables of stages that earlier agents and resizes have left, once no hook needs them. Their programs would
//! keep the replaced maps in memory.

use std::path::Path;

use aya::Ebpf;

use super::{links, relays};
use crate::{
    error::Result,
    pin_dir::remove_pin_if_present,
    verify::{list_ids_of_callers, list_table_pins},
};

/// Removes the pins of the programs that `ebpf` does not have and that no hook runs. Returns whether a hook may still
/// need the pin of such an old program.
pub(crate) fn unpin_unused_tables(pin_dir: &Path, ebpf: &Ebpf) -> Result<bool> {
    let (mut pins, own_ids) = (list_table_pins(pin_dir)?, list_ids_of_callers(ebpf)?);
    pins.retain(|(id, _)| !own_ids.contains(id));
    // A relay hides the programs behind it.
    if pins.is_empty() || !relays::list_relay_pins(pin_dir)?.is_empty() {
        return Ok(!pins.is_empty());
    }
    let attached_ids = links::list_attached_program_ids(pin_dir)?;
    for (_, pin) in pins.extract_if(.., |(id, _)| !attached_ids.contains(id)) {
        remove_pin_if_present(&pin)?;
    }
    Ok(!pins.is_empty())
}
