//! `muster agreement verify`: checking an agreement without any server.

use std::io::Read;
use std::path::Path;

use muster_platform::error::RunError;
use muster_protocol::money::negotiation::agreement;
use muster_protocol::signing::PublicKey;

/// Bytes of a file that are read: an agreement has some KiB.
const FILE_BYTES_MAX: u64 = 1_048_576;

/// Verifies the agreement in a file and describes the checks that passed.
pub fn verify(file: &Path, server_key: Option<&str>) -> Result<String, RunError> {
    let pinned = server_key.map(PublicKey::parse).transpose();
    let pinned = pinned
        .map_err(|refusal| format!("--server-key: {}", refusal.message.unwrap_or_default()))?;
    let text = read(file).map_err(|error| format!("{}: {error}", file.display()))?;
    let holds = agreement::read(&text).and_then(|document| {
        let holds = document.verify(pinned.as_ref())?;
        Ok(format!(
            "agreement {} holds:\n- {}",
            document.id,
            holds.join("\n- ")
        ))
    });
    holds.map_err(|broken| format!("the agreement failed verification: {broken}").into())
}

fn read(file: &Path) -> std::io::Result<String> {
    let reader: Box<dyn Read> = match file.to_str() {
        Some("-") => Box::new(std::io::stdin()),
        _ => Box::new(std::fs::File::open(file)?),
    };
    crate::cli::common::input::read_text(reader.take(FILE_BYTES_MAX))
}
