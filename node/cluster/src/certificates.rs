//! `muster cluster cert`: creates the cluster's certificate authority (CA) and node certificates.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use muster_platform::error::RunError;
use muster_platform::private_files;
use muster_protocol::base::node_key::is_valid_name;
use muster_protocol::base::time::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};

use super::tls::{ANY_NODE, NODE_URI};

/// Validity of the CA certificate.
const AUTHORITY_DAYS: i64 = 3_650;
/// Validity of a node certificate.
const NODE_DAYS: i64 = 1_825;
/// Certificates are backdated by this much, so that nodes whose clocks are behind accept them.
const BACKDATED_DAYS: i64 = 1;
const DAY_MS: i64 = 86_400_000;
/// The name of the certificate that all nodes share, and of its files.
const SHARED_NAME: &str = "nodes";

/// Options of `muster cluster cert`.
#[derive(Args)]
pub struct CertificateArguments {
    /// The output folder. If the folder already contains a certificate authority (CA), that CA signs the new
    /// certificates.
    folder: PathBuf,
    /// The node's name, as set in `cluster.node`. Repeat the flag or separate several names with commas.
    #[arg(long, required_unless_present = "all_nodes", value_delimiter = ',')]
    node: Vec<String>,
    /// Create one certificate, `nodes.pem`, that is valid for any node name.
    #[arg(long, conflicts_with = "node")]
    all_nodes: bool,
    /// An extra DNS name or IP address to include in the certificates. Repeat the flag or separate values with commas.
    #[arg(long, value_delimiter = ',')]
    san: Vec<String>,
}

/// Writes the files and returns a summary for the operator.
///
/// Fails if a name is invalid, a file already exists or cannot be written, or the CA key is
/// unreadable.
pub fn create_certificates(
    arguments: &CertificateArguments,
    now: Timestamp,
) -> Result<String, RunError> {
    let CertificateArguments {
        folder,
        node: nodes,
        all_nodes,
        san,
    } = arguments;

    for node in nodes {
        if !is_valid_name(node) || node == "ca" {
            return Err(format!(
                "--node {node:?}: a node name must have 1 to 128 letters, digits, '.', '-' or '_', and \
                 must not be \"ca\""
            )
            .into());
        }
    }

    let mut files = Vec::new();
    if *all_nodes {
        files.push(NodeFiles::new(folder, SHARED_NAME, ANY_NODE));
    } else {
        for node in nodes {
            files.push(NodeFiles::new(folder, node, node));
        }
    }

    if let Some(existing) = files
        .iter()
        .flat_map(|files| [&files.certificate, &files.key])
        .find(|path| path.exists())
    {
        return Err(format!(
            "{} already exists and was not overwritten. Delete the file to replace it.",
            existing.display()
        )
        .into());
    }

    std::fs::create_dir_all(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let ca = folder.join("ca.pem");
    let ca_key = folder.join("ca-key.pem");
    let parameters = authority_parameters(now)?;
    let key =
        match std::fs::read_to_string(&ca_key) {
            Ok(pem) if ca.exists() => {
                KeyPair::from_pem(&pem).map_err(|error| format!("{}: {error}", ca_key.display()))?
            }
            Ok(_) => return Err(format!(
                "{} exists, but {} is missing. Restore the missing file, or use an empty folder to create a \
             new CA.",
                ca_key.display(),
                ca.display()
            )
            .into()),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let key = KeyPair::generate()?;
                write_private_file(&ca_key, &key.serialize_pem())?;
                write_private_file(&ca, &parameters.self_signed(&key)?.pem())?;
                key
            }
            Err(error) => return Err(format!("{}: {error}", ca_key.display()).into()),
        };

    // Rebuild the CA's issuer data from its fixed parameters and its key, instead of parsing
    // `ca.pem`. A certificate identifies its issuer only by name and key. Both are the same on
    // every run, so new certificates still verify against the existing `ca.pem`.
    let issuer = Issuer::new(parameters, key);
    for node_files in &files {
        let key = KeyPair::generate()?;
        let certificate = node_parameters(node_files, san, now)?.signed_by(&key, &issuer)?;
        write_private_file(&node_files.key, &key.serialize_pem())?;
        write_private_file(&node_files.certificate, &certificate.pem())?;
    }

    Ok(operator_instructions(&ca, &ca_key, &files))
}

/// One certificate to create, and the paths of its files.
struct NodeFiles<'a> {
    name: &'a str,
    /// The node name for which the certificate is valid, or [`ANY_NODE`].
    node: &'a str,
    certificate: PathBuf,
    key: PathBuf,
}

impl<'a> NodeFiles<'a> {
    fn new(folder: &Path, name: &'a str, node: &'a str) -> Self {
        Self {
            name,
            node,
            certificate: folder.join(format!("{name}.pem")),
            key: folder.join(format!("{name}-key.pem")),
        }
    }
}

fn operator_instructions(ca: &Path, ca_key: &Path, files: &[NodeFiles<'_>]) -> String {
    let mut text = format!(
        "Copy {} to every node. Keep {} secret, because anyone with this key can add a node to the \
         cluster.\n",
        ca.display(),
        ca_key.display()
    );

    for NodeFiles {
        name,
        node,
        certificate,
        key,
    } in files
    {
        if *node == ANY_NODE {
            text += "\nevery node:\n  [cluster]\n";
        } else {
            text += &format!("\nnode {name}:\n  [cluster]\n  node = {name:?}\n");
        }
        text += &format!("  ca = {ca:?}\n  certificate = {certificate:?}\n  key = {key:?}\n");
    }

    text
}

fn authority_parameters(now: Timestamp) -> Result<CertificateParams, RunError> {
    let mut parameters = base_parameters("Muster cluster authority", now, AUTHORITY_DAYS)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(parameters)
}

fn node_parameters(
    files: &NodeFiles<'_>,
    extra_names: &[String],
    now: Timestamp,
) -> Result<CertificateParams, RunError> {
    let mut parameters = base_parameters(files.name, now, NODE_DAYS)?;
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];

    // A node acts both as a TLS client and as a TLS server.
    parameters.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    parameters.use_authority_key_identifier_extension = true;

    let node = files.node;
    let uri = SanType::URI(format!("{NODE_URI}{node}").try_into()?);
    parameters.subject_alt_names.push(uri);
    if node != ANY_NODE {
        let dns_name = SanType::DnsName(node.try_into()?);
        parameters.subject_alt_names.push(dns_name);
    }

    for name in extra_names {
        parameters
            .subject_alt_names
            .push(match name.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(name.as_str().try_into()?),
            });
    }

    Ok(parameters)
}

fn base_parameters(name: &str, now: Timestamp, days: i64) -> Result<CertificateParams, RunError> {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    let date = |at: Timestamp| -> Result<_, RunError> {
        let mut text = Vec::new();
        at.write_iso(&mut text);
        let text = String::from_utf8(text)?;
        let mut fields = text.splitn(3, '-');
        let mut field = |length: usize| {
            fields
                .next()
                .and_then(|field| field.get(..length))
                .ok_or("the system clock did not return a valid date. Set the clock and try again.")
        };

        Ok(rcgen::date_time_ymd(
            field(4)?.parse()?,
            field(2)?.parse()?,
            field(2)?.parse()?,
        ))
    };
    parameters.not_before = date(now.plus_ms(-BACKDATED_DAYS * DAY_MS))?;
    parameters.not_after = date(now.plus_ms(days * DAY_MS))?;
    Ok(parameters)
}

/// Creates a file with owner-only permissions.
fn write_private_file(path: &Path, text: &str) -> Result<(), RunError> {
    let written = private_files::write_new(path, text.as_bytes());
    written.map_err(|error| format!("{}: {error}", path.display()).into())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::super::tls::{ClusterTls, is_valid_for_node};
    use super::*;
    use crate::config::ClusterConfig;

    fn arguments(folder: &Path, node: &[&str]) -> CertificateArguments {
        CertificateArguments {
            folder: folder.to_owned(),
            node: node.iter().map(|&name| name.to_owned()).collect(),
            all_nodes: false,
            san: vec!["muster.example".to_owned(), "10.0.0.1".to_owned()],
        }
    }

    #[test]
    fn files_are_private_never_overwritten_and_the_authority_signs_again() {
        let folder = tempfile::tempdir().unwrap();
        let now = Timestamp::from_unix_ms(1_764_000_000_000);
        let said = create_certificates(&arguments(folder.path(), &["a", "b_1"]), now).unwrap();
        assert!(
            said.contains("ca-key.pem") && said.contains("node = \"b_1\""),
            "{said}"
        );

        let ca = std::fs::read(folder.path().join("ca.pem")).unwrap();
        let error = create_certificates(&arguments(folder.path(), &["c", "a"]), now)
            .unwrap_err()
            .to_string();
        assert!(error.contains("a.pem"), "{error}");
        assert!(!folder.path().join("c.pem").exists(), "all or nothing");
        create_certificates(&arguments(folder.path(), &["c"]), now).unwrap();
        assert_eq!(std::fs::read(folder.path().join("ca.pem")).unwrap(), ca);

        let mut files = 0;
        for entry in std::fs::read_dir(folder.path()).unwrap() {
            assert_eq!(
                entry.unwrap().metadata().unwrap().permissions().mode() & 0o777,
                0o600
            );
            files += 1;
        }

        assert_eq!(files, 8);
        assert!(create_certificates(&arguments(folder.path(), &["ca"]), now).is_err());
        assert!(create_certificates(&arguments(folder.path(), &["a/b"]), now).is_err());
    }

    #[test]
    fn a_shared_certificate_is_valid_for_any_node() {
        let folder = tempfile::tempdir().unwrap();
        let arguments = CertificateArguments {
            all_nodes: true,
            ..arguments(folder.path(), &[])
        };
        create_certificates(&arguments, Timestamp::from_unix_ms(1_764_000_000_000)).unwrap();

        let certificate = CertificateDer::from_pem_file(folder.path().join("nodes.pem")).unwrap();
        assert!(is_valid_for_node(&certificate, "a") && is_valid_for_node(&certificate, "b"));
        let parsed = webpki::EndEntityCert::try_from(&certificate).unwrap();
        let uris: Vec<_> = parsed.valid_uri_names().collect();
        assert_eq!(uris, ["muster://node/*"]);
    }

    #[test]
    fn a_certificate_stands_for_the_node_it_names_and_is_taken_by_both_ends() {
        let folder = tempfile::tempdir().unwrap();
        let now = muster_platform::system_clock::environment().now();
        create_certificates(&arguments(folder.path(), &["a"]), now).unwrap();
        let certificate = CertificateDer::from_pem_file(folder.path().join("a.pem")).unwrap();
        assert!(is_valid_for_node(&certificate, "a") && !is_valid_for_node(&certificate, "b"));
        let shared = rcgen::generate_simple_self_signed(["muster".to_owned()]).unwrap();
        assert!(
            is_valid_for_node(shared.cert.der(), "a") && is_valid_for_node(shared.cert.der(), "b")
        );

        let config = ClusterConfig {
            ca: Some(folder.path().join("ca.pem")),
            certificate: Some(folder.path().join("a.pem")),
            key: Some(folder.path().join("a-key.pem")),
            ..ClusterConfig::default()
        };
        assert!(ClusterTls::load(&config).unwrap().is_some());

        let misfit = ClusterConfig {
            key: Some(folder.path().join("ca-key.pem")),
            ..config
        };
        assert!(ClusterTls::load(&misfit).is_err());
    }
}
