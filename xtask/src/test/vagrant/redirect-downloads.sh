#!/bin/sh
# Sends all downloads of a guest to the test host. Runs before the testbed's own provisioning.
set -eu
host=192.168.56.1
curl --silent --show-error --fail "http://$host/hosts" >>/etc/hosts
curl --silent --show-error --fail "http://$host/certificate.pem" >/etc/ssl/certs/ca-certificates.crt
echo "deb [trusted=yes] http://$host/debian ./" >/etc/apt/sources.list
