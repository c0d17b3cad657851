//! TLS to PostgreSQL, with libpq's levels of verification.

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

/// What the server's certificate is checked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Verify {
    /// Nothing, unless there are `roots`; then its chain.
    #[default]
    Optional,
    Chain,
    ChainAndName,
}

#[derive(Debug, Default)]
pub(super) struct Tls {
    pub verify: Verify,
    /// The setting that names the trusted certificates, and their file. Without it, the system's
    /// are trusted.
    pub roots: Option<(&'static str, PathBuf)>,
    pub revoked: Option<PathBuf>,
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub is_without_1_2: bool,
    pub is_without_1_3: bool,
    pub is_without_sni: bool,
    /// Whether the handshake comes first, without PostgreSQL's own request for it.
    pub is_direct: bool,
}

impl Tls {
    pub fn client_config(&self) -> Result<ClientConfig, String> {
        let mut config = self.with_certificates()?;
        config.enable_sni = !self.is_without_sni;
        if self.is_direct {
            config.alpn_protocols = vec![b"postgresql".to_vec()];
        }
        Ok(config)
    }

    fn with_certificates(&self) -> Result<ClientConfig, String> {
        let versions = [(&TLS12, self.is_without_1_2), (&TLS13, self.is_without_1_3)];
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

        // Avoids `with_client_auth_cert`, which cannot read a certificate of X.509 version 1.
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

    fn verifier(&self) -> Result<Verifier, String> {
        let provider = tls::provider();
        let checks_name = self.verify == Verify::ChainAndName;
        let trusted = match &self.roots {
            Some((setting, file)) => {
                tls::certificates(file).map_err(|problem| format!("{setting}: {problem}"))?
            }
            None if self.verify == Verify::Optional => {
                return Ok(Verifier {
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

        Ok(Verifier {
            provider,
            chain: Some(chain),
            trusted,
            checks_name,
        })
    }
}

#[derive(Debug)]
struct Verifier {
    provider: Arc<CryptoProvider>,
    /// `None` accepts any certificate.
    chain: Option<Arc<WebPkiServerVerifier>>,
    trusted: Vec<CertificateDer<'static>>,
    checks_name: bool,
}

fn parsed(certificate: &CertificateDer<'_>) -> Result<Certificate, Error> {
    Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding.into())
}

/// Read here, because rustls reads only certificates of X.509 version 3.
fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let key = parsed(certificate)?
        .tbs_certificate
        .subject_public_key_info
        .to_der();
    key.map(Into::into)
        .map_err(|_| CertificateError::BadEncoding.into())
}

/// As in libpq, the common name counts if the certificate has no alternative names.
fn has_name(certificate: &Certificate, host: &ServerName<'_>) -> bool {
    let host = host.to_str();
    let is_host = |name: &str| {
        let parent = || host.split_once('.').map(|(_, parent)| parent);
        name.eq_ignore_ascii_case(&host)
            || name
                .strip_prefix("*.")
                .zip(parent())
                .is_some_and(|(a, b)| a.eq_ignore_ascii_case(b))
    };

    match certificate.tbs_certificate.get::<SubjectAltName>() {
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
            let parts = certificate
                .tbs_certificate
                .subject
                .0
                .iter()
                .flat_map(|part| part.0.iter());
            parts
                .filter(|part| part.oid == COMMON_NAME)
                .any(|part| std::str::from_utf8(part.value.value()).is_ok_and(is_host))
        }
        Err(_) => false,
    }
}

impl ServerCertVerifier for Verifier {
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

        let certificate = parsed(end_entity)?;
        // The name is checked last, so this error vouches for the chain.
        let is_of_name = matches!(
            error,
            Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
            )
        );

        // PostgreSQL's manual makes a self-signed certificate that is its own authority, which
        // rustls rejects.
        let validity = certificate.tbs_certificate.validity;
        let valid = validity.not_before.to_unix_duration().as_secs()
            ..=validity.not_after.to_unix_duration().as_secs();
        let is_trusted = self.trusted.contains(end_entity) && valid.contains(&now.as_secs());
        match (
            is_of_name || is_trusted,
            !self.checks_name || has_name(&certificate, host),
        ) {
            (true, true) => Ok(ServerCertVerified::assertion()),
            (true, false) if !is_of_name => Err(CertificateError::NotValidForName.into()),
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
