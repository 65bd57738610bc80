# shellcheck shell=bash
# Checks of the guest itself, and of what rk leaves on it.

check_system() {
    [ "$PROFILE" = openrc ] || prints '^running$' systemctl is-system-running --wait
    if [ "$PROFILE" = jetpack-5 ]; then
        prints '^cgroupfs$' stat --file-system --format=%T /sys/fs/cgroup/memory
    else
        prints 'cpu .*memory .*pids' cat /sys/fs/cgroup/cgroup.controllers
    fi
    [ "$PROFILE" = rhel ] || prints '^Y$' cat /sys/module/apparmor/parameters/enabled
    if [ "$ARCH" = ppc64le ]; then prints '^65536$' getconf PAGESIZE; fi
    [ ! -e /run/docker.pid ] || fail "Docker is running"
}

check_tools() {
    modprobe --all overlay bridge veth vxlan nf_tables nft_ct nf_conntrack_netlink nft_chain_nat nft_masq \
        nft_fib_ipv4 nft_numgen nft_reject_ipv4
    check_peer server
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out ~/key
    openssl dgst -sha256 -sign ~/key -out ~/signature variables
    openssl dgst -sha256 -prverify ~/key -signature ~/signature variables
    echo 'profile test { }' | apparmor_parser --replace --skip-cache
    prints 'install ok installed' dpkg --status systemd
}

check_previous_boot() {
    prints 'Reboot' journalctl --boot=-1 --lines=50
}

check_peer() { # HOSTNAME
    retry prints "^$1\$" fetch "http://$(address_of "$1"):8000/hostname"
}

# Writes one list for each kind of object. The excluded paths belong to the tests or to systemd.
write_host_state() { # DIRECTORY
    mkdir -p "$1"
    ps --deselect --pid 2 --ppid 2 --format comm= >"$1/processes"
    find / /run -xdev \( -path "$HOME" -o -path /var/log/journal -o -path /var/lib/systemd -o -path /run/systemd \
        -o -path /run/log -o -path /run/mount -o -path /run/credentials \) -prune -o -print >"$1/files"
    findmnt --raw --noheadings --output TARGET >"$1/mounts"
    ls /sys/class/net >"$1/interfaces"
    ip route >"$1/routes"
    nft list tables >"$1/nftables"
    find /sys/fs/cgroup -maxdepth 2 -type d ! -name '*.mount' >"$1/cgroups"
    cat /sys/kernel/security/apparmor/profiles >"$1/apparmor-profiles"
    local list
    for list in "$1"/*; do sort --unique --output="$list" "$list"; done
}

record_host_state() { write_host_state ~/before; }

compare_host_state() {
    write_host_state ~/after
    diff --recursive --unified=0 ~/before ~/after || fail "the host differs from its state before the installation"
}
