//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

/// Former items of [`crate::names`].
pub(crate) mod in_names {
    use crate::names::{Messages, dns1035_label, without_dash};

    /// The former rule for Service names: an RFC 1035 label.
    #[deprecated(note = "use `label` for Service names, or `dns1035_label`")]
    pub fn label_1035(name: &str, prefix: bool) -> Messages {
        dns1035_label(&without_dash(name, prefix))
    }
}

/// Former items of [`crate::strategy::admission`].
pub(crate) mod in_strategy_admission {
    #[deprecated(note = "moved to `strategy::policies`")]
    pub use crate::strategy::policies::{ValidatingAdmissionPolicyBindingRules, ValidatingAdmissionPolicyRules};
}
