//! TLS to a proxy target. As the Kubernetes API specifies, the certificate is not verified: the target is identified by
//! address, and only the network path to it is trusted.

use std::{io, net::SocketAddr, sync::Arc};

use egress::tls::Verifier;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;

use crate::support::dial::NodeStream;

/// Wraps the stream to `target` in TLS.
pub(super) async fn connect(stream: Box<dyn NodeStream>, target: SocketAddr) -> io::Result<Box<dyn NodeStream>> {
    let config = Verifier::any_certificate().into_config().map_err(io::Error::other)?;
    let name = ServerName::from(target.ip());
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}
