# shellcheck shell=bash
# A server with a node, a second server and a witness, all with the guest's clock.

# The clock must recover in a minute. An emulated guest gets twice that.
RECOVERY=120

# Runs a member in its own network namespace.
start_member() { # NAME LAST_OCTET [ARGUMENT...]
    if [ ! -e "/run/netns/$1" ]; then
        ip netns add "$1"
        ip link add "$1" master members up type veth peer name eth0 netns "$1"
        printf 'link set lo up\nlink set eth0 up\naddress add 192.168.77.%s/24 dev eth0\nroute add default via 192.168.77.1\n' "$2" |
            ip -netns "$1" -batch -
    fi
    systemd-run --unit="$1" --collect --property="NetworkNamespacePath=/run/netns/$1" --property=Restart=always \
        "$RK" server --node-name="$1" --node-ip="192.168.77.$2" --data-dir="$HOME/$1" --state-dir="/run/$1" "${@:3}"
}

start_second() { start_member second 2 --disable-agent --write-kubeconfig=/run/second.yaml "$@"; }
start_witness() { start_member witness 3 --witness "$@"; }

add_members() {
    ip link add members up type bridge
    ip address add 192.168.77.1/24 dev members
    start_second --server=https://192.168.76.1:6443 --token-file=/var/lib/rk/server/token
    retry kubectl --kubeconfig=/run/second.yaml get --raw /readyz
    rk token witness >~/witness-token
    start_witness --server=https://192.168.76.1:6443 --token-file="$HOME/witness-token"
    kubectl create cronjob tick --image=rk.local/busybox:first --schedule='* * * * *' -- true
    check_members
}

write_through() { # KUBECONFIG
    kubectl --kubeconfig="$1" --request-timeout=20s annotate namespace default --overwrite "written=$RANDOM"
}

# The second server is stopped, so only the witness's vote can commit a write.
check_members() {
    retry write_through /run/second.yaml
    retry prints 'witness.* 0 +[0-9.]+s' rk member list
    systemctl stop second
    retry write_through /etc/rk/rk.yaml
    start_second
    retry write_through /run/second.yaml
}

# The members start again without tokens.
switch_off_for_18_months() {
    systemctl stop witness second
    rk-killall.sh
    date --set='+18 months'
    systemctl start --no-block rk
    start_second
    start_witness
}

is_recent() { # SECONDS COMMAND...
    local time age
    time=$("${@:2}") || return
    age=$(($(date +%s) - $(date --date="${time:-1970-01-01}" +%s)))
    ((age >= 0 && age <= $1)) || { echo "$time is not within $1 s before $(date): ${*:2}" && return 1; }
}

check_recovery() {
    # shellcheck disable=SC2034 # retry reads it.
    local WAIT=$RECOVERY
    retry write_through /etc/rk/rk.yaml
    retry is_recent 60 kubectl --namespace=kube-node-lease get lease server --output=jsonpath='{.spec.renewTime}'
    retry is_recent 60 kubectl --namespace=kube-system get lease kube-scheduler --output=jsonpath='{.spec.renewTime}'
    check_pod_token
    retry is_recent 90 kubectl get cronjob tick --output=jsonpath='{.status.lastScheduleTime}'
    check_node server
    replace_pod
}

jump() { # OFFSET
    date --set="$*"
    check_recovery
}
