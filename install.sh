#!/bin/sh
# Installs rk on this machine and starts it as a service (systemd or openrc).
#
#   curl -sfL URL/install.sh | sh -                                   a server
#   curl -sfL URL/install.sh | RK_URL=https://IP:6443 RK_TOKEN=T sh - an agent of that server
#   curl -sfL URL/install.sh | RK_URL=https://IP:6443 RK_TOKEN=T sh -s - server
#                                                                     a further server of that cluster
# Run again, it upgrades what is installed, which keeps its role, flags and variables unless others are given.
#
# Variables:
#   RK_URL                    URL of a server, or several with commas: install an agent (takes RK_TOKEN too)
#   RK_*                      every flag's variable is kept for the service (RK_TOKEN, RK_NODE_NAME, …), for root alone
#   RK_TOKEN_FILE             file with the token, in the place of RK_TOKEN
#   INSTALL_RK_EXEC           subcommand and flags of the service, for example "server --disable-agent"
#   INSTALL_RK_VERSION        release to install                               [the latest]
#   INSTALL_RK_BASE_URL       where releases are                               [the project's own]
#   INSTALL_RK_SKIP_DOWNLOAD  true: use the rk that is in the bin folder already
#   INSTALL_RK_SKIP_START     true: install the service, but do not start it
#   RK_SKIP_CHECK             true: install even where `rk check` finds errors
#   INSTALL_RK_SKIP_ENABLE    true: install the service, but do not enable it
#   INSTALL_RK_BIN_DIR        folder for executables                           [/usr/local/bin; /opt/bin where that is read-only]
#   INSTALL_RK_SYSTEMD_DIR    folder for the systemd unit                      [/etc/systemd/system]
#   INSTALL_RK_OPENRC_DIR     folder for the openrc script                     [/etc/init.d]
#   INSTALL_RK_CONFIG_DIR     folder for configuration and kubeconfig          [/etc/rk]
#   INSTALL_RK_NAME           name of the service                              [rk, or rk-agent]
# Arguments after `sh -s -` are flags of the service. Variables of k3s's installer are answered with their names here.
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

# Where /usr is read-only, as on Flatcar, programs of one's own are in /opt/bin.
choose_bin_dir() {
    [ -z "${INSTALL_RK_BIN_DIR:-}" ] || return 0
    if (mkdir -p "$BIN_DIR" && : >"$BIN_DIR/.rk.new") 2>/dev/null; then
        rm -f "$BIN_DIR/.rk.new"
    else
        info "$BIN_DIR cannot be written to: rk goes to /opt/bin"
        BIN_DIR=/opt/bin
    fi
}

# K3S_URL and its siblings mean nothing to rk: without a word, a server would come up where an agent was wanted.
refuse_k3s() {
    theirs=''
    for name in $(env | sed -n -e 's/^\(K3S_[A-Z0-9_]*\)=.*/\1/p' -e 's/^\(INSTALL_K3S_[A-Z0-9_]*\)=.*/\1/p' \
        -e 's/^\(CONTAINERD_[A-Z]*_PROXY\)=.*/\1/p' | sort); do
        case "$name" in
            K3S_URL | K3S_TOKEN | K3S_TOKEN_FILE | K3S_AGENT_TOKEN | K3S_AGENT_TOKEN_FILE | K3S_NODE_NAME | K3S_DATA_DIR)
                ours=RK_${name#K3S_} ;;
            CONTAINERD_*) ours=${name#CONTAINERD_} ;;
            K3S_RESOLV_CONF) fatal "$name: here it is RK_KUBELET_ARG=resolv-conf=FILE; unset it" ;;
            K3S_DATASTORE_ENDPOINT) fatal "$name: rk has a store of its own, and what k3s has in another is not there: unset it" ;;
            K3S_CLUSTER_SECRET) ours=RK_TOKEN ;;
            INSTALL_K3S_CHANNEL | INSTALL_K3S_COMMIT) ours=INSTALL_RK_VERSION ;;
            K3S_CONFIG_FILE) ours=RK_CONFIG ;;
            K3S_KUBECONFIG_OUTPUT) ours=RK_WRITE_KUBECONFIG ;;
            K3S_KUBECONFIG_MODE | K3S_KUBECONFIG_GROUP) ours=RK_WRITE_${name#K3S_} ;;
            INSTALL_K3S_EXEC | INSTALL_K3S_VERSION | INSTALL_K3S_NAME | INSTALL_K3S_BIN_DIR | INSTALL_K3S_SYSTEMD_DIR | INSTALL_K3S_SKIP_DOWNLOAD | INSTALL_K3S_SKIP_START | INSTALL_K3S_SKIP_ENABLE)
                ours=INSTALL_RK_${name#INSTALL_K3S_} ;;
            *)
                info "$name is k3s's, and means nothing here"
                continue ;;
        esac
        eval "[ -n \"\${$ours:-}\" ]" || theirs="${theirs:+$theirs,} $name (here $ours)"
    done
    [ -z "$theirs" ] || fatal "these variables are k3s's:$theirs"
}

# A word as it must stand in a systemd unit: quoted where it is not plain, and with systemd's own signs doubled.
unit_word() {
    case "$1" in
        '' | *[!A-Za-z0-9_/.:=,@+-]*) printf '"%s"' "$(printf %s "$1" | sed 's/[\\"]/\\&/g; s/\$/$$/g; s/%/%%/g')" ;;
        *) printf %s "$1" ;;
    esac
}

# The same for openrc, which reads its arguments twice: as a text in double quotes, and then as words of a shell.
openrc_word() {
    case "$1" in
        '' | *[!A-Za-z0-9_/.:=,@+-]*) printf "'%s'" "$(printf %s "$1" | sed "s/'/'\\\\''/g")" | sed 's/[\\"$`]/\\&/g' ;;
        *) printf %s "$1" ;;
    esac
}

# The variable of a flag that the environment file has to have, too.
variable_of() {
    case "$1" in
        # Every user sees the unit and the list of processes; the environment file is for root alone.
        --token) echo RK_TOKEN ;;
        --agent-token) echo RK_AGENT_TOKEN ;;
        # Where the service keeps things must be known to rk-killall.sh and rk-uninstall.sh too.
        --data-dir) echo RK_DATA_DIR ;;
        --state-dir) echo RK_STATE_DIR ;;
        --log-dir) echo RK_LOG_DIR ;;
        --kubelet-dir) echo RK_KUBELET_DIR ;;
        --cgroup-root) echo RK_CGROUP_ROOT ;;
        --config) echo RK_CONFIG ;;
    esac
}

# The service that is here already: its name, its role, and its command as its file has it, for each kind of file.
find_installed() { # NAME...
    installed=''
    for service in "$@"; do
        in_unit=$(sed -n 's/^ExecStart=//p' "$SYSTEMD_DIR/$service.service" 2>/dev/null) || in_unit=''
        in_openrc=$(sed -n 's/^command_args="\(.*\)"$/\1/p' "$OPENRC_DIR/$service" 2>/dev/null) || in_openrc=''
        in_unit=${in_unit#"$(unit_word "$BIN_DIR/rk")"}
        in_openrc=${in_openrc#"$service $(openrc_word "$BIN_DIR/rk")"}
        # The first releases had nothing before the role there.
        case "$in_openrc" in server* | agent*) in_openrc=" $in_openrc" ;; esac
        in_unit=${in_unit:-$in_openrc} in_openrc=${in_openrc:-$in_unit}
        case "$in_unit " in
            ' server '*) installed=server ;;
            ' agent '*) installed=agent ;;
            ' ') continue ;;
            # Another one beside it would take over its data.
            *) fatal "the service $service, which is here, does not run $BIN_DIR/rk but: ${in_unit# } (set INSTALL_RK_BIN_DIR to its folder, or name a role)" ;;
        esac
        return 0
    done
}

# Whether the service that is to be made is here already, in its role.
is_installed() {
    grep -qsE "^(ExecStart|command_args)=.* $role( |\"|\$)" "$SYSTEMD_DIR/$NAME.service" "$OPENRC_DIR/$NAME"
}

# Of names, those of variables that are for the service wherever they are given. Most shells have their proxies in small letters.
of_service() { grep -ix -e 'rk_.*' -e '[a-z]*_proxy'; }

# A line of the environment file, quoted so that systemd and sh read the same.
variable() { # NAME VALUE
    printf "%s='%s'\n" "$1" "$(printf %s "$2" | sed "s/'/'\\\\''/g")"
}

# The variables in a service's environment file, but for those that are given now. What else somebody has written there, such as
# SSL_CERT_FILE, has nothing to do with this shell's.
keep_environment() { # FILE
    [ -f "$1" ] || return 0
    names=$(sed -n 's/^\([A-Za-z_][A-Za-z0-9_]*\)=.*/\1/p' "$1")
    for name in $names; do
        # shellcheck disable=SC1090
        value=$(. "$1" && eval "printf %s \"\$$name\"")
        if ! echo "$name" | of_service >/dev/null; then
            others="$others$(variable "$name" "$value")
"
        elif eval "[ -z \"\${$name+given}\" ]"; then
            export "$name=$value"
        fi
    done
}

# The command's words as each kind of file has them; what must not be seen, or be known elsewhere, becomes a variable.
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

# What the service runs: INSTALL_RK_EXEC and the script's own arguments; when they name no role, RK_URL decides, and without it
# what is installed. The variables of a service that is here already stay, unless others are given.
choose_command() {
    if [ -n "${INSTALL_RK_EXEC:-}" ]; then
        # A command line, whose quotes and backslashes keep words together; nothing else in it has a meaning.
        words=$(printf %s "$INSTALL_RK_EXEC" | xargs printf '%s\n') || fatal "INSTALL_RK_EXEC is no command line: $INSTALL_RK_EXEC"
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
        # Without its data folder's, a server would begin anew.
        if is_installed; then keep_environment "$CONFIG_DIR/$NAME.env"; fi
        write_command "$@"
    else
        role=$installed
        name_service
        keep_environment "$CONFIG_DIR/$service.env"
        if [ $# = 0 ]; then
            info "upgrading the service $service: its role ($role), flags and variables stay"
            command=${in_unit# }
        else
            info "upgrading the service $service: its role ($role) and variables stay, its flags are those given now"
            write_command "$role" "$@"
        fi
    fi
    if [ "$CONFIG_DIR" != /etc/rk ]; then
        # A file that is named must be there; the registries' need not.
        [ ! -e "$CONFIG_DIR/config.yaml" ] || export RK_CONFIG="${RK_CONFIG:-$CONFIG_DIR/config.yaml}"
        export RK_REGISTRIES="${RK_REGISTRIES:-$CONFIG_DIR/registries.yaml}"
        [ "$role" = agent ] || export RK_WRITE_KUBECONFIG="${RK_WRITE_KUBECONFIG:-$CONFIG_DIR/rk.yaml}"
    fi
    case "$role" in
        server | agent) ;;
        *) fatal "INSTALL_RK_EXEC must begin with server or agent, not '$role'" ;;
    esac
    # One that has joined has a certificate.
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

# A server runs pods as well. With an agent beside it, whichever comes first after a start of the machine would have its data.
refuse_second() {
    if [ -n "${INSTALL_RK_NAME:-}" ] || [ -e "$SYSTEMD_DIR/$NAME.service" ] || [ -e "$OPENRC_DIR/$NAME" ]; then return 0; fi
    case "$role" in agent) other=rk ;; *) other=rk-agent ;; esac
    for link in "$SYSTEMD_DIR/multi-user.target.wants/$other.service" "${OPENRC_DIR%/*}/runlevels/default/$other"; do
        [ ! -L "$link" ] || fatal "the service $other is here already, and a machine is a server, which runs pods as well, or an agent: run rk-uninstall.sh first, or disable and stop that service, which keeps its data"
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
        info "no systemd or openrc here: no service is installed"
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
        # With -q, GNU's does not say why it fails.
        said=$(wget -O "$2" "$1" 2>&1) || { printf '%s\n' "$said" | tail -n 3 >&2; fatal "download failed: $1"; }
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
    # A running rk is not overwritten: the new file takes over its name.
    cp "$tmp/rk" "$BIN_DIR/.rk.new"
    mv -f "$BIN_DIR/.rk.new" "$BIN_DIR/rk"
}

install_binary() {
    if is_true "${INSTALL_RK_SKIP_DOWNLOAD:-}"; then
        [ -x "$BIN_DIR/rk" ] || fatal "INSTALL_RK_SKIP_DOWNLOAD is set, but $BIN_DIR/rk is not there"
        info "using $BIN_DIR/rk"
    else
        download
    fi
    # Releases without a command do without its link.
    if "$BIN_DIR/rk" kubectl version --client >/dev/null 2>&1; then link kubectl; fi
    if "$BIN_DIR/rk" crictl --help >/dev/null 2>&1; then link crictl; fi
}

# rk is a kubectl and a crictl, too, where there is no other: by links of these names.
link() { # NAME
    [ -L "$BIN_DIR/$1" ] || [ -e "$BIN_DIR/$1" ] || command -v "$1" >/dev/null 2>&1 || {
        ln -s rk "$BIN_DIR/$1"
        info "$1 is a link to rk"
    }
}

# Whether this machine can run rk, as it says itself. Errors end a first installation: where rk runs already, or is to run on
# another machine (INSTALL_RK_SKIP_START), they are only told.
check_machine() {
    # Releases without the command do without the check.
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
        info "going on in spite of the errors"
        return 0
    fi
    fatal "no service was installed: mend what is named above and run this again (RK_SKIP_CHECK=true installs all the same)"
}

# Variables of the service, 0600: RK_TOKEN is among them.
write_environment() {
    mkdir -p "$CONFIG_DIR"
    environment=$CONFIG_DIR/$NAME.env
    rm -f "$environment"
    kept=$(env | sed -n 's/^\([A-Za-z_][A-Za-z0-9_]*\)=.*/\1/p' | of_service | sort -u)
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
# Those after the first are there until pods have ended when the machine goes down.
After=network-online.target remote-fs.target nvidia-persistenced.service nvidia-fabricmanager.service

[Service]
Type=notify
EnvironmentFile=-$CONFIG_DIR/$NAME.env
ExecStart=$(unit_word "$BIN_DIR/rk")$in_unit
# Only rk itself is stopped: containers go on running over a restart or an upgrade.
KillMode=process
Delegate=yes
Restart=always
RestartSec=2s
# A server that was removed from its cluster must not be started again and again.
RestartPreventExitStatus=78
TimeoutStartSec=0
# Before the machine goes down, rk ends its pods.
TimeoutStopSec=90
# When memory runs out, pods go first.
OOMScoreAdjust=-999
# No limit of open files: rk takes all it may have, and containers get the usual one, which many programs rely on.
LimitNPROC=infinity
LimitCORE=infinity
TasksMax=infinity

[Install]
WantedBy=multi-user.target
EOF
}

# supervise-daemon starts again whatever ends, and knows no exit status that is final.
write_supervised() {
    cat >"$BIN_DIR/rk-supervised.sh" <<'EOF'
#!/bin/sh
# rk-supervised.sh SERVICE COMMAND...: runs rk for openrc. When it ends with 78, as a server does that was removed from its
# cluster, the service is stopped instead of being started again and again.
service=$1
shift
"$@" &
rk=$!
# Stopping the service ends this script: rk is told, and waited for.
trap 'kill -TERM "$rk" 2>/dev/null' TERM INT HUP
wait "$rk"
status=$?
while kill -0 "$rk" 2>/dev/null; do
    wait "$rk"
    status=$?
done
[ "$status" = 78 ] || exit "$status"
echo "rk has ended for good (exit status 78): stopping the service $service"
# Stopping the service ends this script, and what it waits for.
# KILL, since a child that has just been made would not hear TERM.
trap 'kill -KILL $! 2>/dev/null; exit 78' TERM INT HUP
# Without openrc's variables, which are of the start. That may be under way still; then nothing can be stopped yet.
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
# Without an end, unless rk has ended for good; by itself openrc gives up after ten times in all.
respawn_max=0
# rk hands over what it leads before it stops.
retry="SIGTERM/60/SIGKILL/5"
# What rk may take; containers get the usual limit. One option: a shell that takes no second one, as Debian's, would set none.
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

# For scripts that run later: the service's folders, however they were said.
write_folders() {
    cat <<EOF
config="$CONFIG_DIR/config.yaml"
if [ -f "$CONFIG_DIR/$NAME.env" ]; then
    set -o allexport
    . "$CONFIG_DIR/$NAME.env"
    set +o allexport
fi
EOF
    cat <<'EOF'
# What neither a flag nor a variable says, the configuration files may say, in whatever encoding they were saved. The last counts.
configured() { # VARIABLE KEY
    eval "[ -z \"\${$1:-}\" ]" || return 0
    for file in "${RK_CONFIG:-$config}" "${RK_CONFIG:-$config}.d"/*.y*ml; do
        [ -f "$file" ] || continue
        said=$(tr -d '\000\r' <"$file")
        # Tools write JSON: then members are not lines yet.
        case "$(printf %s "$said" | tr -d '[:space:]')" in '{'*) said=$(printf %s "$said" | tr '{,}' '\n\n\n') ;; esac
        value=$(printf '%s\n' "$said" | LC_ALL=C sed -n "s/^[^[:alnum:]#]*$2[\"']*[[:blank:]]*:[[:blank:]]*//p" |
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
# Stops rk and ends every container of this machine, with its mounts, links, nftables table and cgroups. Data stays.
[ "\$(id -u)" = 0 ] || exec sudo "\$0" "\$@"
for unit in "$SYSTEMD_DIR"/rk.service "$SYSTEMD_DIR"/rk-agent.service "$SYSTEMD_DIR/$NAME.service"; do
    [ -e "\$unit" ] && [ -d /run/systemd/system ] && systemctl stop "\$(basename "\$unit")"
done
for script in "$OPENRC_DIR"/rk "$OPENRC_DIR"/rk-agent "$OPENRC_DIR/$NAME"; do
    [ -x "\$script" ] && "\$script" stop
done
EOF
    write_folders >>"$BIN_DIR/rk-killall.sh"
    echo "\"$BIN_DIR/rk\" kill-all" >>"$BIN_DIR/rk-killall.sh"
    chmod 755 "$BIN_DIR/rk-killall.sh"
}

write_uninstall() {
    cat >"$BIN_DIR/rk-uninstall.sh" <<EOF
#!/bin/sh
# Removes rk and everything it keeps on this machine, the cluster's data included. Nothing is removed while containers or
# mounts are left; --force goes on without the containers' end, never without that of the mounts.
[ "\$(id -u)" = 0 ] || exec sudo "\$0" "\$@"
BIN_DIR="$BIN_DIR" CONFIG_DIR="$CONFIG_DIR" SYSTEMD_DIR="$SYSTEMD_DIR" OPENRC_DIR="$OPENRC_DIR" NAME="$NAME"
EOF
    write_folders >>"$BIN_DIR/rk-uninstall.sh"
    cat >>"$BIN_DIR/rk-uninstall.sh" <<'EOF'
stop() {
    echo "rk-uninstall.sh: $1. Nothing was removed." >&2
    exit 1
}

# The mount points at and below a folder, as the kernel writes them.
mounted_at() {
    folder=$(readlink -f "$1" | sed 's/\\/\\134/g; s/ /\\040/g')
    [ -n "$folder" ] || return 0
    while read -r _ _ _ _ point _; do
        case "$point" in "$folder" | "$folder"/*) echo "$point" ;; esac
    done </proc/self/mountinfo
}

# A file, or a folder with all that is in it. What a link leads to may hold more than what is rk's.
remove() {
    if [ -L "$1" ]; then
        echo "$(readlink -f "$1") stays, to which $1 was a link: remove what is rk's in it, keys and Secrets among it"
        rm -f "$1"
    elif [ -d "$1" ]; then
        find "$1" -xdev -delete
    else
        rm -f "$1"
    fi
}

"$BIN_DIR/rk-killall.sh" || [ "${1:-}" = --force ] ||
    stop "not everything of rk has ended, see above (--force leaves what is not mounted)"
data=${RK_DATA_DIR:-/var/lib/rk} state=${RK_STATE_DIR:-/run/rk} log=${RK_LOG_DIR:-/var/log}
# The data folder may be a disk that holds more than what is rk's.
set -- "$data/agent" "$data/server" "$data/storage" "$data/node-name" "$state" "$log/pods" "$log/containers" "$CONFIG_DIR"
# Through a mount the data of others would be removed: of hostPath volumes, of claims.
for folder in "$@"; do
    left=$(mounted_at "$folder" | tr '\n' ' ')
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
for folder in "$@"; do
    remove "$folder"
done
if [ -n "$(ls -A "$data" 2>/dev/null)" ]; then
    echo "$data stays, with what is not rk's"
else
    rmdir "$(readlink -f "$data")" 2>/dev/null
    [ ! -L "$data" ] || rm -f "$data"
fi
# A folder of its own for logs goes when nothing else is in it.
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
        info "to see the cluster in a browser: rk dashboard"
    fi
}

# The whole script is read before anything runs: a download cut short does nothing.
main "$@"
