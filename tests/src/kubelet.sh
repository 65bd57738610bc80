#!/bin/sh
# Runs containerd and the kubelet, as the first process of a new PID and mount namespace. It keeps all files in the working
# directory, which has the files `kubeconfig` and `images.tar`.
# Usage: kubelet.sh NODE-NAME ADDRESS CGROUP PAUSE-IMAGE [KUBELET-FLAG]...
set -eu
name=$1 address=$2 cgroup=$3 pause=$4 here=$PWD
shift 4

# These paths cannot be configured.
mkdir logs cni
mount -t tmpfs run /run
mount -t tmpfs lib /var/lib
mount --bind logs /var/log
mount --make-rshared /

# The network is not compared, so a pod gets an interface that leads nowhere.
cat >cni/test <<'PLUGIN'
#!/bin/sh
case $CNI_COMMAND in
VERSION) echo '{"cniVersion": "1.0.0", "supportedVersions": ["0.3.1", "1.0.0"]}' ;;
ADD)
    nsenter --net="$CNI_NETNS" sh -c 'ip link set lo up; [ "$0" = lo ] || ip link add "$0" type veth peer name peer' "$CNI_IFNAME"
    echo '{"cniVersion": "0.3.1", "interfaces": [{"name": "'"$CNI_IFNAME"'", "sandbox": "'"$CNI_NETNS"'"}],
        "ips": [{"version": "4", "address": "10.42.1.2/24", "interface": 0}]}'
    ;;
esac
PLUGIN
chmod +x cni/test
ln -s test cni/loopback
echo '{"cniVersion": "0.3.1", "name": "pods", "plugins": [{"type": "test"}]}' >cni/test.conflist

# Without CAP_SYS_RESOURCE, a process cannot lower its OOM score.
restricted=true score=0
if (echo -1 >/proc/self/oom_score_adj) 2>/dev/null; then restricted=false score=-999; fi
cat >containerd.toml <<CONFIG
version = 2
root = "$here/containerd"
[plugins."io.containerd.internal.v1.opt"]
path = "$here/opt"
[plugins."io.containerd.grpc.v1.cri"]
enable_unprivileged_ports = true
enable_unprivileged_icmp = true
restrict_oom_score_adj = $restricted
sandbox_image = "$pause"
cni = { bin_dir = "$here/cni", conf_dir = "$here/cni" }
CONFIG
cat >kubelet.yaml <<CONFIG
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
cgroupRoot: /$cgroup
clusterDNS: [10.43.0.10]
clusterDomain: cluster.local
evictionHard: {imagefs.available: 1%, nodefs.available: 1%}
imageGCHighThresholdPercent: 100
failSwapOn: false
volumePluginDir: $here/plugins
makeIPTablesUtilChains: false
oomScoreAdj: $score
allowedUnsafeSysctls: ["net.ipv4.conf.*"]
CONFIG

if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    mkdir -p "/sys/fs/cgroup/$cgroup/service"
    for parent in /sys/fs/cgroup "/sys/fs/cgroup/$cgroup"; do
        for controller in cpu cpuset memory pids hugetlb; do echo "+$controller" >"$parent/cgroup.subtree_control" || true; done
    done
    # The kubelet looks for the swap controller in its own cgroup, and the root cgroup has no such file.
    echo 0 >"/sys/fs/cgroup/$cgroup/service/cgroup.procs"
else
    for hierarchy in /sys/fs/cgroup/*/; do mkdir -p "$hierarchy$cgroup"; done
fi

# The limit of k3s's systemd unit, as far as this machine allows it.
# shellcheck disable=SC3045
ulimit -Sn 1048576 2>/dev/null || ulimit -Sn "$(ulimit -Hn)"
containerd --config containerd.toml --log-level warn &
until [ -S /run/containerd/containerd.sock ]; do kill -0 $! && sleep 0.1 || exit; done
ctr --namespace k8s.io images import images.tar >/dev/null

# The kubelet would change these settings of the whole machine, so it sees files that already have its values.
# shellcheck disable=SC2016
unshare --mount --propagation unchanged sh -ec '
    mount --make-private /proc
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p .)
        echo "${setting#*=}" >"$file"
        mount --bind "$file" "/proc/sys/${setting%=*}"
    done
    exec kubelet "$@"' kubelet --config kubelet.yaml --kubeconfig kubeconfig --root-dir "$here/kubelet" \
    --hostname-override "$name" --node-ip "$address" "$@" &
wait $!
