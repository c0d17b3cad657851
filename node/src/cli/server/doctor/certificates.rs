//! Checks that the HTTP and cluster certificates match their keys and are within their validity
//! periods. The cluster certificate must also be signed by the cluster's CA.

use std::path::Path;
use std::time::Duration;

use muster_platform::error::RunError;
use muster_platform::system_clock;
use muster_platform::tls::{certificates, load_root_store, provider};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error, RootCertStore};

use super::DoctorReport;
use crate::cli::common::output::format_duration;
use crate::config::Config;

const CHECK: &str = "certificates";
/// The check warns if a certificate expires within this time.
const EXPIRY_WARNING_MS: i64 = 14 * 86_400_000;

pub(super) fn check(config: &Config, report: &mut DoctorReport) {
    let Config { http, cluster, .. } = config;
    if http.tls_certificate.is_none() && cluster.certificate.is_none() {
        return report.skip(CHECK, "TLS is not configured");
    }

    let pairs = [
        (
            &http.tls_certificate,
            &http.tls_key,
            None,
            "Put a new certificate and its key in http.tls_certificate and http.tls_key.",
        ),
        (
            &cluster.certificate,
            &cluster.key,
            cluster.ca.as_deref(),
            "Create a new certificate with `muster cluster cert`, using the folder that contains the \
             cluster's CA.",
        ),
    ];

    for (certificate, key, ca, advice) in pairs {
        let (Some(certificate), Some(key)) = (certificate, key) else {
            continue;
        };

        let name = certificate.display();
        match remaining_ms(certificate, key, ca) {
            Ok(ms @ ..0) => report.fail(
                CHECK,
                format!("{name} expired {} ago", format_duration(-ms)),
                advice,
            ),
            Ok(ms @ 0..EXPIRY_WARNING_MS) => report.warn(
                CHECK,
                format!("{name} expires in {}", format_duration(ms)),
                advice,
            ),
            Ok(ms) => report.ok(
                CHECK,
                format!(
                    "{name} matches its key and expires in {}",
                    format_duration(ms)
                ),
            ),
            Err(error) => report.fail(CHECK, error, advice),
        }
    }
}

/// Returns the time until the certificate expires, which is negative if it has expired. Fails if
/// the certificate is unusable for any other reason.
fn remaining_ms(certificate: &Path, key: &Path, ca: Option<&Path>) -> Result<i64, RunError> {
    let name = certificate.display();
    let provider = provider();
    let chain = certificates(certificate)?;
    let private_key =
        PrivateKeyDer::from_pem_file(key).map_err(|error| format!("{}: {error}", key.display()))?;
    let pair = CertifiedKey::from_der(chain, private_key, &provider).map_err(|error| {
        format!(
            "the certificate {name} does not match the private key in {}: {error}",
            key.display()
        )
    })?;

    let leaf = ParsedCertificate::try_from(pair.end_entity_cert()?)?;
    let roots = ca.map_or_else(|| Ok(RootCertStore::empty()), load_root_store)?;
    let verify_at = |ms: u64| {
        let time = UnixTime::since_unix_epoch(Duration::from_millis(ms));
        let algorithms = provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, &pair.cert[1..], time, algorithms)
    };

    // rustls reveals the expiry date only in its error for an expired certificate. To get the date,
    // verify the certificate at a time far in the future. This works without a CA, because rustls
    // checks the dates before the issuer.
    let Err(Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) =
        verify_at(u64::MAX)
    else {
        return Err(
            format!("cannot read the start and expiry dates of the certificate {name}").into(),
        );
    };

    let now = system_clock::uncorrected_time();
    let remaining_ms = i64::try_from(not_after.as_secs())? * 1_000 - now.unix_ms();
    match verify_at(now.unix_ms_unsigned()) {
        Err(Error::InvalidCertificate(CertificateError::NotValidYetContext { .. })) => Err(
            format!("the certificate {name} is not valid yet, according to this machine's clock")
                .into(),
        ),
        Err(error) if ca.is_some() && remaining_ms >= 0 => Err(format!(
            "the certificate {name} could not be verified with the CA certificate in `cluster.ca`: \
                 {error}"
        )
        .into()),
        _ => Ok(remaining_ms),
    }
}
