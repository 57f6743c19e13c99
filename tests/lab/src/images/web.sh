#!/bin/sh
# The web server for images that have none of their own. It listens on all of the pod's addresses,
# including those of `lo`, which `kubectl port-forward` connects to.
addresses=$(ip -o address | awk '!/fe80:/ { sub("/.*", "", $4); print $4 ~ ":" ? "[" $4 "]" : $4 }')
for address in $addresses; do
    for port in 80 3000 5000 8000 8080; do
        set -- "$@" --listen "$address:$port"
    done
done
exec naru-lab pod --log --name "$(hostname)" --version "$VERSION" "$@"
