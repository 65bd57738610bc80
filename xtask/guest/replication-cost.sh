# shellcheck shell=bash
# What rk's replicated volumes cost: memory, and write rate against a DRBD resource that is configured by hand.

VOLUMES=10
MAX_EXTRA_KIB=10240

anonymous_kib() { awk '/^RssAnon:/ {print $2}' "/proc/$(systemctl show --property=MainPID --value rk)/status"; }

cost_manifest() {
    local i volumes='' mounts=''
    for ((i = 0; i < VOLUMES; i++)); do
        echo "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: cost-$i, labels: {app: cost}},
            spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: $((i ? 16 : 100))Mi}}}}
---"
        volumes+="{name: v$i, persistentVolumeClaim: {claimName: cost-$i}},"
        mounts+="{name: v$i, mountPath: /v$i},"
    done
    echo "{apiVersion: v1, kind: Pod, metadata: {name: cost, labels: {app: cost}}, spec: {terminationGracePeriodSeconds: 0,
        affinity: {nodeAffinity: {preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100,
            preference: {matchFields: [{key: metadata.name, operator: In, values: [$HOSTNAME]}]}}]}},
        containers: [{name: main, image: 'rk.local/busybox:first', command: [sh, -c, 'sleep 9999'], volumeMounts: [$mounts]}],
        volumes: [$volumes]}}"
}

# This server also runs the pod and the control plane.
measure_memory() {
    local before extra
    before=$(anonymous_kib)
    cost_manifest | kubectl apply --filename=- >/dev/null
    kubectl wait --for=condition=Ready pod/cost --timeout="${WAIT}s" >/dev/null
    prints "^$HOSTNAME$" kubectl get pod cost --output=jsonpath='{.spec.nodeName}'
    extra=$(($(anonymous_kib) - before))
    echo "$VOLUMES volumes: $extra KiB more anonymous memory"
    ((extra <= MAX_EXTRA_KIB)) || fail "the limit is $MAX_EXTRA_KIB KiB"
}

manual() { drbdadm --config-file="$HOME/manual.conf" "$@"; }

# DRBD's defaults, on a loop device like rk's.
start_manual_resource() {
    fallocate --length=100M ~/manual.img
    cat >~/manual.conf <<END
global { usage-count no; }
resource manual {
    net { protocol C; }
    device /dev/drbd1;
    disk $(losetup --find --show --direct-io=on ~/manual.img);
    meta-disk internal;
    on server { address $(address_of server):7789; }
    on agent { address $(address_of agent):7789; }
}
END
    manual create-md --force manual
    manual up manual
}

write_microseconds() { # DIRECTORY BLOCK_SIZE COUNT
    local start=${EPOCHREALTIME/./}
    dd if=/dev/zero of="$1/file" bs="$2" count="$3" oflag=direct,dsync conv=notrunc status=none
    echo $((${EPOCHREALTIME/./} - start))
}

# Alternates between the two, and reports the median and the range of nine rounds.
compare_write_rates() { # DIRECTORY BLOCK_KIB COUNT
    local own by_hand
    for _ in {1..9}; do
        by_hand=$(write_microseconds ~/manual "$2k" "$3")
        own=$(write_microseconds "$1" "$2k" "$3")
        echo "$(($2 * $3 * 1000000 / own)) $(($2 * $3 * 1000000 / by_hand)) $((100 * by_hand / own))"
    done >~/rates

    echo "synchronous writes of $2 KiB: rk $(spread 1 KiB/s), by hand $(spread 2 KiB/s), ratio $(spread 3 %)"
}

spread() { # COLUMN UNIT
    cut -d' ' -f"$1" ~/rates | sort --numeric-sort |
        awk -v unit="$2" '{value[NR] = $1} END {print value[(NR + 1) / 2], unit, "(" value[1], "to", value[NR] ")"}'
}

measure_write_rate() {
    local own
    manual wait-connect manual
    manual new-current-uuid --clear-bitmap manual/0
    manual primary manual
    mkfs.ext4 -q -E nodiscard /dev/drbd1
    mount --mkdir /dev/drbd1 ~/manual
    own=$(findmnt --noheadings --output=TARGET --types=ext4 --raw |
        grep --max-count=1 "/$(kubectl get pvc cost-0 --output=jsonpath='{.spec.volumeName}')$")
    compare_write_rates "$own" 1024 16
    compare_write_rates "$own" 8 200
    umount ~/manual
}

stop_manual_resource() {
    manual down manual
    losetup --detach "$(losetup --noheadings --output=NAME --associated ~/manual.img)"
    rm ~/manual.img
}

delete_volumes() {
    retry kubectl delete pod,pvc --selector=app=cost
    retry prints '^$' kubectl get pv --output=name
    check_no_replica
}
