# shellcheck shell=bash
# The systems that xtask/src/vm/profile.rs imitates.

# Runs after each boot.
apply_profile() {
    local module
    for module in $REMOVED_MODULES; do fails_with 'not found' modprobe "$module"; done
    case $PROFILE in
        linux-5.10 | jetpack-5) prints '^5\.10\.' uname -r ;;
        raspberry-pi) correct_clock ;;
        rhel) check_rhel_services ;;
        ubuntu) start_ubuntu_services ;;
    esac
}

# NTP usually corrects the clock after rk has started.
correct_clock() {
    (($(date +%s) < HOST_TIME - 86400)) || fail "the guest has a correct clock"
    if [ "$ARCH" = arm64 ]; then prints '^16384$' getconf PAGESIZE; fi
    if [ -e "$RK" ]; then retry prints '^stored-value$' fetch "$NODE_PORT_URL/data/value"; fi
    # The second boot is a day after the first.
    if [ -e ~/booted ]; then date --set="@$((HOST_TIME + 86400))"; else date --set="@$HOST_TIME"; fi
    touch ~/booted
}

start_ubuntu_services() {
    if [ ! -e /etc/ufw/ufw.conf ]; then
        cp /usr/share/ufw/{ufw.conf,*.rules} /etc/ufw
        mkdir -p /etc/systemd/network
        printf '[Match]\nName=eth0\n[Network]\nAddress=192.168.76.1/24\nGateway=192.168.76.254\nDNS=192.168.76.254\n' \
            >/etc/systemd/network/eth0.network
        ufw --force enable
        systemctl enable --now ufw systemd-networkd systemd-resolved
        systemctl disable systemd-networkd-wait-online
    fi
    ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
    retry prints 127.0.0.53 cat /etc/resolv.conf
    retry prints 'routable' networkctl status eth0 --lines=0
    prints 'deny \(incoming\)' ufw status verbose
}
