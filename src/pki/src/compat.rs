//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `pki::ca_rotation`")]
pub use crate::ca_rotation as succession;

/// Former items of [`crate::request`].
pub(crate) mod in_request {
    #[deprecated(note = "use `pki::request::validation_error`")]
    pub use crate::request::validation_error as fault;
}
