#!/bin/sh
# Serves for two more seconds after it was asked to end, as with a preStop hook: balancers hear of
# the end a moment later.
nginx -e stderr "$@" &
trap 'sleep 2; kill -QUIT $!' TERM
wait $!
wait $!
