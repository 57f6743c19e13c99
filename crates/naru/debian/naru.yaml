# Services without Kubernetes. To use this file:
#   cp /usr/share/doc/naru/examples/naru.yaml /etc/naru/naru.yaml     and edit it
#   naru check /etc/naru/naru.yaml
#   systemctl restart naru
# The agent applies later changes to this file automatically.
services:
  # A web server on two machines. Only `frontend` and `backends` are required.
  - name: web
    # The virtual IP and port that clients connect to. TCP by default; for UDP: 192.0.2.10:53/udp
    frontend: 192.0.2.10:80
    backends:
      - 10.0.0.11:8080
      # Gets twice as many connections as the first backend. Weight 0 means no new connections.
      - {address: "10.0.0.12:8080", weight: 2}
    # The connections of a backend that you remove from the list may finish (default), or are reset.
    gone_flows: leave
    # round-robin (default), least-connections, or maglev: consistent hashing of addresses and ports.
    algorithm: maglev
    # A client keeps its backend until it has been idle for this many seconds.
    session_affinity: 3600
    # Only clients in these networks are served.
    source_ranges: [192.0.2.0/24, 10.0.0.0/8]
    # tcp, or http:/path, which expects a status of 200 to 399. The other fields show the defaults.
    health_check:
      check: http:/healthz
      interval: 2s
      timeout: 1s
      # Consecutive successes that make a backend healthy, and failures that make it unhealthy.
      rise: 2
      fall: 3
      # The port to check, if it differs from the backend's.
      #port: 8081

  - name: dns
    frontend: 192.0.2.10:53/udp
    backends: ["10.0.0.53:53", "10.0.0.54:53"]
    # Direct server return: the backend's machine replies directly to the client. It must run Naru
    # on the same LAN. The default is nat: replies return through this machine.
    #mode: dsr

# For `mode: dsr`: the addresses of the machines that backends refer to with `node:`, as in
# {address: "10.0.0.53:53", node: nuc02}
#nodes:
#  nuc02: 192.0.2.102

# Addresses that one host at a time has on an interface, for servers on these hosts. With this
# list, `services` is optional.
#floating_addresses:
#  - addresses: [192.0.2.11]
#    # The host with the highest priority whose checks pass gets the addresses.
#    priority: {nuc01: 150, nuc02: 100}
#    health_checks:
#      - {check: tcp, port: 5432}
