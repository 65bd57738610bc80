//! Real containers on this machine: images are made here from Debian's busybox-static, shims are `rk-shim-test`.

#![expect(clippy::unwrap_used, reason = "a failed step of a test ends it")]
#![expect(clippy::disallowed_methods, reason = "the tests own their files")]

mod archive_bombs;
mod compat_32bit;
mod confinement;
mod containers;
mod crash_recovery;
mod devices;
mod file_permissions;
mod hostile_images;
mod image;
mod image_forms;
mod limits;
mod old_kernel;
mod registry;
mod sessions;
mod support;
mod tenant_files;
mod user_namespaces;
