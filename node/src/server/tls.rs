//! Builds the TLS acceptor from the configured certificate and key.

use std::path::Path;
use std::sync::Arc;

use muster_http::connection::HTTP2;
use muster_platform::error::ConfigError;
use muster_platform::tls::{certificates, provider};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use tokio_rustls::TlsAcceptor;

use crate::config::HttpConfig;

/// A copy of the acceptor that does not offer HTTP/2.
#[must_use]
pub fn over_http1_alone(acceptor: &TlsAcceptor) -> TlsAcceptor {
    let mut server = ServerConfig::clone(acceptor.config());
    server.alpn_protocols.retain(|protocol| protocol != HTTP2);
    TlsAcceptor::from(Arc::new(server))
}

/// Loads the certificate and key, if TLS is configured. Fails if a file is unreadable or the two do not match.
pub fn acceptor(config: &HttpConfig) -> Result<Option<TlsAcceptor>, ConfigError> {
    let (Some(certificate), Some(key)) = (&config.tls_certificate, &config.tls_key) else {
        return Ok(None);
    };
    let failed = |what: &Path, error: String| ConfigError(format!("{}: {error}", what.display()));
    let chain = certificates(certificate).map_err(ConfigError)?;
    let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| failed(key, error.to_string()))?;
    let mut server = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, secret))
        .map_err(|error| failed(certificate, error.to_string()))?;
    server.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
    Ok(Some(TlsAcceptor::from(Arc::new(server))))
}
