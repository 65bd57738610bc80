# shellcheck shell=sh
# Functions for the scripts of the Debian and RPM packages. A failing service never fails the package manager.
# `cargo xtask dist` appends the function export_directories, whose code comes from install.sh.

# False in a chroot and with dpkg's --root: the running services and containers belong to another installation.
on_running_system() {
    [ -z "${DPKG_ROOT:-}" ] && [ "$(stat -Lc %d:%i /proc/1/root/. 2>/dev/null)" = "$(stat -Lc %d:%i /)" ]
}

systemd_runs() {
    on_running_system && [ -d /run/systemd/system ]
}

# True if a unit that runs another executable, such as a unit from install.sh, overrides the package's unit.
overridden() { # SERVICE
    grep -qs '^ExecStart=' "/etc/systemd/system/$1.service" &&
        ! grep -q '^ExecStart=/usr/bin/rk ' "/etc/systemd/system/$1.service"
}

reload_units() {
    if systemd_runs; then systemctl daemon-reload || true; fi
}

# Debian's policycoreutils can be installed without a policy.
has_selinux() {
    [ -z "${DPKG_ROOT:-}" ] && semodule --list-modules 2>/dev/null | grep -qw '^base'
}

# In a chroot, the running kernel's policy is not replaced.
change_selinux_policy() { # ARGUMENT...
    has_selinux || return 0
    on_running_system || set -- --noreload "$@"
    semodule "$@" || echo "rk: warning: cannot change the SELinux policy: semodule $* failed" >&2
}

install_selinux_module() {
    module=/usr/share/selinux/packages/rk.cil
    if has_selinux; then
        change_selinux_policy --install "$module"
    elif on_running_system && [ -e /sys/fs/selinux/enforce ]; then
        echo "rk: warning: cannot load the SELinux policy module: semodule is missing or finds no policy." \
            "Install policycoreutils, then run: semodule --install $module" >&2
    fi
}

after_install() {
    install_selinux_module
    reload_units
    for service in rk rk-agent; do
        if overridden "$service"; then
            echo "rk: warning: /etc/systemd/system/$service.service runs another copy of rk and overrides this package's unit" >&2
        fi
    done
    echo "rk is installed, but no service is enabled. Choose the role of this host:"
    echo "  server: systemctl enable --now rk"
    echo "  agent:  set RK_URL and RK_TOKEN in /etc/rk/rk-agent.env (mode 0600), then run: systemctl enable --now rk-agent"
}

# Containers keep running. Do not wait for the restart, because an agent is ready only when it reaches a server.
after_upgrade() {
    install_selinux_module
    reload_units
    systemd_runs || return 0
    for service in rk rk-agent; do
        overridden "$service" || systemctl try-restart --no-block "$service.service" || true
    done
}

# Runs `rk kill-all` with the directories that are configured for a service.
kill_all() ( # SERVICE
    set +e
    export_directories "$1"
    /usr/bin/rk kill-all </dev/null
)

before_removal() {
    on_running_system || return 0
    if overridden rk || overridden rk-agent; then
        echo "rk: a unit in /etc/systemd/system runs another copy of rk; its service and containers keep running"
        return 0
    fi
    if systemd_runs; then systemctl disable --now rk.service rk-agent.service || true; fi
    if systemd_runs; then systemctl stop rk-shutdown.service rk-agent-shutdown.service || true; fi
    services=''
    for service in rk rk-agent; do
        if [ -f "/etc/rk/$service.env" ]; then services="$services $service"; fi
    done
    for service in ${services:-rk}; do
        kill_all "$service" || echo "rk: warning: rk kill-all failed; reboot to stop the remaining containers" >&2
    done
    change_selinux_policy --remove rk
    echo "rk: the data (by default in /var/lib/rk) and the configuration in /etc/rk are kept"
}
