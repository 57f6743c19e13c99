//! Common imports of the packet tests.

pub(crate) use lb_common::{
    Hook::{self, *},
    Verdict::{self, *},
};

pub(crate) use crate::{
    case,
    fixtures::*,
    frames::*,
    test_node::*,
    variants::{first_hook, has_fast_path},
};
