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
#   INSTALL_RK_VERSION        release to install, such as v0.2.0 or 0.2.0      [the latest]
#   INSTALL_RK_BASE_URL       mirror, with latest/download/ and download/TAG/  [the project's releases]
#   INSTALL_RK_FROM           directory or URL with the files of one release, instead of a mirror
#   INSTALL_RK_PUBLIC_KEY     PEM file with the key that verifies the release  [the key in this script]
#   INSTALL_RK_SKIP_SIGNATURE true: verify only the checksum, not the signature
#   INSTALL_RK_SKIP_DATA_CHECK true: install a version even if it cannot read the server's data
#   INSTALL_RK_STALL_TIMEOUT  seconds without data until a download fails      [30]
#   INSTALL_RK_TIMEOUT        seconds to wait for the service; 0: no limit     [300]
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
TIMEOUT=${INSTALL_RK_TIMEOUT:-300}
STALL_TIMEOUT=${INSTALL_RK_STALL_TIMEOUT:-30}
# `cargo xtask dist` replaces the next line with the release key. A key is never taken from the download location.
PUBLIC_KEY=''
NEWLINE='
'
# The staging directory, the files that wait for `commit`, and the directories that this run created.
staging='' staged='' created=''
# If true, `write_file` leaves the rename to `commit`.
deferred=false

# Hides passwords in URLs, join tokens, and the values of flags and log fields that are named like secrets.
redact() {
    sed -E -e 's#(://)[^/@ ]*@#\1***@#g' -e 's/[0-9a-f]{32,}::[^ "]*/***/g' \
        -e 's/((token|secret|password|secret[-_]key|access[-_]key)(=|":))("[^"]*"|[^ ]*)/\1***/g' \
        -e "s/(--[a-z0-9-]*(secret|password|secret-key|access-key|token)[[:blank:]]+)(\"[^\"]*\"?|'[^']*'?|[^ ]*)/\\1***/g"
}
info() { printf '[rk] %s\n' "$*" | redact; }
warn() { info "warning: $*" >&2; }
fatal() { info "error: $*" >&2; exit 1; }
# Fails before any installed file has been replaced.
abort() { fatal "$*; nothing was installed or changed"; }
is_true() { [ "${1:-}" = true ] || [ "${1:-}" = 1 ]; }

need_root() {
    [ "$(id -u)" = 0 ] || fatal "must run as root: pipe into 'sudo sh -'"
}

check_timeouts() {
    case "$TIMEOUT" in *[!0-9]*) fatal "INSTALL_RK_TIMEOUT must be a number of seconds, not '$TIMEOUT'" ;; esac
    case "$STALL_TIMEOUT" in *[!0-9]*) fatal "INSTALL_RK_STALL_TIMEOUT must be a number of seconds, not '$STALL_TIMEOUT'" ;; esac
}

# This script's unit and executable would hide the package's, and package upgrades would have no effect.
refuse_package() {
    if [ ! -e /usr/bin/rk ] || [ -e /usr/bin/rk-uninstall.sh ]; then return 0; fi
    for unit in /usr/lib/systemd/system/rk.service /usr/lib/systemd/system/rk-agent.service; do
        [ ! -e "$unit" ] || fatal "rk is installed by a .deb or .rpm package (/usr/bin/rk, $unit): upgrade it with the package manager, or remove the package first"
    done
}

# If /usr is read-only, as on Flatcar, local programs go to /opt/bin.
choose_bin_dir() {
    [ -z "${INSTALL_RK_BIN_DIR:-}" ] || return 0
    if (mkdir -p "$BIN_DIR" && : >"$BIN_DIR/.rk.new") 2>/dev/null; then
        rm -f "$BIN_DIR/.rk.new"
    elif [ -e "$BIN_DIR/rk" ] && { [ -e "$BIN_DIR/rk-uninstall.sh" ] || [ ! -e /opt/bin/rk ]; }; then
        abort "rk is installed in $BIN_DIR, which is read-only or full: make it writable, or set INSTALL_RK_BIN_DIR"
    else
        info "$BIN_DIR is not writable; installing rk to /opt/bin"
        BIN_DIR=/opt/bin
    fi
}

# Runs a function for each line of a list.
each() { # FUNCTION LIST
    rest=$2
    while [ -n "$rest" ]; do
        "$1" "${rest%%"$NEWLINE"*}"
        rest=${rest#*"$NEWLINE"}
    done
}

make_directory() { # DIRECTORY
    [ ! -d "$1" ] || return 0
    make_directory "$(dirname "$1")"
    error=$(mkdir -p "$1" 2>&1) || abort "cannot create $1: ${error##*: }"
    created=$1$NEWLINE$created
}

# Writes a directory's entries to disk. Some file systems cannot sync a directory.
sync_directory() { sync "$1" 2>/dev/null || true; }
sync_parent() { sync_directory "$(dirname "$1")"; }

temporary_name() { printf '%s/.%s.new' "${1%/*}" "${1##*/}"; }

# Writes a command's output to a temporary file, syncs it and renames it. A full disk or a power cut therefore leaves
# either the old file or the new file.
write_file() { # FILE MODE COMMAND...
    target=$1 mode=$2
    shift 2
    content=$("$@" && echo .)
    make_directory "${target%/*}"
    temporary=$(temporary_name "$target")
    staged=$staged$target$NEWLINE
    error=$({ umask 077 && rm -f "$temporary" && printf %s "${content%.}" | cat >"$temporary" &&
        chmod "$mode" "$temporary" && sync "$temporary"; } 2>&1) || abort "cannot write $target: ${error##*: }"
    "$deferred" || commit
}

rename_staged() { # FILE
    mv -f "$(temporary_name "$1")" "$1" || fatal "cannot replace $1: fix the error above and run this script again"
    sync_parent "$1"
}

# Replaces the installed files. All new files are complete and on disk by now, so a full disk cannot leave a mix of two
# versions. A running executable must not be overwritten, so it is also replaced by a rename.
commit() {
    if [ -n "$staging" ] && [ -e "$staging/rk" ]; then
        if [ -e "$staging/previous" ]; then
            error=$(mv -f "$staging/previous" "$BIN_DIR/rk.previous" 2>&1) || abort "cannot replace $BIN_DIR/rk.previous: ${error##*: }"
            info "kept the previous executable as $BIN_DIR/rk.previous"
        fi
        error=$(mv -f "$staging/rk" "$BIN_DIR/rk" 2>&1) || fatal "cannot replace $BIN_DIR/rk: ${error##*: }"
        sync_directory "$BIN_DIR"
    fi
    each rename_staged "$staged"
    each sync_parent "$created"
    staged='' created='' executable=$BIN_DIR/rk
}

discard_staged() { rm -f "$(temporary_name "$1")" 2>/dev/null || true; }
discard_directory() { rmdir "$1" 2>/dev/null || true; }

# Removes everything that was not committed.
clean_up() {
    [ -z "$staging" ] || rm -rf "$staging"
    each discard_staged "$staged"
    each discard_directory "$created"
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
        export RK_RELEASE_KEY="${RK_RELEASE_KEY:-$CONFIG_DIR/release-key.pem}"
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

# Sets the release's name for this architecture, and the e_machine bytes of its ELF header.
choose_arch() {
    case "$(uname -m)" in
        x86_64 | amd64) arch=amd64 elf_machine=3e00 ;;
        aarch64 | arm64) arch=arm64 elf_machine=b700 ;;
        ppc64le) arch=ppc64le elf_machine=1500 ;;
        *) fatal "no release for $(uname -m): releases are built for amd64, arm64 and ppc64le. Use a 64-bit operating system on ARM, or build rk yourself, copy it to $BIN_DIR/rk and set INSTALL_RK_SKIP_DOWNLOAD=true" ;;
    esac
}

# The file is also installed for `rk upgrade`, which reads fewer formats than openssl.
check_key_file() {
    [ -n "${INSTALL_RK_PUBLIC_KEY:-}" ] || return 0
    [ -f "$INSTALL_RK_PUBLIC_KEY" ] || abort "INSTALL_RK_PUBLIC_KEY must name a local file, and $INSTALL_RK_PUBLIC_KEY is not one"
    grep -q '^-----BEGIN PUBLIC KEY-----' "$INSTALL_RK_PUBLIC_KEY" ||
        abort "$INSTALL_RK_PUBLIC_KEY is not an RSA public key in PEM format: it has no line -----BEGIN PUBLIC KEY-----"
}

# Sets the file with the key that must have signed the release. It is empty if only the checksum is verified.
choose_key() {
    if is_true "${INSTALL_RK_SKIP_SIGNATURE:-}"; then
        unsigned="INSTALL_RK_SKIP_SIGNATURE is set"
        return 0
    elif [ -n "${INSTALL_RK_PUBLIC_KEY:-}" ]; then
        key=$INSTALL_RK_PUBLIC_KEY
    elif [ -n "$PUBLIC_KEY" ]; then
        key=$staging/key.pem
        error=$({ printf '%s\n' "$PUBLIC_KEY" | cat >"$key"; } 2>&1) || abort "cannot write to $BIN_DIR: ${error##*: }"
    else
        unsigned="this copy of the script has no public key (set INSTALL_RK_PUBLIC_KEY to a key file)"
        return 0
    fi
    command -v openssl >/dev/null 2>&1 ||
        abort "openssl is needed to verify the release's signature: install it, or set INSTALL_RK_SKIP_SIGNATURE=true to verify only the checksum"
    # Without -inform, OpenSSL 3 guesses the format, and may find a key in the middle of another file.
    openssl rsa -pubin -inform PEM -noout -in "$key" >/dev/null 2>&1 ||
        abort "${INSTALL_RK_PUBLIC_KEY:-the key in this script} is not an RSA public key in PEM format"
}

file_size() { if [ -f "$1" ]; then wc -c <"$1"; else echo 0; fi; }

# Runs wget, and stops it when the file does not grow. wget's own -T crashes some builds of BusyBox.
run_wget() { # URL FILE
    # With -q, GNU wget does not print why it failed.
    wget -O "$2" "$1" &
    wget=$!
    trap 'kill "$wget" 2>/dev/null' HUP INT TERM
    (
        size=0 idle=0
        while sleep 1 && kill -0 "$wget"; do
            now=$(file_size "$2")
            if [ "$now" = "$size" ]; then idle=$((idle + 1)); else size=$now idle=0; fi
            if [ "$idle" -eq "$STALL_TIMEOUT" ] && [ "$idle" -gt 0 ]; then
                : >"$staging/stalled"
                kill "$wget"
            fi
        done
    ) >/dev/null 2>&1 &
    watchdog=$! status=0
    wait "$wget" 2>/dev/null || status=$?
    kill "$watchdog" 2>/dev/null || true
    if rm "$staging/stalled" 2>/dev/null; then printf '\ntimed out: no data for %s seconds\n' "$STALL_TIMEOUT"; fi
    return "$status"
}

# Limits the size of the files that this subshell writes, with one spare block that shows an oversized file. A block
# has 512 bytes, or 1024 in bash, so the caller checks the exact size.
limit_file_size() { # BYTES
    # The write then fails, instead of causing a core dump.
    trap '' XFSZ
    ulimit -f $(($1 / 512 + 1)) 2>/dev/null || true
}

# Copies a file of the release into the staging directory. On failure, sets `error`. The size is limited, because the
# file is not verified yet and could fill the disk.
try_fetch() { # NAME STAGED_NAME
    case "$2" in rk) limit_mib=512 ;; *) limit_mib=1 ;; esac
    limit=$((limit_mib * 1024 * 1024)) fetched=true
    set -- "$from/$1" "$staging/$2"
    if "$is_local"; then
        error=$(limit_file_size "$limit" && cat -- "$1" 2>&1 >"$2") || fetched=false
    elif command -v curl >/dev/null 2>&1; then
        error=$(limit_file_size "$limit" &&
            curl -sSfL --connect-timeout "$STALL_TIMEOUT" --speed-limit 1 --speed-time "$STALL_TIMEOUT" -o "$2" "$1" 2>&1) || fetched=false
        # curl follows a certificate error with a paragraph of advice.
        error=${error%%"$NEWLINE"*}
    elif command -v wget >/dev/null 2>&1; then
        error=$(limit_file_size "$limit" && run_wget "$1" "$2" 2>&1) || fetched=false
        error=$(printf '%s\n' "$error" | grep . | tail -n 3 | tr '\n' ' ')
    else
        abort "needs curl or wget to download $1: install one, or set INSTALL_RK_FROM to a local directory"
    fi
    [ "$(file_size "$2")" -le "$limit" ] || abort "$1 is larger than the limit of $limit_mib MiB: check that this location has an rk release"
    if "$fetched"; then return 0; fi
    # curl reports only that a write failed, so repeat a write to get the reason.
    if disk=$(dd if=/dev/zero of="$staging/probe" bs=65536 count=1 2>&1); then
        rm -f "$staging/probe"
    else
        abort "cannot write to $BIN_DIR: $(printf '%s\n' "$disk" | sed -n '1s/.*: //p')"
    fi
    error="download failed: $1: $error"
    return 1
}

# Sets the location of the release, and fetches its checksum file.
fetch_checksums() {
    is_local=false
    if [ -n "${INSTALL_RK_FROM:-}" ]; then
        from=${INSTALL_RK_FROM#file://}
        case "$from" in
            *://*) ;;
            *) is_local=true; [ -d "$from" ] || abort "INSTALL_RK_FROM must be a directory or a URL, and $from is not a directory" ;;
        esac
        from=${from%/}
    elif [ -n "${INSTALL_RK_VERSION:-}" ]; then
        from=$BASE_URL/download/$INSTALL_RK_VERSION
        # Tags begin with v, but a mirror may have a directory without it.
        case "$INSTALL_RK_VERSION" in [0-9]*) try_fetch "$sums" sums || from=$BASE_URL/download/v$INSTALL_RK_VERSION ;; esac
    else
        from=$BASE_URL/latest/download
    fi
    info "getting rk from $from"
    try_fetch "$sums" sums || abort "$error"
}

verify_signature() {
    try_fetch "$sums.sig" sums.sig ||
        abort "cannot get the release's signature (for an unsigned release, set INSTALL_RK_SKIP_SIGNATURE=true): $error"
    openssl dgst -sha256 -verify "$key" -signature "$staging/sums.sig" "$staging/sums" >/dev/null 2>&1 ||
        abort "the signature of $from/$sums is not valid: the release is damaged, was modified, or was signed with another key"
}

sha256() { sha256sum <"$1" | cut -d' ' -f1; }
hex_bytes() { od -An -tx1 -j "$2" -N "$3" "$1" 2>/dev/null | tr -d ' \n'; } # FILE OFFSET COUNT

# Prints an executable's version, such as 0.2.0, or nothing.
version_of() { "$1" --version </dev/null 2>/dev/null | sed -n '1s/^rk \([0-9][^ +]*\).*/\1/p'; }

check_runs() { # FILE NAME
    error=$("$1" --version </dev/null 2>&1) ||
        abort "$2 does not run on this machine ($(uname -m)); check its architecture, and that $BIN_DIR is not mounted noexec: ${error:-no output}"
}

is_older() { # VERSION VERSION
    if [ "${1%%-*}" = "${2%%-*}" ]; then
        # A pre-release is older than its release, and rc.2 is older than rc.10.
        [ "$1" != "${1%%-*}" ] && [ "$1" != "$2" ] && { [ "$2" = "${2%%-*}" ] ||
            [ "$(printf '%s\n' "$1" "$2" | sort -t. -k3,3 -k4,4n | head -n 1)" = "$1" ]; }
    else
        [ "$(printf '%s\n' "$1" "$2" | sort -t. -k1,1n -k2,2n -k3,3n | head -n 1)" = "$1" ]
    fi
}

# A signature does not show which release was requested, so a mirror could serve an older signed release.
check_version() { # VERSION
    version=$1
    requested=${INSTALL_RK_VERSION:-}
    requested=${requested#v}
    case "$requested" in
        '') ;;
        [0-9]*.[0-9]*.[0-9]*)
            [ "$version" = "${requested%%+*}" ] ||
                abort "INSTALL_RK_VERSION is $INSTALL_RK_VERSION, but $from/rk-$arch is version ${version:-unknown}" ;;
        *) warn "INSTALL_RK_VERSION=$INSTALL_RK_VERSION is not a full version number, so it was not compared with the executable's version (${version:-unknown})" ;;
    esac
    current=$(version_of "$BIN_DIR/rk")
    if [ -n "$version" ] && [ -n "$current" ] && is_older "$version" "$current"; then
        if [ -n "$key" ] && [ -z "$requested" ]; then
            abort "$from/rk-$arch is version $version, which is older than the installed $current: to confirm the downgrade, set INSTALL_RK_VERSION=v$version"
        fi
        warn "this is a downgrade from $current to $version; the older version may be unable to read the data (see the upgrade notes)"
    fi
}

# Stages the executable in the bin directory, because /tmp may be small or noexec, and a rename needs one file system.
download() {
    choose_arch
    make_directory "$BIN_DIR"
    # A power cut may have left an earlier staging directory.
    rm -rf "$BIN_DIR"/.rk-install.* 2>/dev/null || true
    error=$(mkdir -m 700 "$BIN_DIR/.rk-install.$$" 2>&1) || abort "cannot write to $BIN_DIR: ${error##*: }"
    staging=$BIN_DIR/.rk-install.$$ sums=sha256sum-$arch.txt
    choose_key
    fetch_checksums
    [ -z "$key" ] || verify_signature
    want=$(sed -n "s/^\([0-9a-f]\{64\}\) [ *]rk-$arch\$/\1/p" "$staging/sums")
    [ -n "$want" ] || abort "$from/$sums has no line for rk-$arch"
    try_fetch "rk-$arch" rk || abort "$error"
    got=$(sha256 "$staging/rk")
    [ "$want" = "$got" ] || abort "sha256 of rk-$arch is $got, not $want: the file is truncated or damaged"
    if [ -n "$key" ]; then
        info "verified the signature and the checksum"
    else
        warn "only the checksum was verified, not the signature, because $unsigned"
    fi
    # With binfmt_misc, an executable for another architecture could run in an emulator.
    if [ "$(hex_bytes "$staging/rk" 0 4)" = 7f454c46 ] && [ "$(hex_bytes "$staging/rk" 18 2)" != "$elf_machine" ]; then
        abort "$from/rk-$arch is built for another architecture than this machine's ($(uname -m))"
    fi
    chmod 755 "$staging/rk"
    # The name of the package in the checksum file gives the version, so an unwanted release is refused before it runs.
    listed=$(sed -n 's/^[0-9a-f]\{64\} [ *]rk_\([^_]*\)_[^_]*\.deb$/\1/p' "$staging/sums")
    [ -z "$listed" ] || check_version "$listed"
    check_runs "$staging/rk" "rk-$arch"
    actual=$(version_of "$staging/rk")
    { [ -n "$listed" ] && [ "$listed" = "$actual" ]; } || check_version "$actual"
    error=$(sync "$staging/rk" 2>&1) || abort "cannot write to $BIN_DIR: ${error##*: }"
    executable=$staging/rk
    if [ -f "$BIN_DIR/rk" ] && [ "$(sha256 "$BIN_DIR/rk")" != "$got" ]; then
        # A hard link needs no space.
        error=$({ { ln "$BIN_DIR/rk" "$staging/previous" || cp -p "$BIN_DIR/rk" "$staging/previous"; } &&
            sync "$staging/previous"; } 2>&1) || abort "cannot keep a copy of $BIN_DIR/rk: ${error##*: }"
    fi
}

stage_executable() {
    key=''
    if is_true "${INSTALL_RK_SKIP_DOWNLOAD:-}"; then
        executable=$BIN_DIR/rk
        [ -x "$executable" ] || fatal "INSTALL_RK_SKIP_DOWNLOAD is set, but $executable does not exist"
        # A disk image for another architecture is prepared without starting the service.
        is_true "${INSTALL_RK_SKIP_START:-}" || check_runs "$executable" "$executable"
        info "using $executable"
    else
        download
    fi
}

# Succeeds if an executable can read a data format. Releases without a probe show in their help what they support.
supports() { # EXECUTABLE FORMAT
    probe=$("$1" upgrade-probe </dev/null 2>/dev/null) || probe=''
    case "$probe" in
        *'"formats":'*"\"$2\""*) return 0 ;;
        *'"formats":'*) return 1 ;;
    esac
    case "$2" in
        datastore-3) ;;
        secrets-encryption) "$1" secrets-encrypt --help </dev/null >/dev/null 2>&1 ;;
        witness) "$1" server --help </dev/null 2>/dev/null | grep -e --witness >/dev/null ;;
        *) return 1 ;;
    esac
}

# Prints the steps that are needed before an executable can read the server's data, or nothing. A server keeps a file
# with these steps for each optional format that its data uses.
steps_before() { # EXECUTABLE
    [ "$role" = server ] || return 0
    data=${RK_DATA_DIR:-$(eval "$(print_directories)"; printf %s "${RK_DATA_DIR:-/var/lib/rk}")}
    for file in "$data/server/db/FORMAT" "$data/witness/db/FORMAT"; do
        number=$(sed -n 's/.*"format": *\([0-9]*\).*/\1/p' "$file" 2>/dev/null) || number=''
        [ -z "$number" ] || supports "$1" "datastore-$number" ||
            printf ' %s' "The datastore has format $number. Restore a snapshot that the older version took instead."
    done
    for file in "$data"/server/formats/*; do
        [ ! -f "$file" ] || supports "$1" "${file##*/}" || printf ' %s' "$(cat "$file")"
    done
    if [ -d "$data/witness/db" ] && ! supports "$1" witness; then
        printf ' %s' "This machine is a witness. Remove it with 'rk member remove NAME' on a server, and uninstall rk here."
    fi
    # Version 0.1.0 does not record its formats.
    if [ ! -d "$data/server/formats" ] && [ -f "$data/server/encryption-keys" ] && ! supports "$1" secrets-encryption; then
        printf ' %s' "Secrets may be encrypted at rest. First run 'rk secrets-encrypt disable', and wait until 'rk secrets-encrypt status' shows that all Secrets are decrypted. Then set INSTALL_RK_SKIP_DATA_CHECK=true."
    fi
}

# An older version does not always notice data that it cannot read. For example, it serves encrypted bytes as Secrets.
check_data() {
    steps=$(steps_before "$executable")
    [ -n "$steps" ] || return 0
    if is_true "${INSTALL_RK_SKIP_DATA_CHECK:-}"; then
        warn "this version may be unable to read the server's data; continuing, because INSTALL_RK_SKIP_DATA_CHECK is set"
    else
        version=$(version_of "$executable")
        abort "version ${version:-unknown} cannot read this server's data.$steps Then run this script again"
    fi
}

link_commands() {
    # Older releases lack these commands and get no symlink.
    if "$BIN_DIR/rk" kubectl version --client >/dev/null 2>&1; then link kubectl; fi
    if "$BIN_DIR/rk" crictl --help >/dev/null 2>&1; then link crictl; fi
    sync_directory "$BIN_DIR"
}

# Creates a kubectl or crictl symlink to rk, unless the host already has that program.
link() { # NAME
    [ -L "$BIN_DIR/$1" ] || [ -e "$BIN_DIR/$1" ] || command -v "$1" >/dev/null 2>&1 || {
        ln -s rk "$BIN_DIR/$1"
        info "created the symlink $1 to rk"
    }
}

is_witness() {
    case " $command " in *' --witness '* | *' --witness=true '*) return 0 ;; esac
    is_true "${RK_WITNESS:-}"
}

# Runs `rk check`. Errors abort a first installation. They are only printed if rk is already installed or will run on
# another host (INSTALL_RK_SKIP_START).
check_machine() {
    # Older releases lack `rk check`.
    "$executable" check --help >/dev/null 2>&1 || return 0
    # A witness runs no containers, so the checks do not apply.
    if is_witness; then return 0; fi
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
    if "$executable" check "$@"; then return 0; fi
    if is_true "${RK_SKIP_CHECK:-}" || is_true "${INSTALL_RK_SKIP_START:-}" || [ -e "$SYSTEMD_DIR/$NAME.service" ] ||
        [ -e "$OPENRC_DIR/$NAME" ] || [ -d "${RK_DATA_DIR:-/var/lib/rk}/agent/net" ]; then
        info "continuing despite the errors"
        return 0
    fi
    # Install only the executable, so that the administrator can repeat `rk check`.
    commit
    link_commands
    fatal "no service was installed: fix the errors above and run this script again, or set RK_SKIP_CHECK=true to install anyway"
}

# An SELinux policy module. A block applies only if the host's policy defines all of its names.
print_selinux_module() {
    cat <<'EOF'
(optional rk_paths
  (filecon "/var/lib/rk/agent/containers/snapshots(/.*)?" any (system_u object_r container_ro_file_t ((s0) (s0))))
  (filecon "/var/lib/rk/agent/containers/containers/[^/]+/.*" any ())
  (filecon "/var/lib/rk/storage/[^/]+(/.*)?" any ()))
; Red Hat's policy already allows an unconfined service to run confined containers.
(optional rk_container_selinux
  (typetransition unconfined_service_t var_log_t dir "pods" container_log_t)
  (typetransition unconfined_service_t var_log_t dir "containers" container_log_t))
(optional rk_privileged_containers
  (allow unconfined_service_t spc_t (process (transition)))
  (allow unconfined_service_t spc_t (process2 (nnp_transition nosuid_transition))))
; A device plugin connects to rk and creates its own socket. Do not allow var_lib_t: other services' sockets have that type.
(optional rk_device_plugins
  (allow container_device_plugin_t unconfined_service_t (unix_stream_socket (connectto)))
  (typetransition unconfined_service_t var_lib_t dir "device-plugins" container_var_lib_t)
  (typetransition unconfined_service_t var_lib_t dir "plugins_registry" container_var_lib_t)
  (allow container_device_plugin_t container_var_lib_t (dir (add_name getattr open read remove_name search watch write)))
  (allow container_device_plugin_t container_var_lib_t (sock_file (create getattr open read setattr unlink watch write))))
(optional rk_device_plugins_kubelet_type
  (allow container_device_plugin_t kubelet_var_lib_t (dir (add_name getattr open read remove_name search watch write)))
  (allow container_device_plugin_t kubelet_var_lib_t (sock_file (create getattr open read setattr unlink watch write))))
; Debian's policy runs the service as initrc_t.
(optional rk_reference_policy
  (allow initrc_t container_system_domain (process (transition)))
  (allow initrc_t container_system_domain (process2 (nnp_transition nosuid_transition)))
  (allow container_system_domain initrc_t (fd (use)))
  (allow container_system_domain initrc_t (fifo_file (append getattr ioctl lock open read write)))
  ; As with Red Hat's policy, the pod's security context limits the capabilities. Most images need chown and setuid.
  (allow container_t self (capability (not (sys_module))))
  (allow container_t self (cap_userns (not (sys_module))))
  (typetransition initrc_t var_log_t dir "pods" container_log_t)
  (typetransition initrc_t var_log_t dir "containers" container_log_t))
EOF
}

load_selinux_module() {
    [ -e /sys/fs/selinux/enforce ] || return 0
    if ! command -v semodule >/dev/null 2>&1; then
        warn "cannot load the SELinux policy module: semodule is missing. Install policycoreutils, and run this script again"
        return 0
    fi
    info "loading the SELinux policy module rk"
    module=$(mktemp -d)
    error=$({ print_selinux_module >"$module/rk.cil" && semodule -i "$module/rk.cil"; } 2>&1) ||
        warn "cannot load the SELinux policy module, so SELinux may not confine containers: $error"
    rm -rf "$module"
    # An executable that was moved here keeps its old label, with which the service cannot start.
    restorecon "$BIN_DIR/rk" 2>/dev/null || true
}

print_environment() {
    printf %s "$others"
    for name in $(env | sed -n 's/^\([A-Za-z_][A-Za-z0-9_]*\)=.*/\1/p' | service_variables | sort -u); do
        eval "value=\${$name-}"
        variable "$name" "$value"
    done
}

# `cargo xtask dist` also calls this function, unprivileged, for the units of the packages. It sets only BIN_DIR,
# SYSTEMD_DIR, CONFIG_DIR, NAME, role and in_unit.
write_systemd() {
    write_file "$SYSTEMD_DIR/$NAME-shutdown.service" 644 cat <<EOF
# Stays active while $NAME.service is stopped. A replicated volume that outlives the network blocks the shutdown.
[Unit]
Description=rk, stop of remaining replicated volumes at shutdown
After=network.target network-online.target remote-fs.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=-$(unit_word "$BIN_DIR/rk") shutdown-hook
TimeoutStopSec=30
EOF
    write_file "$SYSTEMD_DIR/$NAME.service" 644 cat <<EOF
[Unit]
Description=rk, lightweight Kubernetes ($role)
Wants=network-online.target
# The units after network-online.target must outlast the pods at shutdown.
After=network-online.target remote-fs.target nvidia-persistenced.service nvidia-fabricmanager.service
After=network.target
# A Jetson must set its power mode before the first use of its GPU.
After=nvpmodel.service
Wants=$NAME-shutdown.service
After=$NAME-shutdown.service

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
# Containers inherit these limits, which are those of k3s.
LimitNOFILE=1048576
LimitNPROC=infinity
LimitCORE=infinity
TasksMax=infinity

[Install]
WantedBy=multi-user.target
EOF
}

# supervise-daemon restarts a service after any exit status, so a wrapper script handles status 78.
write_supervised() {
    write_file "$BIN_DIR/rk-supervised.sh" 755 cat <<'EOF'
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
# The installer counts these lines to detect a crash loop.
[ "$status" = 0 ] || echo "rk exited with status $status"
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
}

write_openrc() {
    write_supervised
    write_file "$OPENRC_DIR/$NAME-shutdown" 755 cat <<EOF
#!/sbin/openrc-run
# Stays started while $NAME is stopped. A replicated volume that outlives the network blocks the shutdown.
description="rk, stop of remaining replicated volumes at shutdown"

depend() {
    after network-online net localmount netmount
}

start() { :; }

stop() {
    "$BIN_DIR/rk" shutdown-hook || true
}
EOF
    write_file "$OPENRC_DIR/$NAME" 755 cat <<EOF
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
# Containers inherit this limit. Only one option, because Debian's sh would reject two and set neither.
rc_ulimit="-n 1048576"
set -o allexport
[ -f $CONFIG_DIR/$NAME.env ] && . $CONFIG_DIR/$NAME.env
set +o allexport

depend() {
    after network-online net localmount netmount $NAME-shutdown
    want cgroups
    want $NAME-shutdown
}

# Older versions of OpenRC name the service's cgroup like the parent of rk's pods, which must contain no processes.
start_pre() {
    if [ -e /sys/fs/cgroup/cgroup.controllers ] && grep -qx '0::/$NAME' /proc/self/cgroup; then
        mkdir -p /sys/fs/cgroup/openrc.$NAME && echo 0 >/sys/fs/cgroup/openrc.$NAME/cgroup.procs
    fi
}
EOF
}

# Prints shell code that finds the service's directories, for the killall and uninstall scripts.
print_directories() {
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

print_killall() {
    cat <<EOF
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
    print_directories
    # On a terminal, kill-all would ask for a confirmation.
    echo "\"$BIN_DIR/rk\" kill-all </dev/null"
}

print_uninstall() {
    cat <<EOF
#!/bin/sh
# Removes rk and all its data from this host, including the cluster's data. Removes nothing while containers or mounts
# remain. --force ignores remaining containers, but never remaining mounts.
[ "\$(id -u)" = 0 ] || exec sudo "\$0" "\$@"
BIN_DIR="$BIN_DIR" CONFIG_DIR="$CONFIG_DIR" SYSTEMD_DIR="$SYSTEMD_DIR" OPENRC_DIR="$OPENRC_DIR" NAME="$NAME"
EOF
    print_directories
    cat <<'EOF'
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

# Lists the records of CSI volumes. Only rk's records have the key rk.io/done.
volume_records() {
    find "$kubelet/pods" "$kubelet/plugins/kubernetes.io/csi" -xdev -maxdepth 5 \
        \( -name mount -o -name globalmount \) -prune -o -type f -name vol_data.json -print 2>/dev/null
}

# Prints the entries of the kubelet directory that show that another program, such as k3s, also uses it.
foreign_entries() {
    find "$kubelet" -mindepth 1 -maxdepth 1 ! -name device-plugins ! -name pod-resources ! -name plugins \
        ! -name plugins_registry ! -name pods ! -name lost+found
    find "$kubelet/device-plugins" -maxdepth 1 -name kubelet_internal_checkpoint
    find "$kubelet/pods" -mindepth 2 -maxdepth 2 ! -name volumes ! -name volumeDevices
    for entry in "$kubelet"/pods/*/volumes/*; do
        [ ! -e "$entry" ] || [ "${entry##*/}" = 'kubernetes.io~csi' ] || echo "$entry"
    done
    volume_records | while read -r record; do grep -qF '"rk.io/done"' "$record" || echo "$record"; done
    # rk has stopped, so a socket that is still open belongs to another kubelet.
    grep -oF "$kubelet/device-plugins/kubelet.sock" /proc/net/unix
}

remove_kubelet_directory() { # DIRECTORY
    [ -d "$1" ] || return 0
    kubelet=$(readlink -f "$1")
    foreign=$(foreign_entries 2>/dev/null | head -n 1)
    if [ -n "$foreign" ]; then
        volume_records | while read -r record; do
            volume=${record%/*}
            if grep -qF '"rk.io/done"' "$record" && [ -z "$(mounted_at "$volume")" ]; then
                rm -f "$record"
                rmdir "$volume/mount" "$volume/globalmount" "$volume"
                case "$volume" in "$kubelet"/pods/*) rmdir "${volume%/*}" "${volume%/*/*}" "${volume%/*/*/*}" ;; esac
            fi 2>/dev/null
        done
        echo "kept $1, because another kubelet or program also uses it (found $foreign)"
        return 0
    fi
    for entry in device-plugins pod-resources plugins_registry plugins pods; do
        left=$(mounted_at "$kubelet/$entry" | tr '\n' ' ')
        if [ -n "$left" ]; then
            echo "kept $kubelet/$entry, because it contains mounts: $left"
        else
            remove "$kubelet/$entry"
        fi
    done
    if rmdir "$kubelet" 2>/dev/null && [ -L "$1" ]; then rm -f "$1"; fi
}

# rk loads its profile directly into the kernel, and writes no file to /etc/apparmor.d.
unload_apparmor_profile() {
    apparmor=/sys/kernel/security/apparmor
    grep -qs '^rk-default (' "$apparmor/profiles" || return 0
    # Unloading the profile would leave the remaining containers unconfined.
    if grep -qs '^rk-default (' /proc/[0-9]*/attr/current /proc/[0-9]*/attr/apparmor/current; then
        echo "kept the AppArmor profile rk-default until the next boot, because processes still use it"
    elif printf rk-default >"$apparmor/.remove"; then
        echo "unloaded the AppArmor profile rk-default"
    else
        echo "cannot unload the AppArmor profile rk-default; it stays loaded until the next boot" >&2
    fi
}

"$BIN_DIR/rk-killall.sh" || [ "${1:-}" = --force ] ||
    stop "rk-killall.sh failed, see above (--force continues if nothing is still mounted)"
data=${RK_DATA_DIR:-/var/lib/rk} state=${RK_STATE_DIR:-/run/rk} log=${RK_LOG_DIR:-/var/log}
# The data directory may be a disk that also holds other files.
set -- "$data/agent" "$data/server" "$data/witness" "$data/storage" "$data/upgrade" "$data/node-name" "$state" \
    "$log/pods" "$log/containers" "$CONFIG_DIR"
# Deleting through a mount would destroy the data of hostPath volumes and PVCs.
for directory in "$@"; do
    left=$(mounted_at "$directory" | tr '\n' ' ')
    [ -z "$left" ] || stop "still mounted: ${left}(umount these, then run this again)"
done
if [ -e "$SYSTEMD_DIR/$NAME.service" ]; then
    [ -d /run/systemd/system ] && systemctl disable "$NAME"
    [ -d /run/systemd/system ] && systemctl stop "$NAME-shutdown"
    rm -f "$SYSTEMD_DIR/$NAME.service" "$SYSTEMD_DIR/$NAME-shutdown.service"
    [ -d /run/systemd/system ] && systemctl daemon-reload
    [ -d /run/systemd/system ] && systemctl reset-failed "$NAME" 2>/dev/null
fi
if [ -e "$OPENRC_DIR/$NAME" ]; then
    rc-update delete "$NAME" default
    "$OPENRC_DIR/$NAME-shutdown" stop
    rm -f "$OPENRC_DIR/$NAME" "$OPENRC_DIR/$NAME-shutdown" "/var/log/$NAME.log" "$BIN_DIR/rk-supervised.sh"
fi
# The markers of replicated volumes may belong to another rk on this host.
if [ ! -L /run/rk-drbd-owner ] || [ "$(readlink /run/rk-drbd-owner)" = "$(readlink -f "$data/agent")" ]; then
    rm -f /run/rk-drbd-owner /run/rk-*.attaching /var/lock/drbd-147-17[0-2][0-9][0-9]
fi
for directory in "$@"; do
    remove "$directory"
done
remove_kubelet_directory "${RK_KUBELET_DIR:-/var/lib/kubelet}"
unload_apparmor_profile
if [ -e /sys/fs/selinux/enforce ] && semodule --list-modules 2>/dev/null | grep -qw '^rk'; then semodule --remove rk; fi
if [ -n "$(ls -A "$data" 2>/dev/null)" ]; then
    echo "kept $data, because it contains files that do not belong to rk"
else
    rmdir "$(readlink -f "$data")" 2>/dev/null
    [ ! -L "$data" ] || rm -f "$data"
fi
# Remove a custom log directory if it is empty.
[ -z "${RK_LOG_DIR:-}" ] || rmdir "$RK_LOG_DIR" 2>/dev/null
# Other runtimes use this directory too, and create it again when they need it.
rmdir /run/netns 2>/dev/null
for name in kubectl crictl; do
    [ "$(readlink "$BIN_DIR/$name")" != rk ] || rm -f "$BIN_DIR/$name"
done
rm -rf "$BIN_DIR"/.rk-install.* "$BIN_DIR"/.rk-upgrade-*
rm -f "$BIN_DIR/rk" "$BIN_DIR/rk.previous" "$BIN_DIR/rk-killall.sh" "$BIN_DIR/rk-uninstall.sh"
echo "rk changes these sysctls when it runs pods. They were not reset, because other programs may depend on them.
They return to their default or configured values at the next boot:
  net.ipv4.ip_forward
  net.ipv4.conf.all.send_redirects
  net.netfilter.nf_conntrack_max
  net.netfilter.nf_conntrack_tcp_timeout_close_wait
  net.ipv6.conf.all.forwarding (only with IPv6)
  net.ipv6.conf.INTERFACE.accept_ra (only with IPv6)"
EOF
}

# `rk upgrade` verifies later releases with this key. An installed key is replaced only by one that was given explicitly,
# or that verified this release.
write_release_key() {
    if [ -n "$key" ]; then
        write_file "$CONFIG_DIR/release-key.pem" 644 cat "$key"
    elif [ -f "${INSTALL_RK_PUBLIC_KEY:-}" ]; then
        write_file "$CONFIG_DIR/release-key.pem" 644 cat "$INSTALL_RK_PUBLIC_KEY"
    elif [ -n "$PUBLIC_KEY" ] && [ ! -e "$CONFIG_DIR/release-key.pem" ]; then
        write_file "$CONFIG_DIR/release-key.pem" 644 printf '%s\n' "$PUBLIC_KEY"
    fi
}

write_files() {
    write_release_key
    # Only root can read the environment file, because it can contain RK_TOKEN.
    write_file "$CONFIG_DIR/$NAME.env" 600 print_environment
    write_file "$BIN_DIR/rk-killall.sh" 755 print_killall
    write_file "$BIN_DIR/rk-uninstall.sh" 755 print_uninstall
    case "$init" in
        systemd) write_systemd ;;
        openrc) write_openrc ;;
    esac
}

# Prints a text without the values of the service's secret variables and token files.
without_secrets() { # TEXT
    text=$1
    for name in $(env | sed -n 's/^\(RK_[A-Z0-9_]*\)=.*/\1/p' | grep -E 'TOKEN|SECRET|PASSWORD|ACCESS_KEY'); do
        eval "value=\${$name-}"
        case "$name" in *_FILE) value=$(head -n 1 "$value" 2>/dev/null) || value='' ;; esac
        # Replacing a very short value would make the text unreadable.
        [ "${#value}" -ge 4 ] || continue
        before=''
        while [ "${text#*"$value"}" != "$text" ]; do
            before="$before${text%%"$value"*}***" text=${text#*"$value"}
        done
        text=$before$text
    done
    printf %s "$text"
}

# Reads a log, and prints its last warning or error. The time is removed, so that a repeated message is the same reason.
last_problem() {
    grep -E '(^| )(WARN|ERROR) |"level":"(WARN|ERROR)"|^rk: |^error: |panicked at' | tail -n 1 |
        sed -E 's/^[0-9]{4}-[^ ]* +//; s/"timestamp":"[^"]*",//'
}

property() { printf '%s\n' "$properties" | sed -n "s/^$1=//p"; }

# Reads the unit's properties. `instance` changes whenever systemd starts a new process.
read_unit() {
    properties=$(systemctl show -p ActiveState -p SubState -p StatusText -p InvocationID -p ExecMainPID \
        -p ExecMainStatus -p Job "$NAME") || properties=''
    instance=$(property InvocationID)/$(property ExecMainPID)
}

# The poll functions set `state` (starting, ready or stopped), `problem` (may be empty) and `restarts`.
poll_systemd() {
    read_unit
    state=starting problem=''
    if [ -z "$properties" ]; then
        problem="systemctl cannot read the state of the service"
        return 0
    elif [ "$(property ActiveState)" = inactive ] && property Job | grep -q "^[1-9]"; then
        problem="the start is queued behind other units, such as network-online.target (see: systemctl list-jobs)"
        return 0
    elif [ "$instance" = "$old_instance" ]; then
        # The restart is still queued, so the state belongs to the previous process.
        [ "$(property ActiveState)" != deactivating ] || problem="the previous process is still stopping"
        return 0
    fi
    if [ "$instance" != "$last_instance" ]; then
        [ -z "$last_instance" ] || restarts=$((restarts + 1))
        last_instance=$instance ready_polls=0
    fi
    exited=true
    case "$(property ActiveState)/$(property SubState)" in
        active/*) state=ready; return 0 ;;
        *auto-restart*) ;;
        failed/* | inactive/*) state=stopped ;;
        *) exited=false ;;
    esac
    logged=$(journalctl -q --no-pager -o cat -n 500 "_SYSTEMD_INVOCATION_ID=$(property InvocationID)" 2>/dev/null | last_problem)
    # In a crash loop, the current process may not have logged the error yet.
    if [ -z "$logged" ] && { "$exited" || [ "$restarts" -gt 0 ]; }; then
        logged=$(journalctl -q --no-pager -o cat -n 500 -u "$NAME" "--since=@$started_at" 2>/dev/null | last_problem)
    fi
    if "$exited"; then
        problem=${logged:-rk exited with status $(property ExecMainStatus)}
    else
        problem=$(property StatusText)
        problem=${problem:-$logged}
    fi
}

# OpenRC has no readiness notification, so the state comes from the lines that were logged since the start.
poll_openrc() {
    [ "$(file_size "$log")" -ge "$log_start" ] || log_start=0
    lines=$(tail -c "+$((log_start + 1))" "$log" 2>/dev/null) || lines=''
    restarts=$(printf '%s\n' "$lines" | grep -c '^rk exited with status') || true
    # Release 0.1.0 logs only "joined".
    ready='server ready at |witness ready at |joined the cluster as an agent|: joined node=|"message":"joined"'
    event=$(printf '%s\n' "$lines" | grep -E "^rk exited with status|^rk must not be restarted|$ready" | tail -n 1)
    problem=$(printf '%s\n' "$lines" | last_problem)
    case "$event" in
        '') state=starting ;;
        'rk exited'*) state=starting problem=${problem:-$event} ;;
        'rk must not'*) state=stopped ;;
        *) state=ready ;;
    esac
}

# The wall clock can jump, for example on a Raspberry Pi at its first NTP synchronization.
uptime_seconds() { cut -d. -f1 /proc/uptime; }

give_up() { # MESSAGE
    {
        info "error: $1: ${reason:-it logged no warning or error}"
        if [ "$state" = stopped ]; then
            info "the service is installed, but is not restarted automatically. Fix the cause, then run: $restart"
        else
            info "the service is installed and keeps retrying in the background"
        fi
        info "to read its log, run: $read_log"
        if [ -e "$BIN_DIR/rk.previous" ]; then
            previous=$(version_of "$BIN_DIR/rk.previous")
            steps=$(steps_before "$BIN_DIR/rk.previous")
            if [ -n "$steps" ]; then
                info "do not roll back to ${previous:-the previous version} yet, because it cannot read the data.$steps"
            else
                info "to roll back to ${previous:-the previous version}, run: mv $BIN_DIR/rk.previous $BIN_DIR/rk && $restart"
            fi
        fi
    } >&2
    exit 1
}

wait_until_ready() {
    began=$(uptime_seconds) reason='' restarts=0 ready_polls=0 last_instance='' crashing=false
    while :; do
        "poll_$init"
        if [ "$state" = ready ]; then
            # A server is ready before its node has started, so check that the process keeps running.
            ready_polls=$((ready_polls + 1))
            [ "$ready_polls" -lt 3 ] || break
        else
            ready_polls=0
            problem=$(without_secrets "$problem")
            if [ -n "$problem" ] && [ "$problem" != "$reason" ]; then
                reason=$problem
                info "$NAME is not ready: $reason"
            fi
            [ "$state" != stopped ] || give_up "$NAME has stopped"
        fi
        # A new process may be the one that succeeds, so only a process that is not ready counts as a crash loop.
        if [ "$state" != ready ] && [ "$restarts" -ge 3 ] && ! "$crashing"; then
            [ "$TIMEOUT" -eq 0 ] || give_up "$NAME keeps crashing ($restarts restarts)"
            crashing=true
            warn "$NAME keeps crashing ($restarts restarts); still waiting, because INSTALL_RK_TIMEOUT is 0"
        fi
        # A process that has just become ready gets the time for its remaining checks.
        allowed=$((ready_polls > 0 ? 10 : 0))
        if [ "$TIMEOUT" -ne 0 ] && [ $(($(uptime_seconds) - began - allowed)) -ge "$TIMEOUT" ]; then
            give_up "$NAME is not ready after $TIMEOUT seconds (INSTALL_RK_TIMEOUT)"
        fi
        sleep 1
    done
    info "$NAME is ready"
}

start_systemd() {
    if [ ! -d /run/systemd/system ]; then
        info "systemd is not running, so $NAME was not enabled or started"
        return 0
    fi
    systemctl daemon-reload
    if ! is_true "${INSTALL_RK_SKIP_ENABLE:-}"; then
        systemctl enable "$NAME"
        sync_directory "$SYSTEMD_DIR/multi-user.target.wants"
        sync_directory "$SYSTEMD_DIR"
    fi
    if is_true "${INSTALL_RK_SKIP_START:-}"; then return 0; fi
    restart="systemctl restart $NAME" read_log="journalctl -u $NAME"
    read_unit
    [ -n "$properties" ] || { state=stopped reason="see the error above"; give_up "cannot read the state of $NAME"; }
    old_instance=$instance
    started_at=$(date +%s)
    info "starting $NAME"
    # Without --no-block, systemctl waits silently until rk is ready, which may never happen.
    systemctl restart --no-block "$NAME" || { state=stopped reason="see the error above"; give_up "cannot start $NAME"; }
    wait_until_ready
}

start_openrc() {
    if ! is_true "${INSTALL_RK_SKIP_ENABLE:-}"; then
        rc-update add "$NAME" default
        sync_directory "${OPENRC_DIR%/*}/runlevels/default"
    fi
    if is_true "${INSTALL_RK_SKIP_START:-}"; then return 0; fi
    log=/var/log/$NAME.log
    restart="rc-service $NAME restart" read_log="tail $log" log_start=$(file_size "$log")
    info "starting $NAME"
    "$OPENRC_DIR/$NAME" restart || { state=stopped reason="see the error above"; give_up "cannot start $NAME"; }
    case "$role,${RK_LOG:-info}," in
        server,* | *,info,* | *,debug,* | *,trace,*) wait_until_ready ;;
        *) warn "the readiness of $NAME was not checked, because RK_LOG may hide the log message that reports it; run: rk status" ;;
    esac
}

main() {
    need_root
    check_timeouts
    refuse_package
    choose_bin_dir
    refuse_k3s
    choose_command "$@"
    refuse_second
    check_key_file
    choose_init
    deferred=true
    trap clean_up EXIT
    trap 'exit 129' HUP
    trap 'exit 130' INT
    trap 'exit 143' TERM
    stage_executable
    check_data
    check_machine
    write_files
    commit
    link_commands
    load_selinux_module
    case "$init" in
        systemd) start_systemd ;;
        openrc) start_openrc ;;
    esac
    info "installed: $BIN_DIR/rk $command"
    if [ "$role" = server ] && ! is_witness && "$BIN_DIR/rk" dashboard --help >/dev/null 2>&1; then
        info "to open the dashboard, run: rk dashboard"
    fi
}

# Nothing runs until the whole script has been read, so a truncated download does nothing.
main "$@"
