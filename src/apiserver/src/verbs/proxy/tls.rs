//! TLS to a proxied target. Its certificate is not checked: the API promises so, the target is named by address, and
//! what vouches for it is the way there.

use std::{io, net::SocketAddr, sync::Arc};

use egress::AnyServer;
use rustls::{ClientConfig, crypto::ring, pki_types::ServerName};
use tokio_rustls::TlsConnector;

use crate::plain::dial::NodeStream;

/// The stream to `target`, encrypted.
pub(super) async fn connect(stream: Box<dyn NodeStream>, target: SocketAddr) -> io::Result<Box<dyn NodeStream>> {
    let provider = Arc::new(ring::default_provider());
    let verifier = Arc::new(AnyServer(provider.clone()));
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config =
        builder.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
    let name = ServerName::from(target.ip());
    Ok(Box::new(TlsConnector::from(Arc::new(config)).connect(name, stream).await?))
}
