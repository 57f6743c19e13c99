//! Minimised regression scenarios. Each one either failed in the past or caught a deliberately
//! introduced bug. An entry is a test name and the steps, in the format of
//! [`crate::scenario::parse_scenario`].

pub(crate) const REGRESSION_SCENARIOS: &[(&str, &str)] = &[
    (
        "nat: a flow whose first packet exceeds the MTU gets the egress interface's SNAT address",
        "services
           round-robin udp [fd00::b]:53 > [fd00:5::9]:3001
         xdp uplink
           02000000006502000000000186dd6000000005191140fd0000010000000000000000000000
           00fd00000000000000000000000000000b9c400035051990b8 00*1297",
    ),
    (
        "an ICMP error that exceeds the MTU does not trigger another ICMP error",
        "services
           round-robin tcp [fd00::b]:53 > [fd00:5::9]:3000
         xdp uplink
           02000000006502000000000186dd6000000000e50640fd 00*14 02fd 00*14 0b9c410035
           00000000000000008002915b 00*213
         tc-ingress uplink
           02000000006502000000000186dd6100000004e22c40fd 00*15 fd 00*14 0b3a00000000
           000000030092a2000000000000000004aa0640fd 00*14 0bfd 00*14 0200359c41 00*1190",
    ),
    (
        "a non-first fragment uses the source and destination ports of the first fragment",
        "services
           maglev tcp [fd00::b]:53 > [fd00:1::2]:3000
         xdp uplink
           02000000006502000000000186dd6ff0000000382c40fd000001 00*11 07fd 00*14 0b06
           0000017b00d8469c4100350000000000000000a002f1e5 00*32
         tc-ingress uplink
           02000000006502000000000186dd6100000000362c40fd000001 00*11 07fd 00*14 0b06
           000b907b00d846 00*46",
    ),
    (
        "a zero UDP checksum quoted in an ICMP error stays zero after translation",
        "services
           round-robin udp 10.7.0.1:53 > 10.244.1.4:3000
         tc-ingress uplink
           02000000006502000000000108004500001c0000400040113820c0a838010a0700019c4200
           35000860b5
         xdp uplink
           0200000000650200000000010800450000380000400040013814c0a838010a07000103015b
           7f000000004500001c00000000401138200a070001c0a8380100359c4200000000",
    ),
    (
        "the ports of a reply's first fragment are stored for the later fragments",
        "services
           round-robin tcp 192.168.56.12:80 > 10.244.1.3:3001
         tc-ingress uplink
           0200000000650200000000010800450000290000400040064970c0a83802c0a8380c9c4200
           500000000000000000500243a20000000000
         tc-egress uplink
           020000000001020000000065080045ff002b3a8a200040061aa30af40103c0a838020bb99c
           4200000000000000005010d58100000000000000",
    ),
    (
        "a backend's SYN on the tuple of a reset flow is not reverse-NATed",
        "services
           maglev tcp 192.168.56.11:80 > 10.244.1.4:3000
         xdp uplink
           0200000000650200000000010800451000a200004000400648e8c0a83802c0a8380b9c4200
           500000000000000000f046cab0 00*126
         tc-egress uplink
           020000000001020000000065080045ff004400004000400635130af40104c0a838020bb89c
           420000000000000000a01213d9 00*32",
    ),
    (
        "dsr: a packet from the backend's node is recognised by its MAC address even if it exceeds the MTU",
        "services
           round-robin tcp 192.168.56.11:53 dsr > 10.5.0.9:3001
         tc-ingress uplink
           0200000000650200000105090800450005480000400040064355c0a838ffc0a8380b9c4000
           3500000000000000005002082a 00*1316",
    ),
    (
        "dsr: an unresolved peer does not inherit the MAC address from the previous FIB lookup",
        "services
           round-robin tcp 192.168.56.11:53 dsr > 192.168.56.102:3000
           maglev tcp 10.7.0.1:53 dsr > 203.0.113.9:3000
         tc-ingress uplink
           0200000000650200000000010800450000280000400040060000c0a83802c0a8380b9c4000
           3500000000000000005002000000000000
         tc-ingress uplink
           020000000065020000010066080045000028000040004006381ec0a838020a0700019c4000
           3500000000000000005018798400000000",
    ),
    (
        "a connection that a backend opens from its service port gets no reverse NAT",
        "services
           maglev tcp [fd00::b]:8080 dsr > [fd00:1::2]:3000
         tc-egress uplink
           02000000000102000000006586dd6000000005280640fd000001 00*11 02fd 00*14 020b
           b89c40000000000000000060029abc 00*1304
         tc-egress uplink
           02000000000102000000006586dd6ff0000000140640fd000001 00*11 02fd 00*14 020b
           b89c40000000000000000050103edb00000000",
    ),
    (
        "a flow to a draining local backend gets flow entries",
        "services
           maglev tcp 192.168.56.12:8080 192.168.56.11:8080 dsr > 10.244.1.3:3000=drain
         window
         tc-ingress slow
           0200000006650200000000010800450000280000000040068972c0a83801c0a8380c9c421f
           90000000000000000050025c1c00000000",
    ),
    (
        "dsr: a client on the backend's node is served by NAT even if the slot is stateless",
        "services
           maglev udp [fd00::b]:53 dsr > [fd00::66]:3001
         tc-ingress uplink
           02000000006502000001006686dd6100000000081140fd 00*15 fd 00*14 0b9c40003500
           08695b",
    ),
    (
        "a new connection does not select its backend from the previous slot table",
        "services
           maglev tcp [fd00:7::101]:53 dsr > [fd00:1::4]:3000
         services
           maglev tcp [fd00:7::101]:53 dsr > [fd00:1::4]:3000=0
         tc-ingress uplink
           0200000000656e61af00000186dd60000000003c0640fd 00*15 fd000007 00*10 01019c
           4100350000000000000000f00291ff 00*44",
    ),
    (
        "a stateless connection keeps its backend after a table change and after the drain window",
        "services
           maglev tcp 192.168.56.11:8080 dsr > 192.168.56.102:3000
         window
         services
           maglev tcp 192.168.56.11:8080 dsr > 192.168.56.102:3000=0
         tc-ingress uplink
           0200000000650200000000010800450000280000000040068973c0a83801c0a8380b9c421f
           90000000000000000050105c0f00000000
         window
         tc-ingress uplink
           0200000000650200000000010800450000280000000040068973c0a83801c0a8380b9c421f
           90000000000000000050105c0f00000000",
    ),
    (
        "a connection opened before a VIP takeover still goes to the previous owner after the drain window",
        "services
           maglev tcp 192.168.56.12:8080 dsr > 192.168.56.102:3000
         window
         take-over
         tc-ingress uplink
           0200000000650200000000010800450000280000000040068972c0a83801c0a8380c9c421f
           90000000000000000050105c0f00000000
         window
         tc-ingress uplink
           0200000000650200000000010800450000280000000040068972c0a83801c0a8380c9c421f
           90000000000000000050105c0f00000000",
    ),
    (
        "flow entries override a changed slot until a scan makes the slot stateless",
        "services
           maglev tcp 192.168.56.11:8080 dsr > 192.168.56.102:3000
         window
         services
           maglev tcp 192.168.56.11:8080 dsr > 192.168.56.102:3000=0 192.168.56.102:3001
         tc-ingress uplink
           0200000000650200000000010800450000280000000040068973c0a83801c0a8380b9c421f
           90000000000000000050105c0f00000000
         window
         tc-ingress uplink
           0200000000650200000000010800450000280000000040068973c0a83801c0a8380b9c421f
           90000000000000000050105c0f00000000
         scan
         tc-ingress uplink
           0200000000650200000000010800450000280000000040068973c0a83801c0a8380b9c421f
           90000000000000000050105c0f00000000",
    ),
    (
        "a stateless slot selects its own backend despite a leftover NAT flow entry",
        "services
           maglev tcp 192.168.56.11:80 from=192.168.56.0/24 from=10.244.1.0/24 > 192.168.56.102:3000
         tc-ingress uplink
           02000000006502ff000000010800450000430000400040064957c0a83802c0a8380b9c4200
           500000000000000000a01466eb 00*31
         services
           maglev tcp 192.168.56.11:80 from=192.168.56.0/24 from=10.244.1.0/24 > 192.168.56.101:3000
         scan
         window
         xdp uplink
           02000000006502000000000108004500003c000040004006495ec0a83802c0a8380b9c4200
           500000000000000000a018d512 00*24",
    ),
    (
        "a pod's untranslated connection does not use the entry of an earlier, closed flow",
        "services
           round-robin tcp 192.168.56.11:80 cluster=10.96.0.1:80 > 10.244.1.2:3000
         from-pod routed
           02000000016502000002000108004500002800004000400624720af401070a600001
           c350005000000000000000005002000000000000
         from-pod routed
           02000000016502000002000108004500002800004000400624720af401070a600001
           c350005000000000000000005011000000000000
         services
         from-pod routed
           02000000016502000002000108004500002800004000400624720af401070a600001
           c350005000000000000000005002000000000000
         from-pod routed
           02000000016502000002000108004500002800004000400624720af401070a600001
           c350005000000000000000005010000000000000",
    ),
    (
        "the node's connection from a loopback address to a local pod gets another source",
        "services
           round-robin tcp 192.168.56.11:80 cluster=10.96.0.1:8080 > 10.244.1.4:3000
         from-pod naru-peer
           02000000016502000002008e08004500002800004000400639657f070001f74e0015c35000
           5000000000000000005002b98300000000",
    ),
    (
        "a pod's flow to the previous backend of a service without backends gets no session affinity",
        "services
           maglev udp 192.168.56.12:80 cluster=10.96.0.1:8080 sticky=600 dsr > 10.244.1.3:3000=3
         services
           maglev udp 192.168.56.12:80 cluster=10.96.0.1:8080 sticky=600 dsr >
           round-robin udp 192.168.56.11:80 cluster=10.96.0.2:80 sticky=600 dsr > 10.244.1.3:3000
         from-pod routed
           020000000165020000020025080045100025000000004011645d0af401070a600001c3501f
           900011070b 00*9",
    ),
    (
        "a reply to a pod is counted if it gets reverse NAT on an attached interface",
        "services
           maglev udp 192.168.56.11:53 cluster=10.96.0.1:53 > 10.244.1.3:3000
         from-pod bridged
           02000000016502000002006908004500002200000000401164750af401020a600001c35100
           35000e5f67000000000000
         tc-egress uplink
           02000000000102000000006508004510001c00000000401162d50af401030af401020bb8c3
           5100080000",
    ),
];
