//! Loads the BPF programs that no other packet test uses. On x86-64 this needs `--all`, because the
//! agents of the `kernel` and `lan` tests load them.

use aya::{EbpfLoader, programs::Program};
use lb_common::config;
use lb_datapath::{adapt_object_to_kernel, repeat_interrupted_call};

use crate::prelude::*;

pub(crate) fn register_tests() {
    case("the verifier accepts the BPF programs that no other packet test loads").register(|| {
        let mut ebpf = EbpfLoader::new()
            .override_global(config::FAST_PATH, &1_u8, true)
            .override_global(config::OFFLOAD, &1_u8, true)
            .override_global(config::SERVES_INTERNAL_CLIENTS, &1_u8, true)
            .override_global("AYA_LOG_LEVEL", &0_u8, true)
            .load(&adapt_object_to_kernel(lb_object::OBJECT).unwrap())
            .unwrap();
        for (name, program) in ebpf.programs_mut() {
            let loaded = repeat_interrupted_call(|| match program {
                _ if ["naru_xdp", "naru_tc_ingress", "naru_tc_egress"].contains(&name) => Ok(()),
                Program::Xdp(program) => program.load(),
                Program::SchedClassifier(program) => program.load(),
                Program::CgroupSockAddr(program) => program.load(),
                Program::SockOps(program) => program.load(),
                Program::SkLookup(program) => program.load(),
                _ => panic!("{name} has an unexpected program type"),
            });
            loaded.expect(name);
        }
    });
    case("the verifier accepts the TC programs for the address of an API server").register(|| {
        let mut ebpf = EbpfLoader::new()
            .override_global(config::FAST_PATH, &1_u8, true)
            .override_global(config::SERVES_API_SERVER, &1_u8, true)
            .override_global("AYA_LOG_LEVEL", &0_u8, true)
            .load(&adapt_object_to_kernel(lb_object::OBJECT).unwrap())
            .unwrap();
        for name in ["naru_tc_ingress", "naru_tc_egress"] {
            let Some(Program::SchedClassifier(program)) = ebpf.program_mut(name) else {
                panic!("{name} is not a TC program");
            };
            repeat_interrupted_call(|| program.load()).expect(name);
        }
    });
}
