//! Saves the files that a task produced in `muster run`, or finds their URLs.

use std::path::{Path, PathBuf};

use muster_agents::Client;
use muster_agents::client::File;

use crate::cli::RunError;
use crate::cli::common::output;

/// File systems allow 255 bytes in a name. This limit leaves space for a numeric suffix.
const NAME_BYTES_MAX: usize = 200;

/// Sanitizes a file name that the worker chose. The worker must not be able to write outside the
/// folder or to create a hidden file.
fn safe_name(name: &str) -> String {
    let name = name.replace(
        |letter: char| letter.is_control() || "/\\".contains(letter),
        "_",
    );

    // A long name is shortened at the start, to preserve its extension.
    let name = name[name.ceil_char_boundary(name.len().saturating_sub(NAME_BYTES_MAX))..]
        .trim_start_matches(['.', ' ']);
    if name.is_empty() {
        "file".into()
    } else {
        name.into()
    }
}

/// Returns a path in `folder` that does not exist yet, by adding a number to `name` if necessary.
fn unused_path(folder: &Path, name: &str) -> PathBuf {
    let (stem, extension) = name.rfind('.').map_or((name, ""), |dot| name.split_at(dot));
    let mut path = folder.join(name);
    let mut number = 1;
    while path.symlink_metadata().is_ok() {
        number += 1;
        path = folder.join(format!("{stem}-{number}{extension}"));
    }
    path
}

/// Returns a line that says where the file is.
pub(crate) async fn save_or_link(
    client: &Client,
    file: &File,
    folder: Option<&Path>,
) -> Result<String, RunError> {
    let is_stored = file.url.starts_with("muster:file:");
    let is_inline = file.url.starts_with("data:");
    let name = safe_name(&file.name);

    let message = match folder {
        Some(folder) if is_stored || is_inline => {
            std::fs::create_dir_all(folder)?;
            let path = unused_path(folder, &name);
            Box::pin(client.download(file, &path)).await?;
            format!("Saved {}", path.display())
        }
        _ if is_stored => format!("File {name}: {}", Box::pin(client.file_url(file)).await?),
        _ if is_inline => {
            format!("File {name} was not saved. Use --save-to FOLDER to save files.")
        }
        _ => format!("File {name}: {}", file.url),
    };
    Ok(output::escape_for_terminal(&message).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_file_stays_in_its_folder_and_replaces_none() {
        assert_eq!(
            ["../../a\nb.txt", ".env", "..", "Grüße.pdf"].map(safe_name),
            ["_.._a_b.txt", "env", "file", "Grüße.pdf"]
        );
        assert_eq!(
            safe_name(&format!("{}.pdf", "ü".repeat(300))),
            format!("{}.pdf", "ü".repeat(98))
        );

        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("a.txt"), "").unwrap();
        assert_eq!(
            unused_path(folder.path(), "a.txt"),
            folder.path().join("a-2.txt")
        );
    }
}
