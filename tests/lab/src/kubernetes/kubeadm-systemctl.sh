#!/bin/sh
# The commands of systemctl that kubeadm uses. The kubelet is the only unit.
case $* in daemon-reload | *kubelet*) ;; *) echo "Loaded: not-found" && exit 4 ;; esac
case $1 in stop | restart)
    touch /run/kubelet.stopped
    while kill "$(cat /run/kubelet.pid)"; do sleep 0.2; done 2>/dev/null
    rm -f /run/kubelet.pid
esac
case $1 in start | restart) rm -f /run/kubelet.stopped ;; is-active) echo active ;; esac
