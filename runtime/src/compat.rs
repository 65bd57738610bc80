//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `runtime::UserNamespacesUnavailable`")]
pub use crate::UserNamespacesUnavailable as NoOwnUsers;
#[deprecated(note = "use `runtime::block_in_place`")]
pub use crate::block_in_place as apart;
#[deprecated(note = "use `runtime::check_user_namespaces`")]
pub use crate::check_user_namespaces as own_users;
#[deprecated(note = "use `runtime::dir_tree`")]
pub use crate::dir_tree as tree;
#[deprecated(note = "use `runtime::filesystem_needs_device`")]
pub use crate::filesystem_needs_device as is_on_devices;
#[deprecated(note = "use `runtime::project_quota`")]
pub use crate::project_quota as project;

/// Former items of [`crate::dir_tree`].
pub(crate) mod in_dir_tree {
    #[deprecated(note = "use `runtime::dir_tree::remove_empty_dirs`")]
    pub use crate::dir_tree::remove_empty_dirs as remove_hollow;
}

/// Former items of [`crate::project_quota`].
pub(crate) mod in_project_quota {
    #[deprecated(note = "use `runtime::project_quota::ProjectQuotaError`")]
    pub use crate::project_quota::ProjectQuotaError as Unlimited;
}

/// Former items of [`crate::spec`].
pub(crate) mod in_spec {
    #[deprecated(note = "use `runtime::spec::DeviceOverrides`")]
    pub use crate::spec::DeviceOverrides as StatedNode;
}

/// Former names of methods and associated constants.
mod methods {
    use crate::Runtime;
    use crate::dir_tree::Entry;
    use crate::images::Rewrite;
    use crate::spec::ContainerId;
    use std::io;

    impl Entry<'_> {
        #[deprecated(note = "use `is_dir`")]
        pub fn is_folder(&self) -> io::Result<bool> {
            self.is_dir()
        }
    }

    impl Rewrite {
        #[deprecated(note = "use `undefined_group`")]
        pub fn lost_group(&self) -> Option<&str> {
            self.undefined_group()
        }
    }

    impl Runtime {
        #[deprecated(note = "use `remove_writable_layer`")]
        pub async fn shed_files(&self, id: &ContainerId) -> Result<(), crate::RuntimeError> {
            self.remove_writable_layer(id).await
        }
    }
}
