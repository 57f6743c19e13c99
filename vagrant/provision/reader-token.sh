#!/usr/bin/env bash
# Runs on the control plane node before the API server starts. Installs the token with which every
# node's Naru reads the cluster. The machines share one token, because a node's own identity may not
# read EndpointSlices.
set -euo pipefail

install -d -m 0700 /etc/naru/cluster
(umask 077 && echo "$(<"$SHARED/cluster.token"),naru,naru" >/etc/naru/cluster/tokens.csv)
