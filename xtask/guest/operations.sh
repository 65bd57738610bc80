# shellcheck shell=bash
# Ordinary operations on a cluster with a replicated volume: upgrade, stop, shutdown, restores and deletion.

MAX_STOP_MILLISECONDS=5000

wait_for_commit() { retry_often has_commit_since $((EPOCHSECONDS + 1)); }

database_start_time() { sql --command='select pg_postmaster_start_time()'; }

# How many milliseconds this guest's clock is ahead of the database's. The fastest response is the most exact.
clock_offset() {
    local time
    for _ in {1..10}; do echo 'select (extract(epoch from clock_timestamp()) * 1000)::bigint from pg_sleep(0.05);'; done |
        sql --file=- | while read -r time; do echo $((${EPOCHREALTIME/./} / 1000 - time)); done |
        sort --numeric-sort | sed -n 1p
}

begin_operation() {
    retry_often has_commit_since $((EPOCHSECONDS - 1))
    database_start_time >~/database-start
    clock_offset >~/clock-offset
    mark_fault
}

check_database() {
    local pause
    pause=$(check_commits)
    check_no_loss
    echo "$(wc --lines <~/committed) rows; the longest pause in this operation so far is $pause s"
}

check_same_database() { diff ~/database-start <(database_start_time); }

# From the last log line of the old container to the first command of the new one.
measure_handover() {
    local lines stopped started
    sql --command="select pg_read_file('/data/log')" >~/database.log
    mapfile -t lines < <(grep --before-context=1 'container started' ~/database.log | tail -n 2)
    prints 'database system is shut down' echo "${lines[0]}"

    stopped=${lines[0]%% *}
    stopped=$((${stopped/./} + $(cat ~/clock-offset)))
    started=${lines[1]%% *}
    started=$((${started/./} + $(clock_offset)))
    echo "$((started - stopped)) ms from the old container's exit to the new container's start"
}

replace_database_pod() { kubectl delete pod db-0 --timeout="${WAIT}s"; }

upgrade_rk() {
    install_release
    cmp "release/rk-$ARCH" "/proc/$(service_property MainPID)/exe"
}

service_property() { systemctl show "$(service_name)" --property="$1" --value; } # NAME

start_rk_and_wait() { timeout "$WAIT" systemctl start "$(service_name)"; }

measure_stop() { # stop|restart
    local began stop
    prints '^active$' service_property ActiveState
    timeout "$WAIT" systemctl "$1" "$(service_name)"

    began=$(service_property ActiveExitTimestampMonotonic)
    stop=$((($(service_property InactiveEnterTimestampMonotonic) - began) / 1000))
    echo "stopped after $stop ms"
    [ "$1" = stop ] || echo "ready after $((($(service_property ActiveEnterTimestampMonotonic) - began) / 1000)) ms"

    ((stop > 0 && stop <= MAX_STOP_MILLISECONDS)) || fail "the limit is $MAX_STOP_MILLISECONDS ms"
    prints '^success$' service_property Result
}

check_previous_shutdown() {
    journalctl --boot=-1 --output=cat _PID=1 >~/previous-boot
    ! grep --extended-regexp 'timed out|Failed unmounting.*(/rk/|kubelet)' ~/previous-boot || fail "the shutdown was blocked"

    grep --extended-regexp "^$(service_name).service: (Deactivated|Failed)" ~/previous-boot >~/results
    prints 'Deactivated successfully' tail -n 1 ~/results

    journalctl --boot=-1 --output=cat --unit="$(service_name)" >~/previous-log
    ! grep --extended-regexp '(rk|volumes) did not stop in time' ~/previous-log || fail "a task of rk did not stop"
}

# Until the next boot. The guest has no udev, which would load the drivers and tag the button for logind.
start_logind() {
    local event device
    modprobe --all button evdev
    mkdir -p /run/udev/data /run/udev/tags/power-switch
    for event in /sys/class/input/event*; do
        [ "$(cat "$event/device/name")" = 'Power Button' ] || continue
        device=c$(cat "$event/dev")
        printf '%s\n' I:1 G:power-switch Q:power-switch V:1 >"/run/udev/data/$device"
        touch "/run/udev/tags/power-switch/$device"
    done

    systemctl unmask systemd-logind
    systemctl start systemd-logind
    ln -s /dev/null /etc/systemd/system/systemd-logind.service
    retry prints 'Watching system buttons' journalctl --boot --unit=systemd-logind
}

check_schedulable() {
    retry prints '^(True)+$' kubectl get nodes \
        --output=jsonpath='{.items[*].spec.taints}{range .items[*]}{.status.conditions[?(@.type=="Ready")].status}{end}'
}

save_snapshot() {
    rm -f /var/lib/rk/server/snapshots/older*
    rk snapshot save --name older
}

restore_snapshot() { rk snapshot restore /var/lib/rk/server/snapshots/older*; }

check_continues_on() { # NODE POD
    retry prints "\"primary\":\"$1\"" record
    retry prints "^$1 true\$" kubectl get pod "$2" --output=jsonpath='{.spec.nodeName} {.status.containerStatuses[0].ready}'
}

# For operations that discard later rows on purpose.
save_commits() { cp ~/commits ~/saved-commits; }
restore_commits() { cp ~/saved-commits ~/commits; }

backup() { RK_BACKUP_REPOSITORY=~/backups RK_BACKUP_PASSWORD=only-a-test rk backup "$@"; }
create_backup() { backup create; }
restore_backup() { backup restore latest --volume default/data-db-0 --yes; }

change_database() { sql --command='create table if not exists after_backup ()'; }

check_change_is_gone() {
    retry prints '^t$' sql --command="select to_regclass('after_backup') is null"
    restore_commits
    wait_for_commit
    mark_fault
}

stop_client() { systemctl stop client; }

delete_workload() {
    kubectl delete statefulset,pvc --all --timeout="${WAIT}s"
    retry prints '^$' kubectl get pv --output=name
}

deploy_idle_pod() {
    VOLUMES=1 cost_manifest | kubectl apply --filename=-
    kubectl wait --for=condition=Ready pod/cost --timeout="${WAIT}s"
    check_redundancy
}
