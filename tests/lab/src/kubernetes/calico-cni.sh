#!/bin/sh -e
# A CNI plugin that connects a pod as Calico's does: by a veth pair without a bridge. The pod has a /32
# address and a link-local gateway, for which the node answers by proxy ARP.
config=$(cat)
host_side=cali$(echo "$CNI_CONTAINERID" | cut -c-11)
ipam() {
    printf %s "$config" | "$CNI_PATH/host-local"
}

case $CNI_COMMAND in
ADD)
    address=$(ipam | sed -n 's|.*"address": *"\([^/]*\)/.*|\1|p')
    mtu=$(printf %s "$config" | sed -n 's/.*"mtu": *\([0-9]*\).*/\1/p')
    ip link add "$host_side" address ee:ee:ee:ee:ee:ee mtu "$mtu" up \
        type veth peer name "$CNI_IFNAME" mtu "$mtu" netns "$CNI_NETNS"
    for setting in proxy_arp route_localnet forwarding; do
        echo 1 >"/proc/sys/net/ipv4/conf/$host_side/$setting"
    done
    echo 0 >"/proc/sys/net/ipv4/neigh/$host_side/proxy_delay"
    nsenter --net="$CNI_NETNS" ip -batch - <<END
link set $CNI_IFNAME up
address add $address/32 dev $CNI_IFNAME
route add 169.254.1.1 dev $CNI_IFNAME
route add default via 169.254.1.1
END
    ip route replace "$address" dev "$host_side"
    cat <<END
{"cniVersion": "0.4.0",
 "interfaces": [{"name": "$host_side"}, {"name": "$CNI_IFNAME", "sandbox": "$CNI_NETNS"}],
 "ips": [{"version": "4", "address": "$address/32", "interface": 1}]}
END
    ;;
DEL)
    # The veth pair is already gone if the pod's network namespace has been deleted.
    ip link delete "$host_side" 2>/dev/null || true
    ipam
    ;;
VERSION) echo '{"cniVersion": "0.4.0", "supportedVersions": ["0.4.0"]}' ;;
esac
