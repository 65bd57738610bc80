//! Names and types of earlier releases. The modules that had them re-export them. New code must not use them.

mod options;
mod table;

pub use self::options::Options;
pub use self::table::{Route, Table, patterns_of};

/// Former names of methods and associated constants.
mod methods {
    use crate::Certificate;
    use crate::CertificateError;
    use crate::Proxy;
    use crate::ProxyListener;
    use rustls::RootCertStore;
    use std::io;
    use std::net::SocketAddr;

    impl Proxy {
        #[deprecated(note = "use `with_system_roots`")]
        pub fn believing(self, system: fn() -> RootCertStore) -> Self {
            self.with_system_roots(system)
        }

        #[deprecated(note = "use `open_dedicated`")]
        pub async fn open_apart(&self, address: SocketAddr, secure: bool) -> io::Result<ProxyListener> {
            self.open_dedicated(address, secure).await
        }
    }

    impl Certificate {
        #[deprecated(note = "use `uncovered_hosts`")]
        pub fn strange_hosts(&self) -> Result<Vec<&str>, CertificateError> {
            self.uncovered_hosts()
        }
    }
}
