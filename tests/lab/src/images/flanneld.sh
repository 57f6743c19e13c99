#!/bin/sh
# Drops the two options of Flannel's manifest that the lab's flanneld implies.
for option; do
    shift
    case $option in
    --ip-masq | --kube-subnet-mgr) ;;
    *) set -- "$@" "$option" ;;
    esac
done
exec /usr/local/bin/flanneld "$@"
