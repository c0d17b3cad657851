//! Builds the TLS acceptor from the configured certificate and key.

use std::path::Path;
use std::sync::Arc;

use muster_http::connection::HTTP2;
use muster_platform::error::ConfigError;
use muster_platform::reloading::Reloading;
use muster_platform::tls::{certificates, provider};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

use crate::config::HttpConfig;

/// A copy of the acceptor that does not offer HTTP/2.
#[must_use]
pub fn without_http2(acceptor: &TlsAcceptor) -> TlsAcceptor {
    let mut server = ServerConfig::clone(acceptor.config());
    server.alpn_protocols.retain(|protocol| protocol != HTTP2);
    TlsAcceptor::from(Arc::new(server))
}

/// Gives each handshake the latest certificate, which is reloaded when its files change.
#[derive(Debug)]
struct CurrentCertificate(Reloading<Arc<CertifiedKey>>);

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.current())
    }
}

fn load(certificate: &Path, key: &Path) -> Result<Arc<CertifiedKey>, String> {
    let chain = certificates(certificate)?;
    let secret =
        PrivateKeyDer::from_pem_file(key).map_err(|error| format!("{}: {error}", key.display()))?;
    let certified = CertifiedKey::from_der(chain, secret, &provider());
    certified
        .map(Arc::new)
        .map_err(|error| format!("{}: {error}", certificate.display()))
}

/// Loads the certificate and key, if TLS is configured. Fails if a file is unreadable or the two do
/// not match.
pub fn acceptor(config: &HttpConfig) -> Result<Option<TlsAcceptor>, ConfigError> {
    let (Some(certificate), Some(key)) = (&config.tls_certificate, &config.tls_key) else {
        return Ok(None);
    };

    let certificate = certificate.clone();
    let key = key.clone();
    let files = vec![certificate.clone(), key.clone()];
    let current = Reloading::new("the HTTP certificate", files, move || {
        load(&certificate, &key)
    });
    let mut server = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| ConfigError(error.to_string()))?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(CurrentCertificate(current.map_err(ConfigError)?)));
    server.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
    Ok(Some(TlsAcceptor::from(Arc::new(server))))
}
