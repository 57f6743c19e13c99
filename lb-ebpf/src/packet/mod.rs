//! Packet access: parsing, header layouts, and the frame operations of XDP and TC.

pub mod frame;
pub mod headers;
pub mod parse;
pub mod protocol;
pub mod simple;
pub mod tc;
pub mod transport;
pub mod view;
pub mod xdp;
