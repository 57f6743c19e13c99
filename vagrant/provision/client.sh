#!/usr/bin/env bash
# Provisions the client machine, which only sends requests. Idempotent.
set -euo pipefail

# shellcheck source-path=SCRIPTDIR source=lib.sh
source /vagrant/provision/lib.sh

need curl
interface_of "$ADDRESS" >/dev/null
say "try: curl http://$VIP/"
