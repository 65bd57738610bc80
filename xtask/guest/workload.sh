# shellcheck shell=bash
# The workload of workload.yaml. Its pod serves the volume under /data and the Secret under /secret.

NODE_PORT_URL=http://192.168.76.1:30081

check_node() { # NAME [ARCHITECTURE]
    local fields='{.status.conditions[?(@.type=="Ready")].status} {.metadata.labels.kubernetes\.io/arch}'
    retry prints '^True ' kubectl get node "$1" --output=jsonpath="$fields"
    prints "^True ${2:-$ARCH}\$" kubectl get node "$1" --output=jsonpath="$fields"
}

import_image() { # TAG
    rk images import "busybox-$1.tar"
}

in_pod() { # SCRIPT
    kubectl exec deployment/web -- sh -ec "$1"
}

# Fetches a page from inside a pod. The static busybox's wget cannot run without glibc's NSS modules.
fetch_from() { # POD ADDRESS PORT PATH
    kubectl exec "$1" -- sh -c "printf 'GET $4 HTTP/1.0\r\n\r\n' | nc -w 20 $2 $3"
}

deploy_workload() {
    kubectl apply --filename=workload.yaml
    kubectl rollout status deployment/web --timeout="${WAIT}s"
    # Only the test writes this file, so a new, empty volume cannot pass for the old one.
    in_pod 'echo stored-value >/www/data/value; sync'
    check_workload
}

check_workload() {
    retry prints '^stored-value$' fetch "$NODE_PORT_URL/data/value"
    retry prints '^secret-value$' fetch "$NODE_PORT_URL/secret/password"
    retry prints '^c2VjcmV0LXZhbHVl$' kubectl get secret web --output=jsonpath='{.data.password}'
    retry prints '^stored-value$' in_pod 'cat /www/data/value'
}

service_address() { kubectl get service web --output=jsonpath='{.spec.clusterIP}'; }

check_service() {
    local address
    address=$(service_address)
    retry prints stored-value fetch "http://$address/data/value"
    retry prints stored-value fetch_from deployment/web "$address" 80 /data/value
    retry prints stored-value fetch http://127.0.0.1:30081/data/value
}

check_dns() {
    local address
    address=$(service_address)
    retry prints "Address: $address" in_pod 'nslookup -type=a web.default.svc.cluster.local'
}

check_confinement() {
    prints 'Seccomp:[[:space:]]+2' in_pod 'cat /proc/self/status'
    prints 'rk-default \(enforce\)' in_pod 'cat /proc/self/attr/current'
    # The system calls behind these commands differ between architectures.
    prints '^512$' in_pod 'touch /a; mv /a /b; sync; sync /b; ulimit -n 512; ulimit -n'
    fails_with 'operation not permitted' in_pod 'unshare -U uname'
}

check_exec_and_logs() {
    prints "^$(uname -m)\$" in_pod 'uname -m'
    echo from-stdin | prints '^from-stdin$' kubectl exec --stdin deployment/web -- cat
    fails_with 'exit code 7' in_pod 'exit 7'
    retry prints 'web started' kubectl logs deployment/web
}

# The import is last, because a later fsync could save its files by accident.
write_before_power_cut() {
    in_pod 'echo late-value >/www/data/late; sync /www/data/late /www/data'
    kubectl create configmap late --from-literal=key=late-value
    import_image second
}

check_data_after_power_cut() {
    check_workload
    prints '^late-value$' fetch "$NODE_PORT_URL/data/late"
    prints '^late-value$' kubectl get configmap late --output=jsonpath='{.data.key}'
}

check_image_after_power_cut() {
    prints 'busybox[: ]+second' rk images ls
    kubectl run second --image=rk.local/busybox:second --image-pull-policy=Never --restart=Never -- cat /image-name
    retry prints '^rk.local/busybox:second$' kubectl logs second
    kubectl delete pod second
}

container_status_is_current() {
    prints '^true$' kubectl get pods --selector=app=web --output=jsonpath='{.items[*].status.containerStatuses[*].ready}'
}

# The pod status can lag behind a restart, so this includes the ID of the container's process.
container_identity() {
    kubectl get pods --selector=app=web --output=jsonpath='{.items[*].status.containerStatuses[*].containerID} '
    pgrep --oldest --full '^httpd -f -p 8080'
}

replace_pod() {
    kubectl delete pods --selector=app=web --timeout="${WAIT}s"
    check_workload
}

check_ingress() {
    kubectl apply --filename=network.yaml
    retry prints '^stored-value$' fetch --header 'Host: web.example' http://192.168.76.1/data/value
}

check_network_policy() {
    local request
    request=(fetch_from client "$(service_address)" 80 /data/value)
    retry prints stored-value "${request[@]}"
    kubectl apply --filename=- <<END
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {allowed: "yes"}}}]}]
END
    retry fails_with 'refused|timed out' "${request[@]}"
    kubectl label pod client allowed=yes
    retry prints stored-value "${request[@]}"
    kubectl label pod client allowed-
    kubectl delete networkpolicy web
}

# The token of a pod that started with a wrong clock must be valid again.
check_pod_token() {
    retry prints '"authenticated": *true' review_pod_token
}

review_pod_token() {
    local token
    token=$(in_pod 'cat /var/run/secrets/kubernetes.io/serviceaccount/token') || return
    printf 'apiVersion: authentication.k8s.io/v1\nkind: TokenReview\nspec: {token: %s}\n' "$token" |
        kubectl create --output=json --filename=-
}
