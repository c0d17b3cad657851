//! `muster agreement verify`: verifies a signed price agreement offline.

use std::io::Read;
use std::path::Path;

use muster_platform::error::RunError;
use muster_protocol::money::negotiation::agreement;
use muster_protocol::signing::PublicKey;

/// The maximum number of bytes to read from the file. A real agreement is only a few KiB.
const FILE_BYTES_MAX: u64 = 1_048_576;

/// Verifies the agreement in a file and describes the checks that passed.
pub fn verify(file: &Path, server_key: Option<&str>) -> Result<String, RunError> {
    let pinned_key = server_key
        .map(PublicKey::parse)
        .transpose()
        .map_err(|refusal| format!("--server-key: {}", refusal.message.unwrap_or_default()))?;
    let text = read_file_or_stdin(file).map_err(|error| format!("{}: {error}", file.display()))?;

    let report = agreement::parse_agreement(&text).and_then(|document| {
        let passed_checks = document.verify(pinned_key.as_ref())?;
        Ok(format!(
            "agreement {} holds:\n- {}",
            document.id,
            passed_checks.join("\n- ")
        ))
    });
    report.map_err(|error| format!("the agreement failed verification: {error}").into())
}

fn read_file_or_stdin(file: &Path) -> std::io::Result<String> {
    let reader: Box<dyn Read> = match file.to_str() {
        Some("-") => Box::new(std::io::stdin()),
        _ => Box::new(std::fs::File::open(file)?),
    };
    crate::cli::common::input::read_text(reader.take(FILE_BYTES_MAX))
}
