# Unit tests of the rules. To run: promtool test rules tests.yaml
rule_files: [rules.yaml]
evaluation_interval: 30s
tests:
  - name: a cluster in which all is well
    interval: 30s
    input_series:
      - {series: 'naru_controller_leads{instance="a"}', values: '1x20'}
      - {series: 'naru_controller_leads{instance="b"}', values: '0x20'}
      - {series: 'metallb_k8s_client_config_stale_bool{instance="nuc01"}', values: '0x20'}
      - {series: 'metallb_speaker_announced{instance="nuc01", ip="192.168.56.11", node="nuc01", service="default/web"}', values: '1x20'}
      # A second Service on the same address and node.
      - {series: 'metallb_speaker_announced{instance="nuc01", ip="192.168.56.11", node="nuc01", service="default/dns"}', values: '1x20'}
      - {series: 'naru_service_without_backend{instance="nuc01", service="default/web:80"}', values: '0x20'}
      - {series: 'naru_service_flows_total{instance="nuc01", service="default/web:80", frontend="192.168.56.11:80"}', values: '0+30x20'}
      - {series: 'naru_service_flows_total{instance="nuc02", service="default/web:80", frontend="192.168.56.11:80"}', values: '0+60x20'}
      - {series: 'naru_backend_flows_total{instance="nuc01", backend="10.244.1.2:80", pod="web-1", node="nuc01"}', values: '0+30x20'}
      - {series: 'naru_backend_flows_total{instance="nuc02", backend="10.244.1.2:80", pod="web-1", node="nuc01"}', values: '0+60x20'}
      - {series: 'metallb_allocator_ipv4_addresses_in_use_total{pool="lan"}', values: '9x20'}
      - {series: 'metallb_allocator_ipv4_addresses_total{pool="lan"}', values: '10x20'}
    promql_expr_test:
      - expr: naru:service_flows:rate1m
        eval_time: 5m
        exp_samples:
          - {labels: 'naru:service_flows:rate1m{service="default/web:80"}', value: 3}
      - expr: naru:backend_flows:rate1m
        eval_time: 5m
        exp_samples:
          - {labels: 'naru:backend_flows:rate1m{backend="10.244.1.2:80", pod="web-1"}', value: 3}
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}

  - name: findings
    interval: 30s
    input_series:
      - {series: 'naru_finding{id="backend-refuses", node="nuc01", severity="trouble", subject="default/web:80"}', values: '1x40'}
      - {series: 'naru_finding{id="backend-refuses", node="nuc02", severity="trouble", subject="default/web:80"}', values: '1x40'}
      - {series: 'naru_finding{id="no-backend", node="nuc01", severity="trouble", subject="default/db:5432"}', values: '1x40'}
      - {series: 'naru_finding{id="node-lost", node="nuc01", severity="warning", subject="nuc03"}', values: '1x40'}
      - {series: 'naru_finding{id="routes-unused", node="nuc01", severity="hint", subject="router"}', values: '1x40'}
    alert_rule_test:
      - alertname: NaruTrouble
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, id: backend-refuses, subject: 'default/web:80'}
            exp_annotations: {summary: 'Clients are not served because of backend-refuses (default/web:80): naru status gives the cause and the remedy.'}
      - {alertname: NaruWarning, eval_time: 10m, exp_alerts: []}
      - alertname: NaruWarning
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: info, id: node-lost, subject: nuc03}
            exp_annotations: {summary: 'Naru warns about nuc03 (node-lost): naru status gives the cause and the remedy.'}

  - name: no controller works, and one does again
    interval: 30s
    input_series:
      - {series: 'naru_controller_leads{instance="a"}', values: '1x3 0x6 1x10'}
    alert_rule_test:
      - {alertname: NaruNoController, eval_time: 90s, exp_alerts: []}
      - alertname: NaruNoController
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 'No controller of Naru works, so new Services get no address.'}
      - {alertname: NaruNoController, eval_time: 7m, exp_alerts: []}

  - name: hosts without Kubernetes need no controller
    interval: 30s
    input_series:
      - {series: 'naru_build{instance="a"}', values: '1x10'}
    alert_rule_test:
      - {alertname: NaruNoController, eval_time: 4m, exp_alerts: []}

  - name: two controllers work
    interval: 30s
    input_series:
      - {series: 'naru_controller_leads{instance="a"}', values: '1x10'}
      - {series: 'naru_controller_leads{instance="b"}', values: '1x10'}
    alert_rule_test:
      - alertname: NaruSeveralControllers
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: 'Several controllers of Naru give out addresses at the same time.'}

  - name: the newest configuration was refused
    interval: 30s
    input_series:
      - {series: 'metallb_k8s_client_config_stale_bool{instance="nuc01"}', values: '1x20'}
    alert_rule_test:
      - {alertname: NaruStaleConfiguration, eval_time: 4m, exp_alerts: []}
      - alertname: NaruStaleConfiguration
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, instance: nuc01}
            exp_annotations: {summary: 'nuc01 goes by an older configuration: naru status says what is wrong with the newest one.'}

  - name: one node sees no backend of a service
    interval: 30s
    input_series:
      - {series: 'naru_service_without_backend{instance="nuc01", service="default/web:80"}', values: '1x10'}
      - {series: 'naru_service_without_backend{instance="nuc02", service="default/web:80"}', values: '0x10'}
    alert_rule_test:
      - alertname: NaruServiceWithoutBackends
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, service: 'default/web:80'}
            exp_annotations: {summary: 'default/web:80 has no backend that takes connections: clients are refused.'}

  - name: an address loses its standby, and gets it back
    interval: 30s
    input_series:
      - {series: 'naru_address_without_standby{instance="nuc01", ip="192.168.56.11"}', values: '0x1 1x7 0x5'}
      - {series: 'naru_address_without_standby{instance="nuc02", ip="192.168.56.11"}', values: '0x1 1x7 0x5'}
    alert_rule_test:
      - {alertname: NaruAddressWithoutStandby, eval_time: 2m, exp_alerts: []}
      - alertname: NaruAddressWithoutStandby
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: warning, ip: 192.168.56.11}
            exp_annotations: {summary: 'No node can take over 192.168.56.11, so the next failure is an outage: naru status names the node and its reason.'}
      - {alertname: NaruAddressWithoutStandby, eval_time: 6m, exp_alerts: []}

  - name: no node answers for an address
    interval: 30s
    input_series:
      - {series: 'naru_address_unanswered{instance="nuc01", ip="192.168.56.11"}', values: '_x2 1x4 stale'}
      - {series: 'naru_address_unanswered{instance="nuc02", ip="192.168.56.11"}', values: '_x2 1x4 stale'}
    alert_rule_test:
      - {alertname: NaruAddressUnanswered, eval_time: 1m, exp_alerts: []}
      - alertname: NaruAddressUnanswered
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, ip: 192.168.56.11}
            exp_annotations: {summary: 'No node answers for 192.168.56.11: naru status says why.'}
      - {alertname: NaruAddressUnanswered, eval_time: 5m, exp_alerts: []}

  - name: a BGP session is down
    interval: 30s
    input_series:
      - {series: 'metallb_bgp_session_up{instance="nuc01", peer="10.0.0.1:179"}', values: '1 0x4 1x4'}
    alert_rule_test:
      - alertname: NaruBgpSessionDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: critical, instance: nuc01, peer: '10.0.0.1:179'}
            exp_annotations: {summary: 'nuc01 has no BGP session with 10.0.0.1:179: naru bgp says why.'}
      - {alertname: NaruBgpSessionDown, eval_time: 4m, exp_alerts: []}

  - name: a BFD session never comes up, and another one does
    interval: 30s
    input_series:
      - {series: 'metallb_bfd_session_up{instance="nuc01", peer="10.0.0.1"}', values: '0x8'}
      - {series: 'metallb_bfd_session_up{instance="nuc02", peer="10.0.0.1"}', values: '0 1x7'}
    alert_rule_test:
      - alertname: NaruBfdSessionDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: warning, instance: nuc01, peer: 10.0.0.1}
            exp_annotations: {summary: 'nuc01 has no BFD session with 10.0.0.1, so failover takes the BGP hold time: naru bgp says why.'}

  - name: an agent hangs, and a target that is no agent is away
    interval: 30s
    input_series:
      - {series: 'up{job="naru", instance="nuc01"}', values: '1x4 0x100'}
      - {series: 'up{job="naru", instance="nuc02"}', values: '1x104'}
      - {series: 'up{job="web", instance="nuc01"}', values: '0x104'}
      - {series: 'naru_build{job="naru", instance="nuc01", node="nuc01", version="0.1.0"}', values: '1x4 stale'}
      - {series: 'naru_build{job="naru", instance="nuc02", node="nuc02", version="0.1.0"}', values: '1x104'}
    alert_rule_test:
      - {alertname: NaruAgentSilent, eval_time: 2m, exp_alerts: []}
      - alertname: NaruAgentSilent
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: critical, job: naru, instance: nuc01}
            exp_annotations: {summary: 'The agent at nuc01 is missing or hangs. If its node is up, the kernel balances without health checks.'}

  - name: an address moves, and then two announce it
    interval: 15s
    input_series:
      - {series: 'metallb_speaker_announced{instance="nuc01", ip="192.168.56.11", node="nuc01", service="default/web"}', values: '1x4 1 stale'}
      - {series: 'metallb_speaker_announced{instance="nuc02", ip="192.168.56.11", node="nuc02", service="default/web"}', values: '_x4 1x20'}
      - {series: 'metallb_speaker_announced{instance="nuc03", ip="192.168.56.11", node="nuc03", service="default/web"}', values: '_x12 1x20'}
      # Every node may advertise the same address by BGP.
      - {series: 'metallb_speaker_announced{instance="nuc01", ip="10.99.7.1", node="nuc01", protocol="bgp"}', values: '1x32'}
      - {series: 'metallb_speaker_announced{instance="nuc02", ip="10.99.7.1", node="nuc02", protocol="bgp"}', values: '1x32'}
    alert_rule_test:
      - {alertname: NaruAddressTwice, eval_time: 90s, exp_alerts: []}
      - alertname: NaruAddressTwice
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, ip: 192.168.56.11}
            exp_annotations: {summary: '192.168.56.11 is announced by more than one node.'}

  - name: one family of a pool is nearly used up, and a pool of one address is in use
    interval: 30s
    input_series:
      - {series: 'metallb_allocator_ipv4_addresses_in_use_total{instance="a", pool="lan"}', values: '19x20'}
      - {series: 'metallb_allocator_ipv4_addresses_total{instance="a", pool="lan"}', values: '20x20'}
      - {series: 'metallb_allocator_ipv6_addresses_in_use_total{instance="a", pool="lan"}', values: '19x20'}
      - {series: 'metallb_allocator_ipv6_addresses_total{instance="a", pool="lan"}', values: '65536x20'}
      - {series: 'metallb_allocator_ipv4_addresses_in_use_total{instance="a", pool="single"}', values: '1x20'}
      - {series: 'metallb_allocator_ipv4_addresses_total{instance="a", pool="single"}', values: '1x20'}
      - {series: 'metallb_allocator_ipv6_addresses_in_use_total{instance="a", pool="single"}', values: '0x20'}
      - {series: 'metallb_allocator_ipv6_addresses_total{instance="a", pool="single"}', values: '0x20'}
    alert_rule_test:
      - alertname: NaruPoolNearlyEmpty
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: info, pool: lan, instance: a}
            exp_annotations: {summary: 'Pool lan has less than a tenth of its IPv4 or IPv6 addresses left.'}

  - name: one address flaps, and another moves away and back once
    interval: 1m
    input_series:
      - {series: 'naru_address_moves_total{instance="nuc01", ip="192.0.2.10", direction="gained"}', values: '1+1x10'}
      - {series: 'naru_address_moves_total{instance="nuc02", ip="192.0.2.10", direction="gained"}', values: '0+1x10'}
      - {series: 'naru_address_moves_total{instance="nuc01", ip="192.0.2.11", direction="gained"}', values: '1x3 2x6'}
      - {series: 'naru_address_moves_total{instance="nuc02", ip="192.0.2.11", direction="gained"}', values: '0x1 1x8'}
    alert_rule_test:
      - {alertname: NaruAddressFlapping, eval_time: 1m, exp_alerts: []}
      - alertname: NaruAddressFlapping
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, ip: 192.0.2.10}
            exp_annotations: {summary: '192.0.2.10 keeps moving between nodes: naru events on them says why.'}

  - name: the flow table and the SNAT ports run out on one node
    interval: 30s
    input_series:
      - {series: 'naru_flow_table_max_flows{instance="nuc01"}', values: '1000x20'}
      - {series: 'naru_flow_table_established{instance="nuc01"}', values: '100x3 800x16'}
      - {series: 'naru_flow_table_evictions_total{instance="nuc01", state="established"}', values: '0x3 5x16'}
      - {series: 'naru_snat_ports_max{instance="nuc01"}', values: '100x20'}
      - {series: 'naru_snat_ports_used{instance="nuc01"}', values: '10x3 90x16'}
      - {series: 'naru_packets_total{instance="nuc01", hook="xdp", verdict="table_full"}', values: '0x3 9+9x16'}
      # A SYN flood fills the table of this node and causes one race, which harms no connection.
      - {series: 'naru_flow_table_max_flows{instance="nuc02"}', values: '1000x20'}
      - {series: 'naru_flow_table_established{instance="nuc02"}', values: '799x20'}
      - {series: 'naru_flow_table_evictions_total{instance="nuc02", state="syn-received"}', values: '0+9000x20'}
      - {series: 'naru_snat_ports_max{instance="nuc02"}', values: '0x20'}
      - {series: 'naru_snat_ports_used{instance="nuc02"}', values: '0x20'}
      - {series: 'naru_packets_total{instance="nuc02", hook="xdp", verdict="table_full"}', values: '0x9 1x10'}
      - {series: 'naru_packets_total{instance="nuc01", hook="xdp", verdict="syn_flood"}', values: '0+9000x20'}
    alert_rule_test:
      - {alertname: NaruFlowTableNearlyFull, eval_time: 90s, exp_alerts: []}
      - alertname: NaruFlowTableNearlyFull
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: nuc01}
            exp_annotations: {summary: 'Established connections fill over 80% of the flow table of nuc01: raise --max-flows.'}
      - {alertname: NaruSnatPortsNearlyExhausted, eval_time: 90s, exp_alerts: []}
      - alertname: NaruSnatPortsNearlyExhausted
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: nuc01}
            exp_annotations: {summary: 'nuc01 uses over 80% of its SNAT ports to a backend: naru status names it.'}
      - {alertname: NaruConnectionsEvicted, eval_time: 90s, exp_alerts: []}
      - alertname: NaruConnectionsEvicted
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: nuc01, state: established}
            exp_annotations: {summary: 'The full flow table of nuc01 evicts idle established connections: raise --max-flows.'}
      - {alertname: NaruNewConnectionsDropped, eval_time: 90s, exp_alerts: []}
      - alertname: NaruNewConnectionsDropped
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, instance: nuc01, verdict: table_full}
            exp_annotations: {summary: 'nuc01 drops new connections (table_full): naru status says what to do.'}
      - {alertname: NaruSynFlood, eval_time: 90s, exp_alerts: []}
      - alertname: NaruSynFlood
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, instance: nuc01}
            exp_annotations: {summary: 'Half-open connections pile up on nuc01, so new ones take a second longer: look for a flood, or for backends that do not answer.'}
