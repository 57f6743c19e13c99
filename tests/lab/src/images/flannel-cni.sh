#!/bin/sh
# Replaces Flannel's CNI plugin: passes the node's subnet and MTU from flanneld to the plugin `bridge`.
set -eu
# shellcheck source=/dev/null
. /run/flannel/subnet.env
exec "$CNI_PATH/bridge" <<END
{
  "cniVersion": "0.3.1", "name": "cbr0", "type": "bridge",
  "mtu": $FLANNEL_MTU, "hairpinMode": true, "isDefaultGateway": true,
  "ipam": {"type": "host-local", "subnet": "${FLANNEL_SUBNET%.*}.0/24"}
}
END
