//! Tests port ranges.
