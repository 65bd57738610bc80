# shellcheck shell=bash
# Replicas on failing and unusual disks, replicas that differ, and the conversion to a local volume.

CLAIM=data-writer-0
# The last 4 KiB of a 32 MiB volume, which the writer does not reach.
UNUSED_BLOCK=8191

# Each directory in /mnt is named after its StorageClass.
format_disks() {
    modprobe dm-flakey
    dmsetup create faulty --noudevsync --table "$(disk_table linear)"
    dmsetup mknodes
    # With a journal, the file system would stay read-only after the first error.
    mkfs.ext4 -q -O ^has_journal -e continue -E assume_storage_prezeroed=1 /dev/mapper/faulty
    prints '^4096$' blockdev --getss /dev/vdd
    mkfs.ext4 -q -E assume_storage_prezeroed=1 /dev/vdd
    mkfs.btrfs --quiet /dev/vde

    mkdir -p /mnt/{faulty,large-sectors,btrfs} /srv
    printf '%s\n' '/dev/vdd /mnt/large-sectors ext4' '/dev/vde /mnt/btrfs btrfs' >~/fstab
    mount --all --fstab ~/fstab

    # The default of Debian 13.
    sed -i 's/,extra_isize/&,orphan_file/' /etc/mke2fs.conf
    grep orphan_file /etc/mke2fs.conf

    # The last mount does not return after a reboot.
    record_host_state
    mount /dev/mapper/faulty /mnt/faulty
    sync
}

disk_table() { echo "0 $(blockdev --getsz /dev/vdc) $1 /dev/vdc 0 ${*:2}"; } # TARGET [ARGUMENT...]

replace_disk_table() { # TARGET [ARGUMENT...]
    dmsetup load faulty --table "$(disk_table "$@")"
    dmsetup resume faulty --nolockfs --noudevsync
}

fail_disk() { replace_disk_table flakey 0 3600 1 error_writes; }
repair_disk() { replace_disk_table linear; }
suspend_disk() { dmsetup suspend faulty --nolockfs --noudevsync; }

# A panic ends QEMU, and so fails the step too.
resume_disk() {
    dmsetup resume faulty --noudevsync
    check_connected
    ! dmesg | grep --extended-regexp 'BUG:|kernel BUG|Oops|general protection' || fail "the kernel has crashed"
}

join_as_agent() { # TOKEN [FLAG...]
    RK_URL=https://$(address_of server):6443 RK_TOKEN=$1 install_quickly agent "${@:2}"
}

join_with_data_dir() { join_as_agent "$1" --data-dir /srv/rk; } # TOKEN
import_with_data_dir() { RK_DATA_DIR=/srv/rk import_image first; }

log_rows() {
    local id
    while read -r id; do echo "$id $EPOCHSECONDS." >>~/commits; done
}

start_row_log() {
    systemd-run --unit=rows --collect \
        systemd-socket-activate --accept --inetd --listen=9000 --setenv=HOME="$HOME" bash /mnt/test/steps.sh log_rows
}

deploy_writer() { # CLASS SIZE
    if [ "$1" != replicated ]; then
        kubectl apply --filename=- <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: $1}
provisioner: rk.io/replicated
volumeBindingMode: WaitForFirstConsumer
parameters: {directory: /mnt/$1/replicas}
END
    fi

    check_schedulable
    : >~/commits
    sed "s/CLASS/$1/; s/SIZE/$2/" writer.yaml | kubectl apply --filename=-
    wait_for_commit
}

stop_writer() { kubectl scale statefulset writer --replicas=0; }

in_volume() { # COMMAND...
    local directory
    directory=$(volume_mount)
    (cd "${directory:?the volume is not mounted on this node}" && "$@")
}

resume_writer() { in_volume rm -f pause filler; }

read_rows() { kubectl exec writer-0 -- cat /data/rows >~/stored && [ -s ~/stored ]; }

check_rows() {
    wait_for_commit
    commits | cut -d' ' -f1 | sort >~/committed
    retry read_rows
    prints '^$' comm -23 ~/committed <(tr --delete '\0' <~/stored | sort)
}

check_not_current() { retry prints "\"node\":\"$1\",\"state\":\"(Outdated|Syncing)\"" record; } # NODE

check_directory() { prints "^$1/storage/replicated/" replica_image; } # DATA_DIRECTORY
check_synchronous_image() { prints '^[^ ]*S' lsattr "$(replica_image)"; }

check_ext4_features() {
    dumpe2fs -h "$(replica_image)" >~/superblock
    prints 'Block size: +4096' cat ~/superblock
    ! grep orphan_file ~/superblock || fail "e2fsck 1.46 cannot check this volume"
}

volume() { timeout "$WAIT" rk volume "$1" "$CLAIM" "${@:2}"; } # COMMAND [ARGUMENT...]
verify_volume() { prints 'the replicas are identical' volume verify; }
keep_replica() { volume resolve --keep "$1" --yes; } # NODE

read_block() { dd if="$(replica_image)" bs=4k skip="$UNUSED_BLOCK" count=1 iflag=direct status=none | md5sum; }

change_block() {
    read_block >~/block
    dd if=/dev/urandom of="$(replica_image)" bs=4k seek="$UNUSED_BLOCK" count=1 oflag=direct conv=notrunc,fsync
}

check_difference() {
    fails_with 'differ' volume verify
    fails_with "$CLAIM.*differed in 4 kib" rk status
}

check_block_repaired() { retry prints "^$(cat ~/block)\$" read_block; }

check_waits_for() { # NODE
    retry prints '"report":.*"recovery":"Waiting"' record
    retry fails_with "$CLAIM.*node $1 may have newer data" rk status
    cmp ~/commits ~/saved-commits || fail "the older replica has committed a row"
}

write_marker() { echo "only on $HOSTNAME." | in_volume dd of=marker conv=fsync; }

check_conflict() {
    retry prints '"recovery":"Conflict"' record
    retry fails_with "$CLAIM.*may have diverged.*rk volume resolve" rk status
}

is_stopped() { ! grep --no-messages --extended-regexp 'ro:Primary|cs:(Connected|Sync)' /proc/drbd; }

check_stopped_and_kept() {
    local image
    retry_often is_stopped
    image=$(find /srv /var/lib -maxdepth 5 -path '*/replicated/*/data.img')
    prints "^only on $HOSTNAME\\.\$" grep --text --only-matching 'only on [a-z0-9]*\.' "$image"
}

# The node cannot reach the server either, so it cannot take over.
disconnect_network() {
    nft --file=- <<END
table ip test {
    chain in { type filter hook prerouting priority -500; iifname eth0 drop; }
    chain out { type filter hook postrouting priority 500; oifname eth0 drop; }
}
END
    wait_for_drbd 'ro:Secondary/Unknown'
}

connect_network() { nft delete table ip test; }

# The writer pauses, because its fsync would also flush the blocks of the resync.
write_alone() { # MIB
    in_volume touch pause
    in_volume dd if=/dev/urandom of=filler bs=1M count="$1" conv=fsync
    in_volume sync --file-system .
}

finish_resync() {
    connect_network
    check_connected
}

# Each commit is a synchronous write of 8 KiB.
print_commit_rate() {
    local report
    report=$(in_volume timeout --foreground --signal=INT 5 dd if=/dev/zero of=rate bs=8k oflag=dsync 2>&1 || [ "$?" = 124 ])
    awk '/records out/ {count = $1} /copied/ {printf "%.1f commits/s\n", count / $(NF - 3)}' <<<"$report"
    in_volume rm rate
}

measure_slow_link() {
    tc qdisc replace dev eth0 root tbf rate 100mbit burst 128kb latency 50ms
    in_volume touch pause
    print_commit_rate
}

out_of_sync_kib() { grep --only-matching --perl-regexp 'oos:\K[0-9]+' /proc/drbd; }

measure_resync() {
    local before after
    wait_for_drbd 'cs:SyncSource'
    before=$(out_of_sync_kib)
    print_commit_rate
    after=$(out_of_sync_kib)
    echo "the resync copied $((before - after)) KiB in those 5 s"

    tc qdisc delete dev eth0 root
    check_connected
    resume_writer
    ((after > 0)) || fail "the resync ended before the measurement did"
}

unreplicate() {
    volume unreplicate --yes
    prints '/storage/' kubectl get pv --output=jsonpath='{.items[0].spec.local.path}'
}

module_file() { echo "/lib/modules/$(uname -r)/kernel/drivers/block/drbd/drbd.ko"; }
remove_module() { mv "$(module_file)" ~/drbd.ko; }
restore_module() { mv ~/drbd.ko "$(module_file)"; }

# Other findings of `rk check` do not matter here.
drbd_findings() { { rk check 2>&1 || true; } | grep --ignore-case --extended-regexp 'drbd|replicated'; }

check_drbd_support() { prints $'^ok: [^\n]*replicated volumes' drbd_findings; }

check_missing_module() {
    drbd_findings
    prints 'no drbd module' drbd_findings
}
