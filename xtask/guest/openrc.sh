#!/bin/sh
# Starts busybox's init with OpenRC, as on Alpine Linux.
set -eu
export PATH=/usr/local/bin:/usr/sbin:/usr/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t securityfs security /sys/kernel/security
mount -t tmpfs run /run
mkdir -p /dev/pts /dev/shm /etc/runlevels/sysinit /etc/runlevels/default /etc/runlevels/shutdown
mount -t devpts devpts /dev/pts
mount -t tmpfs shm /dev/shm
ln -sfn /proc/self/fd /dev/fd
ln -sf /etc/init.d/cgroups /etc/runlevels/sysinit
sed -i 's/^#*rc_cgroup_mode=.*/rc_cgroup_mode=unified/' /etc/rc.conf
hostname server
ip link set lo up
cat >/etc/inittab <<END
::sysinit:/sbin/openrc sysinit
::sysinit:/bin/sh /mnt/test/agent.sh prepare
::wait:/sbin/openrc default
::once:/usr/bin/env PATH=$PATH /bin/sh /mnt/test/agent.sh serve
::shutdown:/sbin/openrc shutdown
END
exec busybox init
