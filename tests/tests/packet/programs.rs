//! The programs that no other case loads. On x86-64 an agent of the tier `kernel` does.

use aya::{EbpfLoader, programs::Program};
use lb_common::config;
use lb_node::datapath::for_this_kernel;

use crate::prelude::*;

pub(crate) fn cases() {
    case("the verifier accepts all other programs").holds(|| {
        let mut ebpf = EbpfLoader::new()
            .override_global(config::FAST, &1_u8, true)
            .override_global(config::OFFLOAD, &1_u8, true)
            .override_global("AYA_LOG_LEVEL", &0_u8, true)
            .load(&for_this_kernel(lb_object::OBJECT).unwrap())
            .unwrap();
        for (name, program) in ebpf.programs_mut() {
            let loaded = match program {
                _ if ["naru_xdp", "naru_tc_ingress", "naru_tc_egress"].contains(&name) => continue,
                Program::Xdp(it) => it.load(),
                Program::SchedClassifier(it) => it.load(),
                Program::CgroupSockAddr(it) => it.load(),
                Program::CgroupSkb(it) => it.load(),
                Program::SkLookup(it) => it.load(),
                _ => panic!("{name} is of a new kind"),
            };
            loaded.expect(name);
        }
    });
}
