//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `apiserver::external_auth`")]
pub mod sign_in {
    pub use crate::external_auth::*;

    #[deprecated(note = "use `apiserver::external_auth::ExternalAuthConfig`")]
    pub use crate::external_auth::ExternalAuthConfig as SignIn;
    #[deprecated(note = "use `apiserver::external_auth::ExternalAuthError`")]
    pub use crate::external_auth::ExternalAuthError as SignInError;
}

/// Former names of methods and associated constants.
mod methods {
    use crate::ApiServer;
    use crate::AuditPolicy;
    use crate::AuditPolicyError;
    use crate::EncryptionConfiguration;
    use crate::Exclusions;
    use crate::external_auth::ExternalAuthConfig;
    use crate::external_auth::ExternalAuthError;

    impl AuditPolicy {
        #[deprecated(note = "use `built_in`")]
        pub fn usual() -> Result<AuditPolicy, AuditPolicyError> {
            Self::built_in()
        }
    }

    impl EncryptionConfiguration {
        #[deprecated(note = "use `covers_secrets`")]
        pub fn is_about_secrets(&self) -> bool {
            self.covers_secrets()
        }

        #[deprecated(note = "use `fingerprints`")]
        pub fn prints(&self) -> Vec<String> {
            self.fingerprints()
        }
    }

    impl Exclusions {
        #[deprecated(note = "use `wait_until_excluded`")]
        pub async fn reached(&self, node: &str) {
            self.wait_until_excluded(node).await
        }
    }

    impl ApiServer {
        #[deprecated(note = "use `set_front_proxy_certificate`")]
        pub fn introduce(&self, certificate: String, key: String) {
            self.set_front_proxy_certificate(certificate, key)
        }

        #[deprecated(note = "use `configure_external_auth`")]
        pub fn sign_in(&self, external_auth: &ExternalAuthConfig) -> Result<(), ExternalAuthError> {
            self.configure_external_auth(external_auth)
        }
    }
}
