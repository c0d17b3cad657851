//! Mutual TLS between nodes: both ends present a certificate signed by the cluster's CA.
//!
//! The CA is private to the cluster, so its signature proves membership. Addresses are not checked,
//! because they can change. A certificate that contains node names (`muster://node/NAME`, as
//! written by `muster cluster cert`) is valid only for those nodes. A certificate with the name
//! `muster://node/*`, or without node names, is valid for any node.

use std::path::Path;
use std::sync::Arc;

use muster_platform::error::{ConfigError, RunError};
use muster_platform::reloading::Reloading;
use muster_platform::tls::{certificates, load_root_store, provider};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::config::ClusterConfig;

/// Prefix of the URI that names a node in a certificate.
pub const NODE_URI: &str = "muster://node/";

/// The node name that stands for all nodes in a certificate. No real node can have this name.
pub const ANY_NODE: &str = "*";

/// The server and client sides of TLS between nodes.
#[derive(Clone)]
pub struct ClusterTls {
    pub acceptor: TlsAcceptor,
    pub connector: TlsConnector,
}

/// Reloads [`ClusterTls`] when its files change, so that certificates can be rotated without a
/// restart.
pub type Certificates = Reloading<ClusterTls>;

/// Like [`ClusterTls::load`], but also reloads the certificates when their files change.
pub fn load_certificates(config: &ClusterConfig) -> Result<Option<Arc<Certificates>>, ConfigError> {
    let (Some(ca), Some(certificate), Some(key)) = (&config.ca, &config.certificate, &config.key)
    else {
        return Ok(None);
    };

    let files = vec![ca.clone(), certificate.clone(), key.clone()];
    let config = config.clone();
    let loaded = Reloading::new("the cluster certificates", files, move || {
        ClusterTls::load(&config)
            .map_err(|error| error.0)?
            .ok_or_else(|| "no certificate is configured".to_owned())
    });
    Ok(Some(Arc::new(loaded.map_err(ConfigError)?)))
}

impl ClusterTls {
    /// Loads the certificates, if configured. Fails if a file is unreadable or the key does not
    /// match.
    pub fn load(config: &ClusterConfig) -> Result<Option<Self>, ConfigError> {
        let (Some(ca), Some(certificate), Some(key)) =
            (&config.ca, &config.certificate, &config.key)
        else {
            return Ok(None);
        };

        let file_error =
            |file: &Path, error: String| ConfigError(format!("{}: {error}", file.display()));
        let roots = Arc::new(load_root_store(ca).map_err(ConfigError)?);
        let chain = certificates(certificate).map_err(ConfigError)?;
        let private_key = PrivateKeyDer::from_pem_file(key)
            .map_err(|error| file_error(key, error.to_string()))?;
        let server = server_config(roots.clone(), chain.clone(), private_key.clone_key());
        let server = server.map_err(|error| file_error(certificate, error.to_string()))?;
        let client = client_config(roots, chain, private_key)
            .map_err(|error| file_error(certificate, error.to_string()))?;
        Ok(Some(Self {
            acceptor: TlsAcceptor::from(Arc::new(server)),
            connector: TlsConnector::from(Arc::new(client)),
        }))
    }
}

fn server_config(
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerConfig, RunError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider()).build()?;
    Ok(ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?)
}

fn client_config(
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, RunError> {
    let signatures =
        WebPkiServerVerifier::builder_with_provider(roots.clone(), provider()).build()?;
    Ok(ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ClusterCaVerifier { roots, signatures }))
        .with_client_auth_cert(chain, key)?)
}

/// Accepts any certificate signed by the cluster's CA. [`is_valid_for_node`] checks the node name
/// later.
#[derive(Debug)]
struct ClusterCaVerifier {
    roots: Arc<RootCertStore>,
    signatures: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for ClusterCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let algorithms = provider().signature_verification_algorithms.all;
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.signatures
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.supported_verify_schemes()
    }
}

/// Whether a certificate is valid for this node name.
pub fn is_valid_for_node(certificate: &CertificateDer<'_>, node: &str) -> bool {
    let Ok(certificate) = webpki::EndEntityCert::try_from(certificate) else {
        return false;
    };
    let mut nodes = certificate
        .valid_uri_names()
        .filter_map(|uri| uri.strip_prefix(NODE_URI))
        .peekable();
    nodes.peek().is_none() || nodes.any(|name| name == node || name == ANY_NODE)
}

/// Returns a TLS acceptor that rejects every client. The acceptor requires a client certificate
/// from a newly generated CA. The CA's private key is discarded, so no such certificate can exist.
pub fn reject_all_acceptor() -> Result<TlsAcceptor, RunError> {
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
    let key = KeyPair::generate()?;
    let certificate = CertificateParams::new(Vec::new())?.signed_by(&key, &authority)?;
    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone())?;
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let server = server_config(Arc::new(roots), vec![certificate.der().clone()], key)?;
    Ok(TlsAcceptor::from(Arc::new(server)))
}
