#!/bin/sh
# The runc of a lab node. A pod that mounts the root cgroup gets the node's own, because an agent would otherwise
# attach its programs to the whole host.
set -eu
previous=
for argument; do
    if [ "$previous" = --bundle ]; then
        spec=$argument/config.json
        sed -i 's|"source":"/sys/fs/cgroup"|"source":"/run/cgroup"|g' "$spec"
        if grep -q '"/host/cgroup"' "$spec" && ! grep -q '"/run/cgroup"' "$spec"; then
            echo "$spec has an unknown cgroup volume" >&2
            exit 1
        fi
    fi
    previous=$argument
done
PATH=${PATH#*:} exec runc "$@"
