#!/bin/sh
# Keeps serving for two seconds after the stop signal, like a pod with a preStop hook, because load
# balancers learn of the termination a moment later.
nginx -e stderr "$@" &
trap 'sleep 2; kill -QUIT $!' TERM
wait $!
wait $!
