# The checks for CLUSTER=kubeadm. steps.sh sources this file.
# shellcheck shell=bash

SITES=(dl.k8s.io github.com ghcr.io registry.k8s.io registry-1.docker.io)

# Serves /downloads under the names of the real sites, so that the provisioning runs unchanged.
prepare_test() {
    local names
    echo "192.168.56.1 ${SITES[*]}" >/downloads/hosts
    printf -v names 'DNS:%s,' "${SITES[@]}"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -subj /CN=downloads \
        -addext "subjectAltName=${names%,}" -keyout /root/key.pem -out /downloads/certificate.pem
    (cd /downloads/debian && apt-ftparchive packages . >Packages)
    nginx -c /test/nginx.conf
}

print_diagnostics() {
    vagrant ssh nuc01 -c 'sudo journalctl --no-pager --lines 40 --unit kubelet
        kubectl get nodes,pods,services --all-namespaces --output wide
        kubectl events --all-namespaces --types Warning'
}

run_and_check_line() {
    case $1 in
    'CLUSTER=kubeadm vagrant up'*)
        run_line "$1"
        check_output "vagrant ssh nuc02 -c 'ip -details link show flannel.1'" 'local 192.168.56.102 ' ||
            fail "Flannel does not use the host-only network"
        ;;
    "vagrant ssh nuc01 -c 'kubectl "*) run_line "$1" ;;
    # The lab's nginx answers with the name of its pod.
    'vagrant ssh client '*) wait_until check_output "$1" '^web-' ;;
    *) fail "the test has no check for this line" ;;
    esac
}
