# Services without Kubernetes. To use this file:
#   cp /usr/share/doc/naru/examples/naru.yaml /etc/naru/naru.yaml     and edit it
#   naru check /etc/naru/naru.yaml
#   NARU_ARGS="--config /etc/naru/naru.yaml"                          in /etc/naru/naru.env
#   systemctl restart naru
# The agent follows later changes by itself.
services:
  # A web server on two machines. Only `frontend` and `backends` are required.
  - name: web
    # The virtual IP and the port that clients connect to. TCP, or: 192.0.2.10:53/udp
    frontend: 192.0.2.10:80
    backends:
      - 10.0.0.11:8080
      # Gets two connections for each one that the first gets. 0: no new ones.
      - {address: "10.0.0.12:8080", weight: 2}
    # round-robin (default), or maglev: by a hash of addresses and ports.
    algorithm: maglev
    # A client keeps its backend until it has been silent for so many seconds.
    session_affinity: 3600
    # Only clients in these networks are served.
    source_ranges: [192.0.2.0/24, 10.0.0.0/8]
    # tcp, or http:/path for an answer of 200 to 399. The other fields have the defaults.
    health_check:
      check: http:/healthz
      interval: 2s
      timeout: 1s
      # So many good answers in a row bring a backend back, so many bad ones take it out.
      rise: 2
      fall: 3
      # Another port than that of the backend.
      #port: 8081

  - name: dns
    frontend: 192.0.2.10:53/udp
    backends: ["10.0.0.53:53", "10.0.0.54:53"]
    # The backend's machine answers the client itself. It runs Naru on the same LAN, with the
    # same file. The default is nat: answers come back through this machine.
    #mode: dsr

# For `mode: dsr`: the machines, which backends name by `node:`, as in
# {address: "10.0.0.53:53", node: nuc02}
#nodes:
#  nuc02: 192.0.2.102
