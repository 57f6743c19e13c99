//! Tests floating addresses.
