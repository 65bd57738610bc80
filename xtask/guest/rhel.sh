# shellcheck shell=bash
# The services of Red Hat Enterprise Linux: SELinux, firewalld and NetworkManager. The policy is Debian's.

# The container module and what it needs. The whole policy takes too long to build under emulation. Services without a
# module are unconfined.
POLICY_MODULES='base clock container getty iptables lvm staff unconfined unprivuser xdg xserver'

install_selinux_policy() {
    local module modules=()
    for module in $POLICY_MODULES; do modules+=("--install=/usr/share/selinux/default/$module.pp.bz2"); done
    printf 'SELINUX=enforcing\nSELINUXTYPE=default\n' >/etc/selinux/config
    semodule --noreload --priority=100 "${modules[@]}"
    install -D --mode=600 /dev/stdin /etc/NetworkManager/system-connections/eth0.nmconnection <<END
[connection]
id=eth0
type=ethernet
interface-name=eth0
[ipv4]
method=manual
address1=192.168.76.1/24,192.168.76.254
dns=192.168.76.254
END
    # The tests run in the domain of an administrator's shell.
    printf '[Service]\nSELinuxContext=unconfined_u:unconfined_r:unconfined_t:s0-s0:c0.c1023\n' |
        install -D --mode=644 /dev/stdin /etc/systemd/system/test-agent.service.d/selinux.conf
    # This policy does not let firewalld answer on D-Bus, so the tests use firewall-offline-cmd.
    printf '[Service]\nExecStartPost=\n' | install -D --mode=644 /dev/stdin /etc/systemd/system/firewalld.service.d/slow.conf
    systemctl enable firewalld NetworkManager
    systemctl disable NetworkManager-wait-online
    systemctl stop systemd-journald.service systemd-journald.socket systemd-journald-dev-log.socket
    # The kernel stays permissive until the reboot.
    load_policy
    setfiles -F -e /proc -e /sys -e /dev -e /run -e /mnt/test /etc/selinux/default/contexts/files/file_contexts /
}

check_rhel_services() {
    prints '^Enforcing$' getenforce
    retry prints 'flags owner' nft list table inet firewalld
    retry prints 'NetworkManager' cat /etc/resolv.conf
}

run_pod() { # NAME FIELDS_OF_SPEC FIELDS_OF_CONTAINER
    kubectl apply --filename=- <<END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec: {$2 terminationGracePeriodSeconds: 0,
  containers: [{$3 name: c, image: "rk.local/busybox:first", imagePullPolicy: Never, command: [tail, -f, /dev/null]}]}
END
}

# Checks the label of the pod's first process and of an exec, and prints it.
label_of() { # POD
    local first second
    retry kubectl exec "$1" -- uname
    first=$(kubectl exec "$1" -- cat /proc/1/attr/current | tr -d '\0')
    second=$(kubectl exec "$1" -- cat /proc/self/attr/current | tr -d '\0')
    [ "$first" = "$second" ] || fail "the container is $first, and its exec $second"
    echo "$first"
}

check_selinux_labels() {
    local web client
    web=$(label_of deployment/web) client=$(label_of client)
    prints '^system_u:system_r:container_t:s0:c[0-9]+,c[0-9]+$' echo "$web"
    [ "$web" != "$client" ] || fail "two pods have the label $web"
    in_pod 'touch /a /dev/a /dev/shm/a /dev/mqueue/a; echo >>/etc/hosts; echo >/dev/termination-log; echo >/dev/stdout'
    in_pod 'chown 5:5 /a; chmod 600 /a; cat /a'
    in_pod 'cat /etc/resolv.conf /etc/hostname; ls /sys/firmware'
    run_pod privileged '' 'securityContext: {privileged: true},'
    run_pod users 'hostUsers: false,' 'securityContext: {allowPrivilegeEscalation: false},'
    prints ':spc_t:s0$' label_of privileged
    prints ':container_t:s0:c' label_of users
    prints ':container_log_t:' stat --format=%C /var/log/pods
    kubectl delete pods privileged users
}

check_selinux_options() {
    run_pod level 'securityContext: {seLinuxOptions: {level: "s0:c5,c6"}},' ''
    run_pod type '' 'securityContext: {seLinuxOptions: {type: spc_t}},'
    run_pod invalid '' 'securityContext: {seLinuxOptions: {type: missing_t}},'
    run_pod engine '' 'securityContext: {seLinuxOptions: {type: container_engine_t}},'
    prints ':container_t:s0:c5,c6$' label_of level
    prints ':spc_t:s0:c' label_of type
    retry prints 'missing_t.* is not a valid context' kubectl get pod invalid --output=jsonpath='{.status}'
    retry prints 'does not allow a container to run as' kubectl get pod engine --output=jsonpath='{.status}'
    kubectl delete pods level type invalid engine
}

check_selinux_volumes() {
    local scratch
    run_pod owner 'volumes: [{name: s, emptyDir: {}}, {name: d, persistentVolumeClaim: {claimName: web}},
        {name: i, image: {reference: "rk.local/busybox:first", pullPolicy: Never}}],' \
        'volumeMounts: [{name: s, mountPath: /s}, {name: d, mountPath: /d}, {name: i, mountPath: /i}],'
    retry kubectl exec owner -- sh -ec 'echo private >/s/file; cat /d/value /i/image-name'
    # The second user of a local volume does not take it from the first.
    check_workload
    scratch=$(echo /var/lib/kubelet/pods/*/volumes/kubernetes.io~empty-dir/s)
    run_pod neighbor "volumes: [{name: s, hostPath: {path: $scratch}}, {name: h, hostPath: {path: /var/lib/rk/server}}]," \
        'volumeMounts: [{name: s, mountPath: /s}, {name: h, mountPath: /h}],'
    retry kubectl exec neighbor -- uname
    fails_with 'permission denied' kubectl exec neighbor -- cat /s/file
    fails_with 'permission denied' kubectl exec neighbor -- cat /h/node-token
    # A relabeling of the whole system leaves running pods working.
    restorecon -R /var/lib/rk /var/lib/kubelet
    prints private kubectl exec owner -- cat /s/file
    check_workload
    kubectl delete pods owner neighbor
}

# firewalld owns its table, so rk cannot add rules. These are the settings of the firewall guide.
check_firewalld() {
    local status='{.status.conditions[?(@.type=="PodTrafficRefused")].status}'
    retry prints '^True$' kubectl get node server --output=jsonpath="$status"
    firewall-offline-cmd --zone=trusted --add-source=10.42.0.0/16
    firewall-offline-cmd --add-port=8472/udp
    systemctl reload firewalld
    retry prints '^(False)?$' kubectl get node server --output=jsonpath="$status"
    check_service
    check_dns
}
