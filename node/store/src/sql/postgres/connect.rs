//! Connection settings for PostgreSQL: the URL and TLS.
//!
//! As in other PostgreSQL clients, `sslmode=require` encrypts without verifying the server, unless `store.tls_ca` is
//! set.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_platform::tls;
use muster_protocol::limits::Limits;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres_rustls::MakeRustlsConnect;

#[derive(Clone)]
pub struct Target {
    /// Address, user, password, database.
    pub config: tokio_postgres::Config,
    pub tls: MakeRustlsConnect,
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the fields, which include the password.
        f.write_str("Target")
    }
}

impl Target {
    /// Parses the settings. The URL's `sslmode` is `disable`, `prefer` (the default), `require` or `verify-full`. The
    /// server's certificate and name are verified with `verify-full`, or whenever TLS is used with `tls_ca`.
    ///
    /// Fails on invalid settings. The message never includes the URL.
    pub fn new(url: &str, tls_ca: Option<&Path>, limits: &Limits) -> StoreResult<Self> {
        let refused = |problem: &str| StoreError::Unavailable(format!("store.url: {problem}"));
        let (url, verifies) = without_verify_full(url);
        if verifies && tls_ca.is_none() {
            return Err(refused("sslmode=verify-full needs store.tls_ca, the certificates to trust"));
        }
        let mut config: tokio_postgres::Config = url.parse().map_err(|_| {
            refused("must be postgres://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=disable, prefer, require or verify-full")
        })?;
        if verifies || (tls_ca.is_some() && config.get_ssl_mode() != SslMode::Disable) {
            config.ssl_mode(SslMode::Require);
        }
        // A node cannot run on a standby, so it always connects to the primary, also after a failover.
        match config.get_target_session_attrs() {
            TargetSessionAttrs::ReadOnly => {
                return Err(refused(
                    "target_session_attrs=read-only leads to a server that takes no writes; leave it out",
                ));
            }
            _ if !url.contains("target_session_attrs=") => {
                config.target_session_attrs(TargetSessionAttrs::ReadWrite);
            }
            _ => {}
        }
        if config.get_application_name().is_none() {
            config.application_name("muster");
        }
        let statement = Duration::from_millis(limits.store_statement_timeout_ms);
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(statement);
        }
        // TCP timeouts detect a dead server; slow statements have the statement timeout. The kernel takes some of these
        // values in whole seconds.
        let silence = statement.max(Duration::from_secs(1));
        config.tcp_user_timeout(silence).keepalives_idle(silence).keepalives_interval(Duration::from_secs(1));
        Ok(Self { config, tls: MakeRustlsConnect::new(client_config(tls_ca)?) })
    }
}

/// Rewrites options that tokio-postgres does not support. Also returns whether `verify-full` was requested.
fn without_verify_full(url: &str) -> (String, bool) {
    const VERIFY: &str = "sslmode=verify-full";
    let known = url.replace(VERIFY, "sslmode=require");
    // Newer PostgreSQL clients use `primary` for this.
    (known.replace("target_session_attrs=primary", "target_session_attrs=read-write"), url.contains(VERIFY))
}

fn client_config(tls_ca: Option<&Path>) -> StoreResult<ClientConfig> {
    let provider = tls::provider();
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| StoreError::Unavailable(error.to_string()))?;
    let Some(path) = tls_ca else {
        let verifier = Arc::new(Unverified(provider));
        return Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth());
    };
    let roots =
        tls::trusted(path).map_err(|problem| StoreError::Unavailable(format!("store.tls_ca: {problem}")))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Accepts any server certificate, which is what `sslmode=require` means in PostgreSQL.
#[derive(Debug)]
struct Unverified(Arc<CryptoProvider>);

impl ServerCertVerifier for Unverified {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
