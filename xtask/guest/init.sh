#!/busybox sh
# shellcheck shell=sh
# The initramfs: loads the virtio drivers, mounts both disks and starts the init system.
set -e
/busybox mkdir -p /dev /root
/busybox mount -t devtmpfs dev /dev
for module in /*.ko; do
    # A CPU-specific implementation does not load on every CPU model.
    /busybox insmod "$module" || true
done
until [ -b /dev/vdb ]; do /busybox sleep 1; done
/busybox mount -t ext4 /dev/vda /root
/busybox mount -t ext4 -o ro /dev/vdb /root/mnt/test
/busybox mount -o move /dev /root/dev
# The kernel passes unknown options as variables.
[ "${rk_test_init:-}" != busybox ] || exec /busybox switch_root /root /bin/sh /mnt/test/openrc.sh
exec /busybox switch_root /root /lib/systemd/systemd
