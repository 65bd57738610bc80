//! Guests that imitate other systems. Each is Debian with another kernel, fewer modules or other services.
//! xtask/guest/profiles.sh configures the services, and checks that the imitation is in effect.

use crate::arch::Arch;

#[derive(Clone, Copy, Debug)]
pub(super) struct Profile {
    pub(super) name: &'static str,
    /// The first of these that `--arch` selects is used.
    pub(super) architectures: &'static [Arch],
    /// The Debian release.
    pub(super) suite: &'static str,
    /// The Debian release that provides the kernel.
    pub(super) kernel_suite: &'static str,
    /// Replaces the default metapackage of the kernel.
    pub(super) kernel_package: Option<&'static str>,
    pub(super) packages: &'static str,
    pub(super) removed_modules: &'static [&'static str],
    pub(super) kernel_options: &'static str,
    pub(super) memory_mib: u32,
    /// Whether the clock starts in 1970, and the disk is as slow as an SD card.
    pub(super) is_small_board: bool,
    pub(super) has_selinux: bool,
}

pub(super) const DEBIAN: Profile = Profile {
    name: "debian",
    architectures: &Arch::ALL,
    suite: super::apt::SUITE,
    kernel_suite: super::apt::SUITE,
    kernel_package: None,
    packages: "",
    removed_modules: &[],
    kernel_options: "",
    memory_mib: 2048,
    is_small_board: false,
    has_selinux: false,
};

pub(super) const REPLICATION: Profile = Profile {
    name: "replication",
    packages: "drbd-utils e2fsprogs postgresql-15 postgresql-client-15 btrfs-progs dbus dmsetup",
    memory_mib: 1536,
    ..DEBIAN
};

/// What the kernel configurations of JetPack 5, 6 and 7 all lack.
const NOT_ON_JETSON: &str = "nft_ct nft_fib_ipv4 nft_numgen nft_reject_ipv4 nft_meta_bridge wireguard sch_tbf";

const JETSON: Profile = Profile { architectures: &[Arch::Arm64, Arch::Amd64], packages: "iptables", ..DEBIAN };
const SERVER: Profile = Profile { architectures: &[Arch::Amd64, Arch::Arm64], ..DEBIAN };

pub(super) const PROFILES: &[Profile] = &[
    Profile { name: "linux-5.10", kernel_suite: "bullseye", ..SERVER },
    Profile {
        name: "jetpack-5",
        kernel_suite: "bullseye",
        removed_modules: &[NOT_ON_JETSON, "nf_tables ip_set"],
        // JetPack 5 is Ubuntu 20.04, which has cgroup v1.
        kernel_options: "systemd.unified_cgroup_hierarchy=0",
        ..JETSON
    },
    Profile {
        name: "jetpack-6",
        removed_modules: &[
            NOT_ON_JETSON,
            "nft_nat nft_masq ip_set iptable_raw ip6table_raw ipt_rpfilter ip6t_rpfilter xt_iprange xt_owner xt_sctp",
        ],
        ..JETSON
    },
    Profile { name: "jetpack-7", removed_modules: &[NOT_ON_JETSON], ..JETSON },
    Profile { name: "raspberry-pi", memory_mib: 1024, is_small_board: true, packages: "", ..JETSON },
    // Debian 12's SELinux policy has no container types.
    Profile {
        name: "rhel",
        suite: "trixie",
        kernel_suite: "trixie",
        packages: "selinux-policy-default policycoreutils firewalld network-manager dbus udev apparmor- usr-is-merged-",
        kernel_options: "security=selinux",
        has_selinux: true,
        ..SERVER
    },
    Profile { name: "ubuntu", packages: "ufw systemd-resolved dbus udev", ..SERVER },
    Profile {
        name: "openrc",
        packages: "openrc mount systemd- systemd-sysv-",
        kernel_options: "rk_test_init=busybox",
        ..SERVER
    },
];

impl Profile {
    /// The variant for one architecture. Only arm64 has kernels with 16 KiB pages, as the Raspberry Pi 5 uses them.
    pub(super) fn on(self, arch: Arch) -> Self {
        match arch {
            Arch::Arm64 if self.is_small_board => {
                Self { kernel_suite: "trixie", kernel_package: Some("linux-image-arm64-16k"), ..self }
            }
            _ => self,
        }
    }
}
