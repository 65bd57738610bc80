//! TLS to a proxied target. Its certificate is not checked: the API promises so, the target is named by address, and
//! what vouches for it is the way there.

use std::{io, net::SocketAddr, sync::Arc};

use egress::tls::Verifier;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;

use crate::plain::dial::NodeStream;

/// The stream to `target`, encrypted.
pub(super) async fn connect(stream: Box<dyn NodeStream>, target: SocketAddr) -> io::Result<Box<dyn NodeStream>> {
    let config = Verifier::any_certificate().into_config().map_err(io::Error::other)?;
    let name = ServerName::from(target.ip());
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}
