#!/bin/sh
# Configures the guest, and runs the host's commands. xtask/src/vm/channel.rs describes the protocol.
set -eu

# The guest has no udev and no network manager. The gateway, which is also the name server, does not exist.
prepare() {
    read -r name </proc/sys/kernel/hostname
    case "$name" in
        server) address=192.168.76.1 ;;
        witness) address=192.168.76.3 ;;
        agent2) address=192.168.76.4 ;;
        *) address=192.168.76.2 ;;
    esac
    ip -batch - <<END
link set eth0 up
address add $address/24 dev eth0
route add default via 192.168.76.254
END
    [ -L /etc/resolv.conf ] || echo 'nameserver 192.168.76.254' >/etc/resolv.conf
    # The maintainer script of base-files would create this link. Docker's client needs it.
    [ -L /var/run ] || { rm -r /var/run && ln -s /run /var/run; }
    mkdir -p /var/lib/test/www
    ln -sfn /mnt/test/release /var/lib/test/www/release
    echo "$name" >/var/lib/test/www/hostname
    # The guest runs no systemd generators, so it ignores /etc/fstab.
    [ ! -e /var/lib/test/fstab ] || mount --all --fstab /var/lib/test/fstab
}

respond() { # STATUS
    printf '\n@@exit-status %s\n' "$1" >&3
}

serve() {
    export HOME=/var/lib/test
    busybox httpd -p 8000 -h /var/lib/test/www
    until set -- /dev/vport*p1 && [ -c "$1" ]; do sleep 1; done
    exec 3<>"$1"
    respond 0
    while read -r seconds command <&3; do
        status=0
        # The output goes to a file, because a background process could keep a pipe open.
        timeout --kill-after=10 "$seconds" sh -c "$command" </dev/null >/run/test-output 2>&1 3>&- || status=$?
        cat /run/test-output >&3
        respond "$status"
    done
}

case "$1" in
    prepare) prepare ;;
    serve) serve ;;
esac
