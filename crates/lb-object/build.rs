//! Builds the eBPF datapath object that this crate embeds.
#![forbid(unsafe_code)]

use std::{env, error::Error, fs, path::PathBuf};

use ebpf_toolchain::DATAPATH_OBJECT;

const COMPRESSION_LEVEL: i32 = 9;

fn main() -> Result<(), Box<dyn Error>> {
    ebpf_toolchain::build_and_embed_ebpf_object(DATAPATH_OBJECT);
    let dir = PathBuf::from(env::var_os("OUT_DIR").ok_or("cargo did not set OUT_DIR")?);
    // Without an object, the call above has reported the reason.
    let path = dir.join(DATAPATH_OBJECT);
    let object = if path.exists() {
        fs::read(path)?
    } else {
        Vec::new()
    };
    Ok(fs::write(
        dir.join("object.zst"),
        zstd::bulk::compress(&object, COMPRESSION_LEVEL)?,
    )?)
}
