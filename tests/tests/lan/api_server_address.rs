//! Tests the address of the API server.
