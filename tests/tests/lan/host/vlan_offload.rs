//! The uplink's stripping of VLAN tags, which would hide them from native XDP.

use naru_lab::UPLINK;

use crate::support::scene::{NATIVE_XDP_ARGS, Scene, wait_until};

impl Scene {
    /// Returns whether the uplink strips 802.1Q tags and whether it strips 802.1ad tags.
    fn read_vlan_stripping(&self) -> [bool; 2] {
        let features = self.node().run("ethtool", &["-k", UPLINK]).unwrap();
        ["rx-vlan-offload: on", "rx-vlan-stag-hw-parse: on"].map(|line| features.contains(line))
    }

    fn set_offload(&self, feature: &str, state: &str) {
        let args = ["-K", UPLINK, feature, state];
        self.node().run("ethtool", &args).unwrap();
    }
}

#[test]
fn vlan_stripping_is_off_for_exactly_as_long_as_native_xdp_is_attached() {
    let mut scene = Scene::with_native_xdp();
    assert_eq!(scene.read_vlan_stripping(), [false, false]);
    scene.set_offload("rxvlan", "on");
    wait_until("the agent turns the offload off again", || {
        scene.read_vlan_stripping() == [false, false]
    });

    scene.restart_agent_with(&["--attach", "tc"]);
    assert_eq!(scene.read_vlan_stripping(), [true, true]);

    // A feature that the operator has turned off must stay off.
    scene.set_offload("rx-vlan-stag-hw-parse", "off");
    scene.restart_agent_with(&NATIVE_XDP_ARGS);
    scene.agent.stop().unwrap();
    assert_eq!(scene.read_vlan_stripping(), [false, false]);
    scene.agent.detach().unwrap();
    assert_eq!(scene.read_vlan_stripping(), [true, false]);
}
