//! A network card whose driver has XDP.

use libtest_mimic::Failed;

use crate::{
    network::{self, Machine},
    node_agent::{self, NodeAgent},
    paths::CARD,
    requests,
};

/// Both attached as they are where nothing better is to be had.
pub(crate) fn by_generic_xdp() -> Result<(), Failed> {
    let machine = crate::machine();
    let args = ["--attach", "generic", "--tc", "clsact"];
    let agent = node_agent::on_card(machine, &args);
    let attachment = agent.attachment(&machine.uplink);
    assert_eq!(attachment["native"], false, "{}", agent.log());
    assert_eq!(attachment["tc"], "clsact", "{}", agent.log());
    in_turn(machine, &agent);
    assert!(agent.packets("tc-ingress", "forward_nat") >= 8);
    Ok(())
}

pub(crate) fn by_native_xdp() -> Result<(), Failed> {
    let machine = crate::machine();
    let agent = node_agent::on_all(machine);
    let attachment = agent.attachment(&machine.uplink);
    assert_eq!(attachment["native"], true, "{}", agent.log());
    let tc = network::tc_of_this_kernel();
    assert_eq!(attachment["tc"], tc, "{}", agent.log());
    let before = agent.packets("xdp", "forward_nat");
    in_turn(machine, &agent);
    let forwarded = agent.packets("xdp", "forward_nat") - before;
    // Four connections by TCP and four questions by UDP, back out of the same card.
    assert!(forwarded >= 8, "XDP sent {forwarded} packets by the card");
    assert!(agent.packets("xdp", "reply_nat") >= 8);
    Ok(())
}

fn in_turn(machine: &Machine, agent: &NodeAgent) {
    // The first packet to a neighbour that is not known waits for ARP; its turn counts.
    requests::by_tcp(machine, &CARD, 1);
    requests::in_turn(&CARD, &requests::by_tcp(machine, &CARD, 12));
    requests::in_turn(&CARD, &requests::by_udp(machine, &CARD, 12));
    assert!(agent.packets("tc-egress", "reply_local") >= 16);
    agent.assert_no_warnings();
}
