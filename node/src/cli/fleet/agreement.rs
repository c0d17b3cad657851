//! `muster agreement`: verifies a signed price agreement offline, shows its status, or withdraws it.

use std::io::Read;
use std::path::Path;

use clap::Args;
use http::Method;
use muster_platform::error::RunError;
use muster_protocol::base::ids::AgreementId;
use muster_protocol::money::negotiation::agreement;
use muster_protocol::signing::PublicKey;

use crate::cli::common::agent_client::AgentServerArguments;
use crate::cli::common::output;
use crate::cli::print;

/// The maximum number of bytes to read from the file. A real agreement is only a few KiB.
const FILE_BYTES_MAX: u64 = 1_048_576;

#[derive(Args)]
pub(crate) struct AgreementArguments {
    /// The id of the agreement.
    #[arg(value_parser = parse_agreement_id)]
    id: AgreementId,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    server: AgentServerArguments,
}

fn parse_agreement_id(text: &str) -> Result<AgreementId, &'static str> {
    text.parse().map_err(|_| "an agreement's id is a UUID")
}

pub(crate) async fn show_status(arguments: AgreementArguments) -> Result<(), RunError> {
    request_and_print(&arguments, Method::GET, "status").await
}

pub(crate) async fn withdraw(arguments: AgreementArguments) -> Result<(), RunError> {
    request_and_print(&arguments, Method::POST, "withdraw").await
}

async fn request_and_print(
    arguments: &AgreementArguments,
    method: Method,
    action: &str,
) -> Result<(), RunError> {
    let id = arguments.id;
    let path = format!("/api/v1/agreements/{id}/{action}");
    let view = arguments.server.client()?.send(method, &path, None).await?;
    if arguments.json {
        print(&output::json_array(vec![view]));
        return Ok(());
    }

    let status = output::format_value(&view["status"]);
    if status == "unused" && !view["expires_at"].is_null() {
        let expires_at = output::format_value(&view["expires_at"]);
        print(&format!(
            "Agreement {id} is unused, and expires at {expires_at}"
        ));
    } else {
        print(&format!("Agreement {id} is {status}"));
    }
    Ok(())
}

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
