//! The compiled eBPF datapath object. Only binaries depend on this crate and pass the object to the
//! loader, so a change to the eBPF code does not recompile any library.

include!(concat!(env!("OUT_DIR"), "/object.rs"));
