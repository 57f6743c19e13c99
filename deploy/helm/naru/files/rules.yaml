# Prometheus rules for Naru's metrics (docs/monitoring.md). To validate: promtool check rules rules.yaml
groups:
  - name: naru
    rules:
      - record: naru:service_flows:rate1m
        expr: sum by (service) (rate(naru_service_flows_total[1m]))
      - record: naru:backend_flows:rate1m
        expr: sum by (backend, pod) (rate(naru_backend_flows_total[1m]))
      - alert: NaruTrouble
        # Each trouble of `naru status` except the commonest, which have alerts of their own.
        expr: max by (id, subject) (naru_finding{severity="trouble", id!~"no-backend|no-owner|bgp-session-down"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Clients are not served because of {{ $labels.id }} ({{ $labels.subject }}): naru status gives the cause and the remedy."
      - alert: NaruWarning
        expr: max by (id, subject) (naru_finding{severity="warning"}) == 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "Naru warns about {{ $labels.subject }} ({{ $labels.id }}): naru status gives the cause and the remedy."
      - alert: NaruNoController
        # Hosts without Kubernetes have never had a controller. NaruTrouble reports one that never started.
        expr: absent(naru_controller_leads == 1) and on () last_over_time(naru_controller_leads[1w])
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: No controller of Naru works, so new Services get no address.
      - alert: NaruSeveralControllers
        expr: sum(naru_controller_leads) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Several controllers of Naru give out addresses at the same time.
      - alert: NaruStaleConfiguration
        expr: metallb_k8s_client_config_stale_bool == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} goes by an older configuration: naru status says what is wrong with the newest one."
      - alert: NaruServiceWithoutBackends
        expr: max by (service) (naru_service_without_backend) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.service }} has no backend that takes connections: clients are refused."
      - alert: NaruAddressUnanswered
        expr: max by (ip) (naru_address_unanswered) == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node answers for {{ $labels.ip }}: naru status says why."
      - alert: NaruAddressWithoutStandby
        expr: max by (ip) (naru_address_without_standby) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "No node can take over {{ $labels.ip }}, so the next failure is an outage: naru status names the node and its reason."
      - alert: NaruBgpSessionDown
        expr: metallb_bgp_session_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no BGP session with {{ $labels.peer }}: naru bgp says why."
      - alert: NaruBfdSessionDown
        expr: metallb_bfd_session_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no BFD session with {{ $labels.peer }}, so failover takes the BGP hold time: naru bgp says why."
      - alert: NaruAgentSilent
        # Matches targets that were agents in the last week. Scrapes fail for a hung agent and for a
        # missing one.
        expr: up == 0 and on (job, instance) last_over_time(naru_build[1w])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The agent at {{ $labels.instance }} is missing or hangs. If its node is up, the kernel balances without health checks."
      - alert: NaruAddressTwice
        expr: count by (ip) (count by (ip, node) (metallb_speaker_announced{protocol!="bgp"} == 1)) > 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.ip }} is announced by more than one node."
      - alert: NaruAddressFlapping
        # A rolling restart gives an address to two nodes in turn, and a failure with a return does too.
        expr: sum by (ip) (increase(naru_address_moves_total{direction="gained"}[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.ip }} keeps moving between nodes: naru events on them says why."
      - alert: NaruPoolNearlyEmpty
        # A pool of one address is meant to be used up.
        expr: >-
          metallb_allocator_ipv4_addresses_in_use_total / (metallb_allocator_ipv4_addresses_total > 1) > 0.9
          or metallb_allocator_ipv6_addresses_in_use_total / (metallb_allocator_ipv6_addresses_total > 1) > 0.9
        for: 5m
        labels: {severity: info}
        annotations:
          summary: "Pool {{ $labels.pool }} has less than a tenth of its IPv4 or IPv6 addresses left."
      - alert: NaruFlowTableNearlyFull
        expr: naru_flow_table_established / naru_flow_table_max_flows >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Established connections fill over 80% of the flow table of {{ $labels.instance }}: raise --max-flows."
      - alert: NaruSnatPortsNearlyExhausted
        expr: naru_snat_ports_used / naru_snat_ports_max >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses over 80% of its SNAT ports to a backend: naru status names it."
      - alert: NaruConnectionsEvicted
        expr: increase(naru_flow_table_evictions_total{state="established"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The full flow table of {{ $labels.instance }} evicts idle established connections: raise --max-flows."
      - alert: NaruNewConnectionsDropped
        expr: sum by (instance, verdict) (rate(naru_packets_total{verdict=~"table_full|ports_exhausted"}[1m])) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} drops new connections ({{ $labels.verdict }}): naru status says what to do."
      - alert: NaruSynFlood
        expr: sum by (instance) (rate(naru_packets_total{verdict="syn_flood"}[1m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Half-open connections pile up on {{ $labels.instance }}, so new ones take a second longer: look for a flood, or for backends that do not answer."
