#!/bin/sh
# Reports what a container's process can observe, as lines of `KEY: VALUE`. It runs twice: as the container's command, and
# as its postStart hook, with the argument `exec`. The hook then fails, so the container receives its stop signal.
# $PATHS lists more files to describe. Only the shell's own commands run in loops, because each process takes time.

process() {
    printf 'arguments:'
    printf ' [%s]' "$@"
    echo
    busybox grep -E '^(Umask|Uid|Gid|Groups|SigBlk|SigIgn|Cap...|NoNewPrivs|Seccomp):' /proc/self/status
    echo "cwd: $(busybox readlink /proc/self/cwd)"
    busybox stat -c 'cwd owner: %a %u:%g' .
    echo "is PID 1: $([ $$ = 1 ] && echo yes)"
    read -r _ _ _ _ group session terminal _ </proc/$$/stat
    echo "leads its session and group: $((session == $$)) $((group == $$)), has a terminal: $((terminal != 0))"
    echo "oom_score_adj: $(busybox cat /proc/self/oom_score_adj)"
    busybox sed -En 's/^Max (.{22})/limit \1:/p' /proc/self/limits
    busybox tr '\0' '\n' </proc/$$/environ | busybox sed 's/^/env /; s/=/: /'
    # The shell itself has descriptors from 10.
    busybox stat -L -c 'descriptor %n: %F %u' /proc/$$/fd/? | busybox sed 's|/proc/[0-9]*/||'
    echo "can reopen its output: $( (: >>"/proc/$$/fd/1") 2>/dev/null && echo yes)"
    echo "blocks of /dev/shm: $(busybox stat -f -c %b /dev/shm)"
    echo "different cgroup v1 paths: $(busybox grep -v '^0:' /proc/self/cgroup | busybox cut -d: -f3 | busybox sort -u | busybox wc -l)"
    echo "cgroup namespace: $(busybox grep -c ':/$' /proc/self/cgroup | busybox sed 's/^1$/own/')" | on_cgroup_v2
}

on_cgroup_v2() { if [ -e /sys/fs/cgroup/cgroup.controllers ]; then busybox cat; fi; }

mounts() {
    # A later mount hides an earlier one at the same path. Whether a mount is a slave depends on the host.
    busybox awk '{
        for (i = 7; $i != "-"; i++) if ($i ~ /^shared:/) shared[NR] = " shared"
        line[$5] = $6 shared[NR] " " $(i + 1) ($(i + 1) ~ /^(proc|devpts|mqueue)$/ || $5 ~ /^.dev(.shm)?$/ ? " " $NF : "")
    } END { for (path in line) print "mount " path ": " line[path] }' /proc/self/mountinfo |
        busybox sed -E 's/,[ug]id=[0-9]{5,}//g'
}

files() {
    busybox find /dev -xdev ! -path '/dev/pts/*' ! -path '/dev/shm/*' -exec busybox stat -c 'file %n: %F %a %u:%g %t,%T %N' {} +
    # shellcheck disable=SC2086
    busybox find / /etc/hosts /etc/hostname /etc/resolv.conf /var/run/secrets -maxdepth 0 \
        -exec busybox stat -L -c 'file %n: %F %a %u:%g' {} + 2>&1
    for path in $PATHS; do
        busybox find -H "$path" -maxdepth 2 ! -path '*/..2*' -exec busybox stat -c 'file %n: %F %a %u:%g %t,%T' {} + 2>/dev/null ||
            echo "file $path: cannot be listed"
    done
    for file in /etc/hosts /etc/hostname /etc/resolv.conf; do echo "$file: $(busybox tr '\n' ' ' <$file)"; done
    echo "hostname: $(busybox hostname)"
    for device in 1,1 10,200 10,229; do
        busybox mknod /out/device c "${device%,*}" "${device#*,}" 2>/dev/null || continue
        echo "opens device $device: $( (: </out/device) 2>&1 | busybox sed 's/.*: //')"
        busybox rm -f /out/device
    done
}

kernel() {
    cd /proc/sys || return
    busybox awk '{ print "sysctl " FILENAME ": " $0 }' net/ipv4/ip_unprivileged_port_start net/ipv4/ping_group_range \
        net/ipv4/ip_local_port_range net/ipv4/conf/eth0/arp_announce kernel/shm_rmid_forced kernel/domainname
    cd /sys/fs/cgroup || return
    for file in memory.max memory.swap.max memory.oom.group cpu.max cpu.weight pids.max memory/memory.limit_in_bytes \
        memory/memory.memsw.limit_in_bytes cpu/cpu.shares cpu/cpu.cfs_quota_us cpu/cpu.cfs_period_us pids/pids.max; do
        [ -r $file ] && read -r value <$file && echo "cgroup $file: $value"
    done
}

# The hook's report passes through a FIFO, which also makes each process wait for the other.
busybox mkfifo -m 666 /out/exec 2>/dev/null
if [ "${1:-}" = exec ]; then
    report=$(process "$@")
    echo "$report" | busybox sed 's/^/exec /' >/out/exec
    exit 1
fi

report=$(
    process "$@"
    mounts
    files
    kernel
)
[ ! -t 0 ] || report="$report
terminal: $(busybox tty) $(busybox stty -a | busybox tr '\n' ' ')"
for signal in 1 2 3 10 15 28 34 37 63; do
    # shellcheck disable=SC2064
    trap "echo stop signal: $signal; exit 0" $signal
done
echo "$report"
busybox cat /out/exec
busybox tail -f /dev/null &
wait
