#!/bin/sh
# Unpacks Debian's Rust compiler and its standard libraries for other architectures, for hosts that cannot use rustup.
#
#   debian-toolchain.sh DIRECTORY MINIMUM_RUST_VERSION DEBIAN_ARCHITECTURE...
#
# Afterwards DIRECTORY/rustc is the compiler. apt verifies the downloads with the host's sources and keys. The script
# does not need root, and it changes neither apt's nor dpkg's state.
set -eu
export LC_ALL=C

fatal() { echo "debian-toolchain.sh: error: $*" >&2; exit 1; }

[ $# -ge 3 ] || fatal "usage: debian-toolchain.sh DIRECTORY MINIMUM_RUST_VERSION DEBIAN_ARCHITECTURE..."
directory=$1 minimum=$2
shift 2
[ ! -e "$directory" ] || [ -f "$directory/packages.txt" ] || fatal "$directory exists and is not a toolchain; move it away"

mkdir -p "$(dirname "$directory")"
work=$(mktemp -d "$(realpath "$directory").XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM HUP
mkdir -p "$work/lists/partial" "$work/cache" "$work/downloads" "$work/toolchain"

host=$(dpkg --print-architecture)
architectures=$(printf '%s\n' "$host" "$@" | sort -u)
{
    echo "Dir::State::lists \"$work/lists\"; Dir::Cache \"$work/cache\"; Acquire::Languages \"none\";"
    echo "APT::Sandbox::User \"$(id -un)\";"
    # The hooks and the extra indexes belong to the host's own package lists.
    for key in APT::Architectures APT::Update::Pre-Invoke APT::Update::Post-Invoke APT::Update::Post-Invoke-Success \
        Acquire::IndexTargets::deb::DEP-11; do
        echo "#clear $key;"
    done
    for architecture in $architectures; do echo "APT::Architectures:: \"$architecture\";"; done
} >"$work/apt.conf"
apt_get() { apt-get -c "$work/apt.conf" -qq "$@"; }
apt_cache() { apt-cache -c "$work/apt.conf" "$@"; }
dependencies() { apt_cache depends --important "$1" | sed -n "s/^ *Depends: \($2.*\)/\1/p"; }

# An unrelated source may be unreachable. If a necessary one is, a later step fails.
apt_get update || echo "debian-toolchain.sh: some package lists are unavailable; continuing" >&2

# Debian's stable releases have a recent compiler only as rustc-web.
compiler=''
for candidate in rustc rustc-web; do
    version=$(apt_cache policy "$candidate" | sed -n 's/^ *Candidate: \([0-9].*\)/\1/p')
    if [ -n "$version" ] && dpkg --compare-versions "$version" ge "$minimum"; then
        compiler=$candidate
        break
    fi
done
[ -n "$compiler" ] || fatal "apt has neither rustc nor rustc-web in version $minimum or later"

standard=$(dependencies "$compiler" 'libstd-rust.*-dev')
driver=$(dependencies "$standard" libstd-rust)
llvm=$(dependencies "$driver" libllvm)
packages="$compiler=$version $driver=$version $llvm"
for architecture in $architectures; do packages="$packages $standard:$architecture=$version"; done
# Most hosts lack some of LLVM's libraries.
for library in $(dependencies "$llvm" lib); do
    dpkg-query -W -f '${db:Status-Status}\n' "$library:$host" 2>/dev/null | grep -qx installed || packages="$packages $library"
done

echo "downloading $packages" >&2
# shellcheck disable=SC2086 # one word for each package
(cd "$work/downloads" && apt_get download $packages)
for package in "$work"/downloads/*.deb; do
    dpkg-deb --extract "$package" "$work/toolchain"
    dpkg-deb --show "$package" >>"$work/toolchain/packages.txt"
done

cat >"$work/toolchain/rustc" <<'WRAPPER'
#!/bin/sh
root=$(dirname "$(readlink -f "$0")")
for libraries in "$root/usr/lib" "$root/usr/lib/$(uname -m | sed s/ppc64le/powerpc64le/)-linux-gnu"; do
    export LD_LIBRARY_PATH="$libraries${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
done
exec "$root/usr/bin/rustc" --sysroot "$root/usr" "$@"
WRAPPER
chmod 755 "$work/toolchain/rustc"
"$work/toolchain/rustc" --version >&2

[ ! -e "$directory" ] || mv "$directory" "$work/previous"
mv "$work/toolchain" "$directory"
