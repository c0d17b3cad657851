//! Configures TLS for PostgreSQL connections, with the same verification levels as libpq.

use std::path::PathBuf;
use std::sync::Arc;

use muster_platform::tls;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature_with_raw_key};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName,
    SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use x509_cert::Certificate;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Encode};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

/// Which properties of the server's certificate are verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum VerifyMode {
    /// The chain is verified if `roots` is set. Otherwise, any certificate is accepted.
    #[default]
    Optional,
    Chain,
    ChainAndName,
}

#[derive(Debug, Default)]
pub(super) struct PostgresTls {
    pub verify: VerifyMode,
    /// The file of trusted certificates: the name of the setting that specified the file, and its
    /// path. If `None`, the system's certificates are trusted. With `VerifyMode::Optional`, `None`
    /// means that any certificate is accepted.
    pub roots: Option<(&'static str, PathBuf)>,
    /// The file with the certificate revocation lists.
    pub revoked: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub is_tls12_disabled: bool,
    pub is_tls13_disabled: bool,
    pub is_sni_disabled: bool,
    /// Whether the TLS handshake starts immediately, without PostgreSQL's `SSLRequest` message.
    pub is_direct: bool,
}

impl PostgresTls {
    pub fn client_config(&self) -> Result<ClientConfig, String> {
        let mut config = self.with_certificates()?;
        config.enable_sni = !self.is_sni_disabled;
        if self.is_direct {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        Ok(config)
    }

    fn with_certificates(&self) -> Result<ClientConfig, String> {
        let versions = [
            (&TLS12, self.is_tls12_disabled),
            (&TLS13, self.is_tls13_disabled),
        ];
        let versions: Vec<_> = versions
            .into_iter()
            .filter(|(_, is_without)| !is_without)
            .map(|(version, _)| version)
            .collect();
        let builder = ClientConfig::builder_with_provider(tls::provider())
            .with_protocol_versions(&versions)
            .map_err(|_| {
                "`ssl_min_protocol_version` is above `ssl_max_protocol_version`. Correct one of these \
                parameters in the database URL"
            })?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.verifier()?));

        let Some(certificate) = &self.certificate else {
            return Ok(builder.with_no_client_auth());
        };

        let chain =
            tls::certificates(certificate).map_err(|problem| format!("sslcert: {problem}"))?;
        let file = self.key.as_ref().unwrap_or(certificate);
        let key = PrivateKeyDer::from_pem_file(file).map_err(|error| {
            format!(
                "sslkey: {}: {error}. The key file must be PEM without a passphrase",
                file.display()
            )
        })?;

        // `with_client_auth_cert` is not used, because it cannot read X.509 version 1 certificates.
        let key = tls::provider()
            .key_provider
            .load_private_key(key)
            .map_err(|error| format!("sslkey: {error}"))?;
        Ok(
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(
                chain, key,
            )))),
        )
    }

    fn verifier(&self) -> Result<LibpqVerifier, String> {
        let provider = tls::provider();
        let checks_name = self.verify == VerifyMode::ChainAndName;
        let trusted = match &self.roots {
            Some((setting, file)) => {
                tls::certificates(file).map_err(|problem| format!("{setting}: {problem}"))?
            }
            None if self.verify == VerifyMode::Optional => {
                return Ok(LibpqVerifier {
                    provider,
                    chain: None,
                    trusted: Vec::new(),
                    checks_name,
                });
            }
            None => rustls_native_certs::load_native_certs().certs,
        };

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let revoked = self
            .revoked
            .iter()
            .map(|file| CertificateRevocationListDer::pem_file_iter(file)?.collect());
        let revoked: Vec<Vec<_>> = revoked
            .collect::<Result<_, _>>()
            .map_err(|error| format!("sslcrl: {error}"))?;
        let chain = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone())
            .with_crls(revoked.into_iter().flatten())
            .allow_unknown_revocation_status()
            .build()
            .map_err(|error| {
                format!(
                    "{error}. Set `sslrootcert` or `store.tls_ca` to a file that contains the CA \
                    certificates to trust"
                )
            })?;

        Ok(LibpqVerifier {
            provider,
            chain: Some(chain),
            trusted,
            checks_name,
        })
    }
}

#[derive(Debug)]
struct LibpqVerifier {
    provider: Arc<CryptoProvider>,
    /// Verifies the certificate chain. `None` accepts any certificate.
    chain: Option<Arc<WebPkiServerVerifier>>,
    trusted: Vec<CertificateDer<'static>>,
    checks_name: bool,
}

fn parse_certificate(certificate: &CertificateDer<'_>) -> Result<Certificate, Error> {
    Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding.into())
}

/// Extracts a certificate's public key. This does not use Rustls, which accepts only X.509 version
/// 3 certificates.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let key = parse_certificate(certificate)?
        .tbs_certificate()
        .subject_public_key_info()
        .to_der();
    key.map(Into::into)
        .map_err(|_| CertificateError::BadEncoding.into())
}

/// Returns whether the certificate is valid for `host`. As in libpq, the common name is used if the
/// certificate has no alternative names.
fn has_name(certificate: &Certificate, host: &ServerName<'_>) -> bool {
    let host = host.to_str();
    let is_host = |name: &str| {
        let parent = || host.split_once('.').map(|(_, parent)| parent);
        name.eq_ignore_ascii_case(&host)
            || name
                .strip_prefix("*.")
                .zip(parent())
                .is_some_and(|(suffix, parent_domain)| suffix.eq_ignore_ascii_case(parent_domain))
    };

    match certificate
        .tbs_certificate()
        .get_extension::<SubjectAltName>()
    {
        Ok(Some((_, names))) => names.0.iter().any(|name| match (name, host.parse()) {
            (GeneralName::DnsName(name), _) => is_host(name.as_str()),
            (GeneralName::IpAddress(bytes), Ok(std::net::IpAddr::V4(address))) => {
                bytes.as_bytes() == address.octets()
            }
            (GeneralName::IpAddress(bytes), Ok(std::net::IpAddr::V6(address))) => {
                bytes.as_bytes() == address.octets()
            }
            _ => false,
        }),
        Ok(None) => {
            let parts = certificate.tbs_certificate().subject().iter();
            parts
                .filter(|part| part.oid == COMMON_NAME)
                .any(|part| std::str::from_utf8(part.value.value()).is_ok_and(is_host))
        }
        Err(_) => false,
    }
}

impl ServerCertVerifier for LibpqVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(chain) = &self.chain else {
            return Ok(ServerCertVerified::assertion());
        };

        let Err(error) =
            chain.verify_server_cert(end_entity, intermediates, host, ocsp_response, now)
        else {
            return Ok(ServerCertVerified::assertion());
        };

        let certificate = parse_certificate(end_entity)?;
        // Rustls checks the name last, so a name error means that the chain is valid.
        let is_name_error = matches!(
            error,
            Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
            )
        );

        // PostgreSQL's manual shows how to create a self-signed certificate that is also its own
        // CA. Rustls rejects such a certificate, so it is checked here.
        let validity = certificate.tbs_certificate().validity();
        let validity_period = validity.not_before.to_unix_duration().as_secs()
            ..=validity.not_after.to_unix_duration().as_secs();
        let is_trusted =
            self.trusted.contains(end_entity) && validity_period.contains(&now.as_secs());

        let is_chain_valid = is_name_error || is_trusted;
        let is_name_valid = !self.checks_name || has_name(&certificate, host);
        match (is_chain_valid, is_name_valid) {
            (true, true) => Ok(ServerCertVerified::assertion()),
            (true, false) if !is_name_error => Err(CertificateError::NotValidForName.into()),
            _ => Err(error),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        let key = webpki::RawPublicKeyEntity::try_from(&key)
            .map_err(|_| CertificateError::BadEncoding)?;
        let schemes = self
            .provider
            .signature_verification_algorithms
            .mapping
            .iter();
        let mut algorithms = schemes
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, algorithms)| *algorithms);
        let is_valid = algorithms.any(|algorithm| {
            key.verify_signature(*algorithm, message, signed.signature())
                .is_ok()
        });
        if is_valid {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(
            message,
            &public_key(certificate)?,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
