# shellcheck shell=bash
# Assertions, waiting and diagnostics. $HOME is a scratch directory that survives a reboot.
# $WAIT is how long to wait for a condition, in seconds.

fail() {
    echo "error: $*" >&2
    exit 1
}

kubectl() { rk kubectl "$@"; }

address_of() { # HOSTNAME
    case "$1" in
        server) echo 192.168.76.1 ;;
        agent) echo 192.168.76.2 ;;
    esac
}

fetch() { curl --silent --show-error --fail --max-time 20 "$@"; }

# Succeeds if a command succeeds and its output matches an extended regular expression.
prints() { # PATTERN COMMAND...
    local output
    if output=$("${@:2}" 2>&1) && [[ $output =~ $1 ]]; then return 0; fi
    printf 'expected "%s" from: %s\n%s\n' "$1" "${*:2}" "$output" >&2
    return 1
}

# Succeeds if a command fails and its output matches an extended regular expression in lower case.
fails_with() { # PATTERN COMMAND...
    local output
    if ! output=$("${@:2}" 2>&1) && [[ ${output,,} =~ $1 ]]; then return 0; fi
    printf 'expected a failure with "%s" from: %s\n%s\n' "$1" "${*:2}" "$output" >&2
    return 1
}

retry() { # COMMAND...
    local deadline=$((SECONDS + WAIT)) output
    until output=$("$@" 2>&1); do
        ((SECONDS < deadline)) || fail "still failing after $WAIT s: $output"
        sleep "${INTERVAL:-3}"
    done
}

# For a check that only reads local files.
retry_often() { INTERVAL=0.5 retry "$@"; } # COMMAND...

# For the `update` command of --debug.
mount_test_disk() { # SERIAL
    local device
    retry_often sh -c "grep --quiet $1 /sys/block/vd*/serial"
    device=$(grep --files-with-matches "$1" /sys/block/vd*/serial | cut -d/ -f4)
    mount --read-only "/dev/$device" /mnt/test
}

show() { # COMMAND...
    echo "--- $* ---"
    timeout 60 "$@" 2>&1 | tail -n 40 || true
}

diagnostics() {
    show systemctl --failed --no-legend
    show journalctl --boot --lines=40 --no-hostname
    if [ -e /sys/fs/selinux/enforce ]; then show journalctl --boot --no-hostname --grep='avc: +denied.*(container|spc)_t'; fi
    if [ -e /var/log/rk.log ]; then show cat /var/log/rk.log; fi
    if command -v rk >/dev/null && [ -e /etc/rk/rk.yaml ]; then
        show rk kubectl get nodes,pods --all-namespaces --output=wide
        show rk kubectl get events --all-namespaces --field-selector=type=Warning
        show rk kubectl get pv --output=jsonpath='{.items[*].metadata.annotations.rk\.io/replication}{"\n"}'
    fi
    if [ -e /proc/drbd ]; then show cat /proc/drbd && show dmesg; fi
    if [ -n "$(volume_mount)" ]; then show cat "$(volume_mount)/log"; fi
    if [ -e /run/docker.pid ]; then show docker logs rk; fi
}
