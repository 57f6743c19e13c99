//! Tests backends that do not run Naru.
