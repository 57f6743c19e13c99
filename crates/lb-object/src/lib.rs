//! The kernel program, compiled. Only programs depend on this crate and hand it to the datapath: a
//! change of the kernel program compiles no library anew.

include!(concat!(env!("OUT_DIR"), "/object.rs"));
