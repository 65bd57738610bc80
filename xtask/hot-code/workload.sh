#!/usr/bin/env bash
# The workload of `cargo xtask record-hot-code`, which runs it in new network, mount and PID namespaces.
#
# Usage: workload.sh CLIENT DIRECTORY. CLIENT is an ordinary rk. DIRECTORY has the traced rk and image.tar.
set -euo pipefail
[ $$ = 1 ] || { echo "run this script with: cargo xtask record-hot-code" >&2 && exit 1; }

readonly CLIENT=$1 DIRECTORY=$2 MANIFESTS=${0%/*}/applications.yaml SUBNET=192.0.2
export HOME=$DIRECTORY
unset RUST_BACKTRACE RUST_LIB_BACKTRACE "${!RK_@}"
declare -A processes

# A host is the last byte of its address. Clients run on the host in $current.
on() { nsenter --net="/run/netns/host$1" "${@:2}"; }
kubectl() { KUBECONFIG=$DIRECTORY/$current/rk.yaml on "$current" "$CLIENT" kubectl "$@"; }
next_phase() { kill -USR2 $$; }

retry() {
    local deadline=$((SECONDS + 180))
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || { "$@" && return; } || exit 1
        sleep 1
    done
}

set_paths() { # HOST
    paths=(--data-dir "$DIRECTORY/$1" --state-dir "/run/rk$1" --kubelet-dir "$DIRECTORY/$1/kubelet"
        --cgroup-root "/${DIRECTORY##*/}-$1")
}

add_host() { # HOST
    ip netns add "host$1"
    ip link add "port$1" type veth peer name eth0 netns "host$1"
    ip link set "port$1" master switch up
    on "$1" ip link set lo up
    on "$1" ip link set eth0 up
    on "$1" ip address add "$SUBNET.$1/24" dev eth0
    on "$1" ip route add default via "$SUBNET.1"

    mkdir -p "$DIRECTORY/$1/agent/images"
    cp "$DIRECTORY/image.tar" "$DIRECTORY/$1/agent/images"
}

start() { # HOST COMMAND FLAG...
    set_paths "$1"
    nsenter --net="/run/netns/host$1" "$DIRECTORY/rk" "${@:2}" "${paths[@]}" --node-name "host$1" \
        --config "$DIRECTORY/empty.yaml" --registries "$DIRECTORY/empty.yaml" --log-dir "$DIRECTORY/$1/log" \
        >>"$DIRECTORY/$1.log" 2>&1 &
    processes[$1]=$!
    retry kubectl wait --for=condition=Ready "node/host$1"
}

# The flags make periodic tasks run during the workload.
start_server() { # HOST FLAG...
    start "$1" server --write-kubeconfig "$DIRECTORY/$1/rk.yaml" --event-ttl=10s --test-timing=compaction=5 \
        --test-timing=usage-sample=5 "${@:2}"
}

remove() { # HOST...
    local host
    for host; do
        kill -KILL "${processes[$host]}" || true
        wait "${processes[$host]}" 2>/dev/null || true
        unset "processes[$host]"
        set_paths "$host"
        on "$host" "$CLIENT" kill-all "${paths[@]}"
    done
}

clean_up() {
    [ $? = 0 ] || tail -n 20 "$DIRECTORY"/*.log >&2
    remove "${!processes[@]}"
}

deploy() {
    retry kubectl apply -f "$MANIFESTS"
    kubectl rollout status --timeout=3m deployment/web
    kubectl rollout status --timeout=3m statefulset/database
    kubectl rollout status --timeout=3m daemonset/collector
    kubectl wait --timeout=3m --for=condition=Complete job/client
}

send_requests() {
    local curl=(on "$current" curl --noproxy '*' -fsSk --max-time 10 --connect-to "::$SUBNET.$current:")
    retry "${curl[@]}" http://web.test/
    retry "${curl[@]}" --http1.1 https://web.test/
    retry "${curl[@]}" --http2 https://web.test/
}

roll_out() {
    kubectl rollout restart deployment/web
    kubectl rollout status --timeout=3m deployment/web
    kubectl delete pods --selector app=web
    kubectl rollout status --timeout=3m deployment/web
    send_requests
}

inspect() {
    kubectl get all,events,nodes,pvc,ingress --all-namespaces
    kubectl describe pods
    retry kubectl logs --selector app=collector
    retry kubectl exec database-0 -- cat /etc/hosts
    kubectl get --raw /metrics
    kubectl get --raw "/api/v1/nodes/host$current/proxy/metrics/cadvisor"
    retry kubectl top pods
} >/dev/null

trap clean_up EXIT
# The tracer takes this signal.
trap : USR2
mount -t tmpfs tmpfs /run
echo '{}' >"$DIRECTORY/empty.yaml"
ip link add switch up type bridge
ip address add "$SUBNET.1/24" dev switch
for host in 10 20 21 22; do add_host "$host"; done

echo "Startup"
current=10
start_server 10
deploy
kill -TERM "${processes[10]}"
wait "${processes[10]}"
start_server 10
inspect
current=20
start_server 20
start_server 21 --server "https://$SUBNET.20:6443" --token-file "$DIRECTORY/20/server/token"
start 22 agent --server "https://$SUBNET.20:6443" --token-file "$DIRECTORY/20/server/node-token"

next_phase
echo "Applications on several nodes"
deploy
roll_out
inspect
kubectl apply --server-side --force-conflicts -f "$MANIFESTS"
kubectl delete -f "$MANIFESTS"
remove 22 21 20

next_phase
echo "Rollouts on a single server"
current=10
roll_out
roll_out
sleep 20

next_phase
echo "An idle server"
send_requests
sleep 65
