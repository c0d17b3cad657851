//! Delivers the operator token that a node generates at its first start. If the output is a
//! terminal, the token is printed. Any other output often ends up in logs that many people can
//! read, so in that case the token is written to a file.

use std::io::IsTerminal;
use std::path::Path;

use muster_platform::private_files;
use muster_protocol::agents::account::Secret;

/// The token's file in the data folder.
const TOKEN_FILE: &str = "operator-token";

/// Returns the message that announces a new token. If the output is not a terminal, the token is
/// saved in `folder` and the message names the file.
pub fn announce(token: &Secret, folder: &Path) -> String {
    if std::io::stdout().is_terminal() {
        return format!("operator token, shown this once: {}", token.reveal());
    }

    let path = folder.join(TOKEN_FILE);
    match save(token, folder) {
        Ok(()) => format!(
            "operator token: in {}, which only this user may read",
            path.display()
        ),
        Err(error) => format!(
            "operator token: the node generated a token, but could not save it in {} ({error}). Set \
             MUSTER_ADMIN_TOKEN to a token of your choice, and restart the node.",
            path.display()
        ),
    }
}

/// Describes where to find the token, without revealing it.
pub fn describe_location(folder: &Path) -> String {
    if crate::config::operator_token().is_some() {
        "operator token in MUSTER_ADMIN_TOKEN".into()
    } else if is_saved(folder) {
        format!("operator token in {}", folder.join(TOKEN_FILE).display())
    } else {
        "operator token from the first start, or restart with a new one in MUSTER_ADMIN_TOKEN"
            .into()
    }
}

/// Returns whether `folder` contains a token file.
pub fn is_saved(folder: &Path) -> bool {
    folder.join(TOKEN_FILE).exists()
}

pub(crate) fn load(folder: &Path) -> Option<String> {
    crate::config::clean_value(&std::fs::read_to_string(folder.join(TOKEN_FILE)).ok()?)
}

pub(crate) fn save(token: &Secret, folder: &Path) -> std::io::Result<()> {
    let path = &folder.join(TOKEN_FILE);
    private_files::make_folder(folder)?;

    // An existing file holds the token of an earlier store in this folder, so it can be replaced.
    if path.exists() {
        std::fs::remove_file(path)?;
    }
    private_files::write_new(path, format!("{}\n", token.reveal()).as_bytes())
}
