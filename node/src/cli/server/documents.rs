//! Lists the generated files in `docs/`, which `muster docs` writes.

use muster_protocol::limits::Limits;

use crate::documents::{asyncapi, errors_markdown, pretty_json, settings};

/// Returns the path in the repository and the contents of each generated document.
#[must_use]
pub fn all() -> Vec<(&'static str, String)> {
    vec![
        (
            "docs/openapi.json",
            pretty_json(&crate::rest::document(&Limits::default())),
        ),
        ("docs/asyncapi.json", asyncapi()),
        ("docs/errors.md", errors_markdown()),
        ("docs/configuration.md", settings::reference()),
    ]
}

#[cfg(test)]
mod tests {
    /// What is checked in is what the code says; `muster docs` writes it.
    #[test]
    fn documents_are_up_to_date() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for (path, text) in super::all() {
            let checked_in = std::fs::read_to_string(root.join(path)).unwrap_or_default();
            assert!(
                checked_in == text,
                "{path} is out of date: run `cargo run -- docs`"
            );
        }
    }
}
