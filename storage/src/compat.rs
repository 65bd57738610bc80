//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

pub(crate) mod in_etcd;

/// Former items of [`crate::etcd::client`].
pub(crate) mod in_etcd_client {
    #[deprecated(note = "use `storage::etcd::client::RequestStream`")]
    pub use crate::etcd::client::RequestStream as Asking;
    #[deprecated(note = "use `storage::etcd::client::ResponseStream`")]
    pub use crate::etcd::client::ResponseStream as Answers;
}
