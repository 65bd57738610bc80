# shellcheck shell=bash
# Two servers and a witness, with PostgreSQL on a replicated volume. Each guest runs a client that logs its commits, so a
# primary that is cut off from the others still has a client. xtask/src/vm/faults.rs injects the faults.

DATABASE='host=192.168.76.100 user=postgres connect_timeout=3 tcp_user_timeout=4000 keepalives_idle=2 keepalives_interval=1'
POOL=--load-balancer-pool=192.168.76.100-192.168.76.103

sql() { /usr/lib/postgresql/15/bin/psql --no-psqlrc --quiet --tuples-only --no-align --set=ON_ERROR_STOP=1 "$DATABASE" "$@"; }

# Without the installer's download and progress reports, which are slow under emulation. A scenario that includes an
# upgrade starts with the previous release.
install_quickly() { # ARGUMENT...
    if [ -e previous ]; then
        INSTALL_RK_SKIP_START=true install_previous_release "$@"
    else
        install --mode=755 "release/rk-$ARCH" "$RK"
        INSTALL_RK_SKIP_START=true INSTALL_RK_SKIP_DOWNLOAD=true sh release/install.sh "$@"
    fi

    sync
    start_rk_and_wait
}

install_first_server() { install_quickly server "$POOL"; }

join_as_server() { # TOKEN
    RK_URL=https://192.168.76.1:6443 RK_TOKEN=$1 install_quickly server "$POOL"
}

join_as_witness() { # TOKEN
    RK_URL=https://192.168.76.1:6443 RK_TOKEN=$1 install_quickly server --witness
}

deploy_database() {
    kubectl apply --filename=postgres.yaml
    WAIT=$((2 * WAIT)) retry sql --command='create table if not exists commits (id text primary key, padding text)'
    check_redundancy
}

record() { kubectl get pv --selector=rk.io/replica-0 --output=jsonpath='{.items[0].metadata.annotations.rk\.io/replication}'; }

wait_for_drbd() { retry_often prints "$1" cat /proc/drbd; } # PATTERN
check_connected() { wait_for_drbd 'cs:Connected .* ds:UpToDate/UpToDate'; }
check_primary() { wait_for_drbd 'ro:Primary/'; }

# The states of the replicas mean nothing during a recovery.
are_both_current() {
    local text
    text=$(record)
    echo "expected a primary and two running, current replicas: $text"
    [[ $text == *'"primary":"'*'"Current"'*'"Current"'* && $text != *'"recovery"'* && $text != *'"stopped"'* ]]
}

check_current() { retry are_both_current; }

check_redundancy() {
    check_connected
    check_current
}

print_primary() { record | grep --only-matching --perl-regexp '"primary":"\K[a-z]+'; }

# Logs the ID of each committed row, and the time.
run_client() {
    while true; do
        seq --format="insert into commits select '$HOSTNAME-$EPOCHSECONDS-%.0f', repeat('x', 1500) from pg_sleep(0.3) returning id;" 100000 |
            sql --file=- | while read -r id; do echo "$id $EPOCHSECONDS." >>~/commits; done || sleep 2
    done
}

start_client() {
    systemd-run --unit=client --collect --setenv=HOME="$HOME" bash /mnt/test/steps.sh run_client
}

# A power cut can leave half a line.
commits() { grep --text --only-matching --extended-regexp '[a-z]+-[0-9]+-[0-9]+ [0-9]+\.$' ~/commits || true; }

has_commit_since() { # TIME
    [ "$(commits | tail -n 1 | awk '{print int($2)} END {if (!NR) print 0}')" -gt "$1" ]
}

mark_fault() { echo "$EPOCHSECONDS" | tee ~/fault; }

# This is rk's share of a failover. PostgreSQL's recovery follows.
print_restart() { # TIME
    local started
    started=$(kubectl get pod db-0 --output=jsonpath='{.status.containerStatuses[0].state.running.startedAt}')
    started=$(($(date --date="$started" +%s) - $1))
    if ((started < 0)); then echo "the container kept running"; else echo "a new container started after $started s"; fi
}

# Prints the longest time without a commit since the fault.
check_commits() {
    retry_often has_commit_since $((EPOCHSECONDS + 2))
    commits | awk -v since="$(cat ~/fault)" '$2 > since && $2 - last > most {most = $2 - last} {last = $2} END {print most + 0}'
}

# A primary has ten seconds to notice the loss of its peer.
check_no_commits() {
    local since=$((EPOCHSECONDS + 10))
    sleep 25
    ! has_commit_since "$since" || fail "a transaction was committed without a peer and without quorum"
}

check_no_loss() {
    commits | cut -d' ' -f1 | sort >~/committed
    retry sql --command="select id from commits where id like '$HOSTNAME-%'" --output="$HOME/stored"
    [ -s ~/committed ] || fail "the client has committed nothing"
    prints '^$' comm -23 ~/committed <(sort ~/stored)
}

volume_mount() { awk '/^\/dev\/drbd/ {print $2; exit}' /proc/mounts; }
replica_image() { grep --no-filename '/data\.img$' /sys/block/loop*/loop/backing_file; }

# Both images must be equal. The pod has stopped, and the volume is unmounted.
print_image_checksum() {
    wait_for_drbd 'ro:Secondary/Secondary ds:UpToDate/UpToDate'
    e2fsck -fn "$(replica_image)" >/dev/null
    md5sum <"$(replica_image)"
}

stop_database() { kubectl scale statefulset db --replicas=0; }

# Changes enough blocks for a resync that lasts several seconds.
write_much() {
    retry kubectl exec db-0 -- /usr/bin/dd if=/dev/zero of=/data/filler bs=1M count=100 conv=fsync
}

wait_for_resync() { drbdsetup events2 | grep --quiet --max-count=1 replication:Sync || [ "${PIPESTATUS[1]}" = 0 ]; }

# For ten seconds. The node may evict the database meanwhile.
fill_disk() {
    fallocate --length=1T ~/filler || true
    fails_with 'no space left' dd if=/dev/zero of="$HOME/rest" bs=64k
    sleep 10
    rm ~/filler ~/rest
    prints 'ds:UpToDate/' cat /proc/drbd
}

kill_rk() { systemctl kill --kill-whom=main --signal=KILL rk; }
stop_rk() { systemctl stop rk; }
start_rk() { systemctl start --no-block rk; }

drain() {
    kubectl drain "$HOSTNAME" --timeout="${WAIT}s"
    retry prints 'ro:Secondary/Primary' cat /proc/drbd
    kubectl uncordon "$HOSTNAME"
}

start_database_here() {
    kubectl cordon --selector="kubernetes.io/hostname!=$HOSTNAME"
    kubectl scale statefulset db --replicas=1
    retry prints 'ro:Primary/Secondary' cat /proc/drbd
    kubectl uncordon --selector=kubernetes.io/hostname
}

remove_witness() { rk member remove witness --yes; }

move_replica() { # NODE
    retry rk volume move data-db-0 --to "$1" --yes
    retry prints "\"node\":\"$1\"" record
    check_redundancy
    prints "$1 +default/data-db-0 .* Current" rk volume ls
}

print_replica_remains() {
    local directory
    grep --no-messages 'cs:' /proc/drbd || true
    grep /dev/drbd /proc/mounts || true
    find /dev -maxdepth 1 -name 'drbd[0-9]*'
    losetup

    for directory in {/var/lib/rk,/srv/rk}/storage/replicated /mnt/*/replicas; do
        [ ! -e "$directory" ] || find "$directory" -mindepth 1
    done
}

check_no_replica() { prints '^$' print_replica_remains; }
wait_for_no_replica() { INTERVAL=1 retry check_no_replica; }

check_status_without() { # SERVER
    retry fails_with "server $1 is unreachable.*data-db-0 is degraded.*delete node $1" rk status
}

replace_lost_server() { # SERVER
    rk member remove "$1" --yes
    kubectl delete node "$1"
    retry prints "\"node\":\"$HOSTNAME\"" record
    check_redundancy
}
