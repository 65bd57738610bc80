#!/bin/sh
# Installs rk on this machine and starts it as a service (systemd or openrc).
#
#   curl -sfL URL/install.sh | sh -                                   a server
#   curl -sfL URL/install.sh | RK_URL=https://IP:6443 RK_TOKEN=T sh - an agent of that server
#   curl -sfL URL/install.sh | RK_URL=https://IP:6443 RK_TOKEN=T sh -s - server
#                                                                     an additional server of that cluster
# Run it again to upgrade. The service keeps its role, flags and variables unless you pass new ones.
#
# Variables:
#   RK_URL                    comma-separated server URLs; installs an agent (also requires RK_TOKEN)
#   RK_*                      saved for the service (RK_TOKEN, RK_NODE_NAME, …) in a file that only root can read
#   RK_TOKEN_FILE             file that contains the token, instead of RK_TOKEN
#   INSTALL_RK_EXEC           subcommand and flags of the service, for example "server --disable-agent"
#   INSTALL_RK_VERSION        release to install                               [the latest]
#   INSTALL_RK_BASE_URL       base URL of the releases                         [the project's own]
#   INSTALL_RK_SKIP_DOWNLOAD  true: use the rk that is already in the bin directory
#   INSTALL_RK_SKIP_START     true: install the service, but do not start it
#   RK_SKIP_CHECK             true: install even if `rk check` finds errors
#   INSTALL_RK_SKIP_ENABLE    true: install the service, but do not enable it
#   INSTALL_RK_BIN_DIR        directory for executables                        [/usr/local/bin; /opt/bin if that is read-only]
#   INSTALL_RK_SYSTEMD_DIR    directory for the systemd unit                    [/etc/systemd/system]
#   INSTALL_RK_OPENRC_DIR     directory for the openrc script                   [/etc/init.d]
#   INSTALL_RK_CONFIG_DIR     directory for configuration and kubeconfig        [/etc/rk]
#   INSTALL_RK_NAME           name of the service                              [rk, or rk-agent]
# Arguments after `sh -s -` are flags of the service. k3s's variables are rejected with the name of rk's equivalent.
set -eu

BASE_URL=${INSTALL_RK_BASE_URL:-https://github.com/rk-kubernetes/rk/releases}
BIN_DIR=${INSTALL_RK_BIN_DIR:-/usr/local/bin}
SYSTEMD_DIR=${INSTALL_RK_SYSTEMD_DIR:-/etc/systemd/system}
OPENRC_DIR=${INSTALL_RK_OPENRC_DIR:-/etc/init.d}
CONFIG_DIR=${INSTALL_RK_CONFIG_DIR:-/etc/rk}

info() { echo "[rk] $*"; }
fatal() { echo "[rk] error: $*" >&2; exit 1; }
is_true() { [ "${1:-}" = true ] || [ "${1:-}" = 1 ]; }

need_root() {
    [ "$(id -u)" = 0 ] || fatal "must run as root: pipe into 'sudo sh -'"
}

# If /usr is read-only, as on Flatcar, local programs go to /opt/bin.
choose_bin_dir() {
    [ -z "${INSTALL_RK_BIN_DIR:-}" ] || return 0
    if (mkdir -p "$BIN_DIR" && : >"$BIN_DIR/.rk.new") 2>/dev/null; then
        rm -f "$BIN_DIR/.rk.new"
    else
        info "$BIN_DIR is not writable; installing rk to /opt/bin"
        BIN_DIR=/opt/bin
    fi
}

# rk does not read K3S_URL and related variables. Ignoring them would install a server when the user meant an agent.
refuse_k3s() {
    theirs=''
    for name in $(env | sed -n -e 's/^\(K3S_[A-Z0-9_]*\)=.*/\1/p' -e 's/^\(INSTALL_K3S_[A-Z0-9_]*\)=.*/\1/p' \
        -e 's/^\(CONTAINERD_[A-Z]*_PROXY\)=.*/\1/p' | sort); do
        case "$name" in
            K3S_URL | K3S_TOKEN | K3S_TOKEN_FILE | K3S_AGENT_TOKEN | K3S_AGENT_TOKEN_FILE | K3S_NODE_NAME | K3S_DATA_DIR)
                ours=RK_${name#K3S_} ;;
            CONTAINERD_*) ours=${name#CONTAINERD_} ;;
            K3S_RESOLV_CONF) fatal "$name is not supported; unset it and use RK_KUBELET_ARG=resolv-conf=FILE" ;;
            K3S_DATASTORE_ENDPOINT) fatal "$name is not supported: rk uses its built-in store and cannot read an external datastore; unset it" ;;
            K3S_CLUSTER_SECRET) ours=RK_TOKEN ;;
            INSTALL_K3S_CHANNEL | INSTALL_K3S_COMMIT) ours=INSTALL_RK_VERSION ;;
            K3S_CONFIG_FILE) ours=RK_CONFIG ;;
            K3S_KUBECONFIG_OUTPUT) ours=RK_WRITE_KUBECONFIG ;;
            K3S_KUBECONFIG_MODE | K3S_KUBECONFIG_GROUP) ours=RK_WRITE_${name#K3S_} ;;
            INSTALL_K3S_EXEC | INSTALL_K3S_VERSION | INSTALL_K3S_NAME | INSTALL_K3S_BIN_DIR | INSTALL_K3S_SYSTEMD_DIR | INSTALL_K3S_SKIP_DOWNLOAD | INSTALL_K3S_SKIP_START | INSTALL_K3S_SKIP_ENABLE)
                ours=INSTALL_RK_${name#INSTALL_K3S_} ;;
            *)
                info "ignoring the k3s variable $name"
                continue ;;
        esac
        eval "[ -n \"\${$ours:-}\" ]" || theirs="${theirs:+$theirs,} $name (use $ours)"
    done
    [ -z "$theirs" ] || fatal "rk does not read these k3s variables:$theirs"
}

# Quotes an argument for a systemd unit, and doubles systemd's special characters.
unit_word() {
    case "$1" in
        '' | *[!A-Za-z0-9_/.:=,@+-]*) printf '"%s"' "$(printf %s "$1" | sed 's/[\\"]/\\&/g; s/\$/$$/g; s/%/%%/g')" ;;
        *) printf %s "$1" ;;
    esac
}

# Quotes an argument for openrc, which parses it twice: first inside double quotes, then as a shell word.
openrc_word() {
    case "$1" in
        '' | *[!A-Za-z0-9_/.:=,@+-]*) printf "'%s'" "$(printf %s "$1" | sed "s/'/'\\\\''/g")" | sed 's/[\\"$`]/\\&/g' ;;
        *) printf %s "$1" ;;
    esac
}

# Prints the variable for a flag whose value belongs in the environment file.
variable_of() {
    case "$1" in
        # Any user can read the unit and the process list. Only root can read the environment file.
        --token) echo RK_TOKEN ;;
        --agent-token) echo RK_AGENT_TOKEN ;;
        # rk-killall.sh and rk-uninstall.sh also need to know the service's directories.
        --data-dir) echo RK_DATA_DIR ;;
        --state-dir) echo RK_STATE_DIR ;;
        --log-dir) echo RK_LOG_DIR ;;
        --kubelet-dir) echo RK_KUBELET_DIR ;;
        --cgroup-root) echo RK_CGROUP_ROOT ;;
        --config) echo RK_CONFIG ;;
    esac
}

# Finds an installed service, and sets its name, its role, and its arguments as quoted for each init system.
find_installed() { # NAME...
    installed=''
    for service in "$@"; do
        in_unit=$(sed -n 's/^ExecStart=//p' "$SYSTEMD_DIR/$service.service" 2>/dev/null) || in_unit=''
        in_openrc=$(sed -n 's/^command_args="\(.*\)"$/\1/p' "$OPENRC_DIR/$service" 2>/dev/null) || in_openrc=''
        in_unit=${in_unit#"$(unit_word "$BIN_DIR/rk")"}
        in_openrc=${in_openrc#"$service $(openrc_word "$BIN_DIR/rk")"}
        # In early releases, command_args started with the role.
        case "$in_openrc" in server* | agent*) in_openrc=" $in_openrc" ;; esac
        in_unit=${in_unit:-$in_openrc} in_openrc=${in_openrc:-$in_unit}
        case "$in_unit " in
            ' server '*) installed=server ;;
            ' agent '*) installed=agent ;;
            ' ') continue ;;
            # A second service would take over this service's data.
            *) fatal "the installed service $service does not run $BIN_DIR/rk; it runs: ${in_unit# } (set INSTALL_RK_BIN_DIR to that executable's directory, or specify a role)" ;;
        esac
        return 0
    done
}

# Succeeds if the service is already installed with the same role.
is_installed() {
    grep -qsE "^(ExecStart|command_args)=.* $role( |\"|\$)" "$SYSTEMD_DIR/$NAME.service" "$OPENRC_DIR/$NAME"
}

# Selects the names of variables that are passed on to the service. Proxy variables are often in lower case.
service_variables() { grep -ix -e 'rk_.*' -e '[a-z]*_proxy'; }

# A line of the environment file, quoted so that systemd and sh read the same.
variable() { # NAME VALUE
    printf "%s='%s'\n" "$1" "$(printf %s "$2" | sed "s/'/'\\\\''/g")"
}

# Keeps the variables of a service's environment file, unless they are set now. Variables that an administrator added,
# such as SSL_CERT_FILE, are copied unchanged and do not affect this shell.
keep_environment() { # FILE
    [ -f "$1" ] || return 0
    names=$(sed -n 's/^\([A-Za-z_][A-Za-z0-9_]*\)=.*/\1/p' "$1")
    for name in $names; do
        # shellcheck disable=SC1090
        value=$(. "$1" && eval "printf %s \"\$$name\"")
        if ! echo "$name" | service_variables >/dev/null; then
            others="$others$(variable "$name" "$value")
"
        elif eval "[ -z \"\${$name+given}\" ]"; then
            export "$name=$value"
        fi
    done
}

# Quotes the arguments for each init system. Tokens move into variables, and directories are copied into variables.
write_command() {
    command='' in_unit='' in_openrc='' flag=''
    for word in "$@"; do
        # `--flag value` and `--flag=value` are the same.
        if [ -n "$flag" ]; then
            variable=$(variable_of "$flag") value=$word flag=''
        else
            variable=$(variable_of "${word%%=*}") value=${word#*=}
            case "$word" in *=*) ;; *) flag=${variable:+$word} ;; esac
        fi
        [ -z "$variable" ] || [ -n "$flag" ] || export "$variable=$value"
        case "$variable" in *TOKEN) continue ;; esac
        command="$command${command:+ }$word"
        in_unit="$in_unit $(unit_word "$word")"
        in_openrc="$in_openrc $(openrc_word "$word")"
    done
}

# Chooses the service's command from INSTALL_RK_EXEC and this script's arguments. If they name no role, RK_URL decides,
# then the installed service. An installed service keeps the variables that are not set now.
choose_command() {
    if [ -n "${INSTALL_RK_EXEC:-}" ]; then
        # Split into words, honouring quotes and backslashes. Nothing is expanded.
        words=$(printf %s "$INSTALL_RK_EXEC" | xargs printf '%s\n') || fatal "cannot parse INSTALL_RK_EXEC; check its quotes: $INSTALL_RK_EXEC"
        blanks=$IFS
        IFS='
'
        set -f
        # shellcheck disable=SC2086
        set -- $words "$@"
        set +f
        IFS=$blanks
    fi
    installed='' others='' joins=${RK_URL:-}
    case "${1:-}" in
        '' | -*)
            if [ -z "$joins" ]; then
                # shellcheck disable=SC2086
                find_installed ${INSTALL_RK_NAME:-rk rk-agent}
            else
                find_installed "${INSTALL_RK_NAME:-rk-agent}"
                [ "$installed" = agent ] || { installed=''; set -- agent "$@"; }
            fi
            ;;
    esac
    if [ -z "$installed" ]; then
        case "${1:-}" in '' | -*) set -- server "$@" ;; esac
        role=$1
        name_service
        # Without RK_DATA_DIR, a server would start a new, empty cluster.
        if is_installed; then keep_environment "$CONFIG_DIR/$NAME.env"; fi
        write_command "$@"
    else
        role=$installed
        name_service
        keep_environment "$CONFIG_DIR/$service.env"
        if [ $# = 0 ]; then
            info "upgrading the service $service: keeping its role ($role), flags and variables"
            command=${in_unit# }
        else
            info "upgrading the service $service: keeping its role ($role) and variables, replacing its flags"
            write_command "$role" "$@"
        fi
    fi
    if [ "$CONFIG_DIR" != /etc/rk ]; then
        # An explicitly named configuration file must exist. The registries file is optional.
        [ ! -e "$CONFIG_DIR/config.yaml" ] || export RK_CONFIG="${RK_CONFIG:-$CONFIG_DIR/config.yaml}"
        export RK_REGISTRIES="${RK_REGISTRIES:-$CONFIG_DIR/registries.yaml}"
        [ "$role" = agent ] || export RK_WRITE_KUBECONFIG="${RK_WRITE_KUBECONFIG:-$CONFIG_DIR/rk.yaml}"
    fi
    case "$role" in
        server | agent) ;;
        *) fatal "INSTALL_RK_EXEC must begin with server or agent, not '$role'" ;;
    esac
    # A node that has already joined has a certificate and needs no token.
    if [ -z "$installed" ] && { [ "$role" = agent ] || [ -n "$joins" ]; }; then
        case " $command " in
            *' --token-file'*) ;;
            *) [ -n "${RK_TOKEN:-}${RK_TOKEN_FILE:-}" ] || if [ "$role" = agent ]; then
                    fatal "an agent needs RK_TOKEN: 'rk token' on the server shows it"
                else
                    fatal "a server that joins needs RK_TOKEN: 'rk token server' on a server shows it"
                fi ;;
        esac
    fi
}

name_service() {
    if [ "$role" = agent ]; then
        NAME=${INSTALL_RK_NAME:-rk-agent}
    else
        NAME=${INSTALL_RK_NAME:-rk}
    fi
}

# A server also runs pods. If a host had both services, the first one to start after a reboot would take the data
# directory.
refuse_second() {
    if [ -n "${INSTALL_RK_NAME:-}" ] || [ -e "$SYSTEMD_DIR/$NAME.service" ] || [ -e "$OPENRC_DIR/$NAME" ]; then return 0; fi
    case "$role" in agent) other=rk ;; *) other=rk-agent ;; esac
    for link in "$SYSTEMD_DIR/multi-user.target.wants/$other.service" "${OPENRC_DIR%/*}/runlevels/default/$other"; do
        [ ! -L "$link" ] || fatal "the service $other is already installed, and a host cannot be both a server and an agent (a server also runs pods). Run rk-uninstall.sh first, or, to keep its data, stop and disable that service"
    done
}

choose_init() {
    if [ -n "${INSTALL_RK_OPENRC_DIR:-}" ]; then
        init=openrc
    elif [ -d /run/systemd/system ] || [ -n "${INSTALL_RK_SYSTEMD_DIR:-}" ] || { command -v systemctl >/dev/null 2>&1 && is_true "${INSTALL_RK_SKIP_START:-}"; }; then
        init=systemd
    elif command -v openrc-run >/dev/null 2>&1 || [ -x /sbin/openrc-run ]; then
        init=openrc
    elif is_true "${INSTALL_RK_SKIP_START:-}"; then
        init=none
        info "neither systemd nor openrc was found; no service is installed"
    else
        fatal "this machine has neither systemd nor openrc: set INSTALL_RK_SKIP_START=true and run '$BIN_DIR/rk $role' yourself"
    fi
}

choose_arch() {
    case "$(uname -m)" in
        x86_64 | amd64) arch=amd64 ;;
        aarch64 | arm64) arch=arm64 ;;
        armv7l | armv6l | arm) arch=arm ;;
        riscv64) arch=riscv64 ;;
        *) fatal "no release for $(uname -m)" ;;
    esac
}

fetch() { # URL FILE
    if command -v curl >/dev/null 2>&1; then
        curl -sSfL -o "$2" "$1" || fatal "download failed: $1"
    elif command -v wget >/dev/null 2>&1; then
        # With -q, GNU wget does not print why it failed.
        output=$(wget -O "$2" "$1" 2>&1) || { printf '%s\n' "$output" | tail -n 3 >&2; fatal "download failed: $1"; }
    else
        fatal "needs curl or wget"
    fi
}

download() {
    choose_arch
    if [ -n "${INSTALL_RK_VERSION:-}" ]; then
        from=$BASE_URL/download/$INSTALL_RK_VERSION
    else
        from=$BASE_URL/latest/download
    fi
    tmp=$(mktemp -d)
    trap 'rm -rf "$tmp"' EXIT
    info "downloading rk from $from"
    fetch "$from/sha256sum-$arch.txt" "$tmp/sums"
    fetch "$from/rk-$arch" "$tmp/rk"
    want=$(sed -n "s/^\([0-9a-f]\{64\}\) [ *]rk-$arch\$/\1/p" "$tmp/sums")
    [ -n "$want" ] || fatal "$from/sha256sum-$arch.txt has no line for rk-$arch"
    got=$(sha256sum "$tmp/rk" | cut -d' ' -f1)
    [ "$want" = "$got" ] || fatal "sha256 of rk-$arch is $got, not $want: the download is damaged, nothing was installed"
    chmod 755 "$tmp/rk"
    mkdir -p "$BIN_DIR"
    # Replace the file by a rename, because a running executable must not be overwritten.
    cp "$tmp/rk" "$BIN_DIR/.rk.new"
    mv -f "$BIN_DIR/.rk.new" "$BIN_DIR/rk"
}

install_binary() {
    if is_true "${INSTALL_RK_SKIP_DOWNLOAD:-}"; then
        [ -x "$BIN_DIR/rk" ] || fatal "INSTALL_RK_SKIP_DOWNLOAD is set, but $BIN_DIR/rk does not exist"
        info "using $BIN_DIR/rk"
    else
        download
    fi
    # Older releases lack these commands and get no symlink.
    if "$BIN_DIR/rk" kubectl version --client >/dev/null 2>&1; then link kubectl; fi
    if "$BIN_DIR/rk" crictl --help >/dev/null 2>&1; then link crictl; fi
}

# Creates a kubectl or crictl symlink to rk, unless the host already has that program.
link() { # NAME
    [ -L "$BIN_DIR/$1" ] || [ -e "$BIN_DIR/$1" ] || command -v "$1" >/dev/null 2>&1 || {
        ln -s rk "$BIN_DIR/$1"
        info "created the symlink $1 to rk"
    }
}

# Runs `rk check`. Errors abort a first installation. They are only printed if rk is already installed or will run on
# another host (INSTALL_RK_SKIP_START).
check_machine() {
    # Older releases lack `rk check`.
    "$BIN_DIR/rk" check --help >/dev/null 2>&1 || return 0
    set -- "$role"
    flag=''
    set -f
    for word in $command; do
        if [ -n "$flag" ]; then
            set -- "$@" "$flag=$word"
            flag=''
            continue
        fi
        case "$word" in
            --node-name | --https-listen-port | --cluster-cidr | --service-cidr | --network) flag=$word ;;
            --node-name=* | --https-listen-port=* | --cluster-cidr=* | --service-cidr=* | --network=* | --disable-agent | --disable-agent=*) set -- "$@" "$word" ;;
        esac
    done
    set +f
    if "$BIN_DIR/rk" check "$@"; then return 0; fi
    if is_true "${RK_SKIP_CHECK:-}" || is_true "${INSTALL_RK_SKIP_START:-}" || [ -e "$SYSTEMD_DIR/$NAME.service" ] ||
        [ -e "$OPENRC_DIR/$NAME" ] || [ -d "${RK_DATA_DIR:-/var/lib/rk}/agent/net" ]; then
        info "continuing despite the errors"
        return 0
    fi
    fatal "no service was installed: fix the errors above and run this script again, or set RK_SKIP_CHECK=true to install anyway"
}

# Writes the service's environment file with mode 0600, because it can contain RK_TOKEN.
write_environment() {
    mkdir -p "$CONFIG_DIR"
    environment=$CONFIG_DIR/$NAME.env
    rm -f "$environment"
    kept=$(env | sed -n 's/^\([A-Za-z_][A-Za-z0-9_]*\)=.*/\1/p' | service_variables | sort -u)
    (umask 077 && {
        printf %s "$others"
        for name in $kept; do
            eval "value=\${$name-}"
            variable "$name" "$value"
        done
    } >"$environment")
}

write_systemd() {
    mkdir -p "$SYSTEMD_DIR"
    cat >"$SYSTEMD_DIR/$NAME.service" <<EOF
[Unit]
Description=rk, lightweight Kubernetes ($role)
Wants=network-online.target
# The units after network-online.target must outlast the pods at shutdown.
After=network-online.target remote-fs.target nvidia-persistenced.service nvidia-fabricmanager.service

[Service]
Type=notify
EnvironmentFile=-$CONFIG_DIR/$NAME.env
ExecStart=$(unit_word "$BIN_DIR/rk")$in_unit
# Stop only rk itself: containers keep running during a restart or an upgrade.
KillMode=process
Delegate=yes
Restart=always
RestartSec=2s
# Do not restart a server that was removed from its cluster.
RestartPreventExitStatus=78
TimeoutStartSec=0
# At shutdown, rk needs time to stop its pods gracefully.
TimeoutStopSec=90
# The OOM killer should choose pods before rk.
OOMScoreAdjust=-999
# The open file limit is not set here: rk raises its own limit, and containers get the usual one, which many programs rely on.
LimitNPROC=infinity
LimitCORE=infinity
TasksMax=infinity

[Install]
WantedBy=multi-user.target
EOF
}

# supervise-daemon restarts a service after any exit status, so a wrapper script handles status 78.
write_supervised() {
    cat >"$BIN_DIR/rk-supervised.sh" <<'EOF'
#!/bin/sh
# rk-supervised.sh SERVICE COMMAND...: runs rk for openrc. If rk exits with status 78, as a server does after its
# removal from the cluster, the service is stopped instead of restarted.
service=$1
shift
"$@" &
rk=$!
# When the service is stopped, forward the signal to rk and wait for it.
trap 'kill -TERM "$rk" 2>/dev/null' TERM INT HUP
wait "$rk"
status=$?
while kill -0 "$rk" 2>/dev/null; do
    wait "$rk"
    status=$?
done
[ "$status" = 78 ] || exit "$status"
echo "rk must not be restarted (exit status 78); stopping the service $service"
# When the service is stopped, kill the background job and exit. A child that has just been forked could miss TERM, so
# use KILL.
trap 'kill -KILL $! 2>/dev/null; exit 78' TERM INT HUP
# Clear the variables that openrc set for the start. Retry, because a service that is still starting cannot be stopped.
until env -i PATH="$PATH" rc-service --quiet "$service" stop </dev/null; do sleep 2; done &
wait $!
while :; do
    sleep 3600 &
    wait $!
done
EOF
    chmod 755 "$BIN_DIR/rk-supervised.sh"
}

write_openrc() {
    mkdir -p "$OPENRC_DIR"
    write_supervised
    cat >"$OPENRC_DIR/$NAME" <<EOF
#!/sbin/openrc-run
description="rk, lightweight Kubernetes ($role)"
supervisor=supervise-daemon
command="$BIN_DIR/rk-supervised.sh"
command_args="$NAME $(openrc_word "$BIN_DIR/rk")$in_openrc"
output_log="/var/log/$NAME.log"
error_log="/var/log/$NAME.log"
pidfile="/run/$NAME.pid"
respawn_delay=2
# Restart without a limit; by default openrc gives up after ten restarts.
respawn_max=0
# rk transfers leadership before it stops.
retry="SIGTERM/60/SIGKILL/5"
# The hard limit for rk; containers get the usual limit. Only one option, because Debian's sh would reject two and set
# neither.
rc_ulimit="-Hn 524288"
set -o allexport
[ -f $CONFIG_DIR/$NAME.env ] && . $CONFIG_DIR/$NAME.env
set +o allexport

depend() {
    after network-online
    want cgroups
}
EOF
    chmod 755 "$OPENRC_DIR/$NAME"
}

# Prints shell code that finds the service's directories, for the killall and uninstall scripts.
write_directories() {
    cat <<EOF
config="$CONFIG_DIR/config.yaml"
if [ -f "$CONFIG_DIR/$NAME.env" ]; then
    set -o allexport
    . "$CONFIG_DIR/$NAME.env"
    set +o allexport
fi
EOF
    cat <<'EOF'
# Reads an unset variable from the configuration files, in any encoding. The last file wins.
configured() { # VARIABLE KEY
    eval "[ -z \"\${$1:-}\" ]" || return 0
    for file in "${RK_CONFIG:-$config}" "${RK_CONFIG:-$config}.d"/*.y*ml; do
        [ -f "$file" ] || continue
        output=$(tr -d '\000\r' <"$file")
        # Split JSON, which some tools write, into one member per line.
        case "$(printf %s "$output" | tr -d '[:space:]')" in '{'*) output=$(printf %s "$output" | tr '{,}' '\n\n\n') ;; esac
        value=$(printf '%s\n' "$output" | LC_ALL=C sed -n "s/^[^[:alnum:]#]*$2[\"']*[[:blank:]]*:[[:blank:]]*//p" |
            sed "s/[[:blank:]]#.*//; s/[[:blank:]]*\$//; s/^\([\"']\)\(.*\)\1\$/\2/")
        [ -z "$value" ] || export "$1=$value"
    done
}
configured RK_DATA_DIR data-dir
configured RK_STATE_DIR state-dir
configured RK_LOG_DIR log-dir
configured RK_KUBELET_DIR kubelet-dir
configured RK_CGROUP_ROOT cgroup-root
EOF
}

write_killall() {
    cat >"$BIN_DIR/rk-killall.sh" <<EOF
#!/bin/sh
# Stops rk and kills all containers on this host. Removes rk's mounts, interfaces, nftables table and cgroups. Keeps the
# data.
[ "\$(id -u)" = 0 ] || exec sudo "\$0" "\$@"
for unit in "$SYSTEMD_DIR"/rk.service "$SYSTEMD_DIR"/rk-agent.service "$SYSTEMD_DIR/$NAME.service"; do
    [ -e "\$unit" ] && [ -d /run/systemd/system ] && systemctl stop "\$(basename "\$unit")"
done
for script in "$OPENRC_DIR"/rk "$OPENRC_DIR"/rk-agent "$OPENRC_DIR/$NAME"; do
    [ -x "\$script" ] && "\$script" stop
done
EOF
    write_directories >>"$BIN_DIR/rk-killall.sh"
    echo "\"$BIN_DIR/rk\" kill-all" >>"$BIN_DIR/rk-killall.sh"
    chmod 755 "$BIN_DIR/rk-killall.sh"
}

write_uninstall() {
    cat >"$BIN_DIR/rk-uninstall.sh" <<EOF
#!/bin/sh
# Removes rk and all its data from this host, including the cluster's data. Removes nothing while containers or mounts
# remain. --force ignores remaining containers, but never remaining mounts.
[ "\$(id -u)" = 0 ] || exec sudo "\$0" "\$@"
BIN_DIR="$BIN_DIR" CONFIG_DIR="$CONFIG_DIR" SYSTEMD_DIR="$SYSTEMD_DIR" OPENRC_DIR="$OPENRC_DIR" NAME="$NAME"
EOF
    write_directories >>"$BIN_DIR/rk-uninstall.sh"
    cat >>"$BIN_DIR/rk-uninstall.sh" <<'EOF'
stop() {
    echo "rk-uninstall.sh: $1. Nothing was removed." >&2
    exit 1
}

# Prints the mount points at and below a directory, escaped as in mountinfo.
mounted_at() {
    directory=$(readlink -f "$1" | sed 's/\\/\\134/g; s/ /\\040/g')
    [ -n "$directory" ] || return 0
    while read -r _ _ _ _ point _; do
        case "$point" in "$directory" | "$directory"/*) echo "$point" ;; esac
    done </proc/self/mountinfo
}

# Removes a file or a directory tree. Symlinks are not followed, because their target may contain other data.
remove() {
    if [ -L "$1" ]; then
        echo "kept $(readlink -f "$1"), the target of the symlink $1: delete rk's files there yourself; they include keys and Secrets"
        rm -f "$1"
    elif [ -d "$1" ]; then
        find "$1" -xdev -delete
    else
        rm -f "$1"
    fi
}

"$BIN_DIR/rk-killall.sh" || [ "${1:-}" = --force ] ||
    stop "rk-killall.sh failed, see above (--force continues if nothing is still mounted)"
data=${RK_DATA_DIR:-/var/lib/rk} state=${RK_STATE_DIR:-/run/rk} log=${RK_LOG_DIR:-/var/log}
# The data directory may be a disk that also holds other files.
set -- "$data/agent" "$data/server" "$data/storage" "$data/node-name" "$state" "$log/pods" "$log/containers" "$CONFIG_DIR"
# Deleting through a mount would destroy the data of hostPath volumes and PVCs.
for directory in "$@"; do
    left=$(mounted_at "$directory" | tr '\n' ' ')
    [ -z "$left" ] || stop "still mounted: ${left}(umount these, then run this again)"
done
if [ -e "$SYSTEMD_DIR/$NAME.service" ]; then
    [ -d /run/systemd/system ] && systemctl disable "$NAME"
    rm -f "$SYSTEMD_DIR/$NAME.service"
    [ -d /run/systemd/system ] && systemctl daemon-reload
fi
if [ -e "$OPENRC_DIR/$NAME" ]; then
    rc-update delete "$NAME" default
    rm -f "$OPENRC_DIR/$NAME" "/var/log/$NAME.log" "$BIN_DIR/rk-supervised.sh"
fi
for directory in "$@"; do
    remove "$directory"
done
if [ -n "$(ls -A "$data" 2>/dev/null)" ]; then
    echo "kept $data, because it contains files that do not belong to rk"
else
    rmdir "$(readlink -f "$data")" 2>/dev/null
    [ ! -L "$data" ] || rm -f "$data"
fi
# Remove a custom log directory if it is empty.
[ -z "${RK_LOG_DIR:-}" ] || rmdir "$RK_LOG_DIR" 2>/dev/null
for name in kubectl crictl; do
    [ "$(readlink "$BIN_DIR/$name")" != rk ] || rm -f "$BIN_DIR/$name"
done
rm -f "$BIN_DIR/rk" "$BIN_DIR/rk-killall.sh" "$BIN_DIR/rk-uninstall.sh"
EOF
    chmod 755 "$BIN_DIR/rk-uninstall.sh"
}

install_service() {
    case "$init" in
        systemd)
            write_systemd
            [ -d /run/systemd/system ] || return 0
            systemctl daemon-reload
            is_true "${INSTALL_RK_SKIP_ENABLE:-}" || systemctl enable "$NAME"
            is_true "${INSTALL_RK_SKIP_START:-}" || { info "starting $NAME"; systemctl restart "$NAME"; }
            ;;
        openrc)
            write_openrc
            is_true "${INSTALL_RK_SKIP_ENABLE:-}" || rc-update add "$NAME" default
            is_true "${INSTALL_RK_SKIP_START:-}" || { info "starting $NAME"; "$OPENRC_DIR/$NAME" restart; }
            ;;
    esac
}

main() {
    need_root
    choose_bin_dir
    refuse_k3s
    choose_command "$@"
    refuse_second
    choose_init
    install_binary
    check_machine
    write_environment
    write_killall
    write_uninstall
    install_service
    info "installed: $BIN_DIR/rk $command"
    if [ "$role" = server ] && "$BIN_DIR/rk" dashboard --help >/dev/null 2>&1; then
        info "to open the dashboard, run: rk dashboard"
    fi
}

# Nothing runs until the whole script has been read, so a truncated download does nothing.
main "$@"
