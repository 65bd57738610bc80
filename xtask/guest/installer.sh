# shellcheck shell=bash
# install.sh: installation, upgrade, bad downloads and removal. agent.sh serves ~/www on port 8000.

RK=/usr/local/bin/rk

install_from() { # DIRECTORY [ARGUMENT...]
    local url=http://127.0.0.1:8000/$1
    curl -sfL "$url/install.sh" | INSTALL_RK_FROM=$url INSTALL_RK_TIMEOUT=${INSTALL_RK_TIMEOUT:-900} sh -s - "${@:2}"
}

install_release() {
    install_from release
    if [ "$PROFILE" = openrc ]; then
        rc-service rk status
        prints rk rc-update show default
    else
        systemctl is-active rk
        systemctl is-enabled rk
    fi
}

check_version() { prints "^rk ${VERSION//./\\.}" rk --version; }

install_demo() {
    install_from release server --demo
    check_demo server
}

# Changes when the service restarts or its executable is replaced.
service_identity() {
    systemctl show rk --property=ActiveState,InvocationID
    stat --format='%i %s %Y' "$RK"
}

# Publishes a copy of the release in which standard input replaces one file.
publish_damaged() { # DIRECTORY FILE
    mkdir ~/www/"$1"
    ln -s /mnt/test/release/* ~/www/"$1"
    rm ~/www/"$1/$2"
    cat >~/www/"$1/$2"
}

check_refused() { # DIRECTORY PATTERN
    local before
    before=$(service_identity)
    fails_with "$2" install_from "$1"
    [ "$(service_identity)" = "$before" ] || fail "the refused installation changed the service or its executable"
    check_workload
}

# The directories have neutral names, because the installer prints the URL and the patterns must not match it.
refuse_wrong_signature() {
    local signature=sha256sum-$ARCH.txt.sig
    # Changing only the last byte keeps the signature well-formed.
    {
        head --bytes=-1 "release/$signature"
        tail --bytes=1 "release/$signature" | tr '\000-\377' '\001-\377\000'
    } | publish_damaged mirror-1 "$signature"
    check_refused mirror-1 'error.*signature'
}

refuse_truncated_executable() {
    head --bytes=1M "release/rk-$ARCH" | publish_damaged mirror-2 "rk-$ARCH"
    check_refused mirror-2 'error.*(sha-?256|checksum)'
}

install_without_restart() {
    local containers
    check_workload
    retry container_status_is_current
    containers=$(container_identity)
    install_release
    check_workload
    [ "$(container_identity)" = "$containers" ] || fail "containers changed from $containers to $(container_identity)"
}

install_previous_release() { # [ARGUMENT...]
    install --mode=755 previous/rk "$RK"
    INSTALL_RK_SKIP_DOWNLOAD=true sh previous/install.sh "$@"
}

check_upgraded_executables() {
    cmp "release/rk-$ARCH" "$RK"
    cmp "release/rk-$ARCH" "/proc/$(systemctl show rk --property=MainPID --value)/exe"
    cmp previous/rk "$RK.previous"
}

service_name() {
    if [ -e /etc/systemd/system/rk-agent.service ]; then echo rk-agent; else echo rk; fi
}

# For --debug. Unlike the installer, it does not wait until rk is ready.
replace_rk() {
    install --mode=755 "release/rk-$ARCH" "$RK"
    sync
    systemctl try-restart --no-block "$(service_name)"
}

uninstall() { rk-uninstall.sh; }
