# shellcheck shell=bash
# A cluster of two guests, and the demo.

check_demo() { # HOSTNAME
    retry prints '^Hello from rk!' fetch "http://$(address_of "$1"):30080"
}

print_token() { rk token "$1"; } # ROLE

# Nothing listens on port 1.
join_unreachable_server() { # TOKEN
    RK_URL=https://$(address_of server):1 RK_TOKEN=$1 INSTALL_RK_TIMEOUT=20 \
        fails_with 'connection refused' install_from release
}

join_server() { # TOKEN
    RK_URL=https://$(address_of server):6443 RK_TOKEN=$1 install_from release
    systemctl is-active rk-agent
}

peer_field() { # NODE JSONPATH
    kubectl get pods --selector=app=peer --field-selector="spec.nodeName=$1" --output=jsonpath="{.items[0]$2}"
}

deploy_daemon_set() {
    kubectl apply --filename=daemon-set.yaml
    retry prints '^2$' kubectl get daemonset peer --output=jsonpath='{.status.numberReady}'
    retry prints '^x86_64$' kubectl logs "$(peer_field server .metadata.name)"
    retry prints '^aarch64$' kubectl logs "$(peer_field agent .metadata.name)"
}

check_pod_network() {
    retry prints aarch64 fetch_from "$(peer_field server .metadata.name)" "$(peer_field agent .status.podIP)" 8080 /machine
    retry prints x86_64 fetch_from "$(peer_field agent .metadata.name)" "$(peer_field server .status.podIP)" 8080 /machine
}
