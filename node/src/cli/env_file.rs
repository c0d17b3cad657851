//! Sets variables in `./.env`, and keeps all else that is there.

use std::io::{self, Write};

use muster_agents::settings::{ENV_FILE, read_env_file, value_in};

pub(super) fn value(name: &str) -> io::Result<Option<String>> {
    Ok(value_in(&read_env_file().map_err(named)?, name).filter(|value| !value.is_empty()))
}

pub(super) fn set(variables: &[(&str, &str)]) -> io::Result<()> {
    let old = read_env_file().map_err(named)?;
    let new =
        variables.iter().fold(old.clone(), |content, (name, value)| with_variable(&content, name, value));
    if new == old { Ok(()) } else { replace(&new).map_err(named) }
}

fn named(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("./{ENV_FILE}: {error}"))
}

/// Another value stays as a comment, since it may be the only copy of a key.
fn with_variable(content: &[u8], name: &str, value: &str) -> Vec<u8> {
    if value_in(content, name).as_deref() == Some(value) {
        return content.to_vec();
    }
    let line_end = if content.contains(&b'\r') { "\r\n" } else { "\n" };
    let mut new = Vec::new();
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        if value_in(line, name).is_some() {
            new.extend(b"# ");
        }
        new.extend(line);
        if !line.ends_with(b"\n") {
            new.extend(line_end.bytes());
        }
    }
    new.extend(format!("{name}={value}{line_end}").bytes());
    new
}

/// Replaces the file atomically, so that a full disk loses nothing. Only its owner may read the new file, since it holds keys.
fn replace(content: &[u8]) -> io::Result<()> {
    let path = std::fs::canonicalize(ENV_FILE).or_else(|_| std::path::absolute(ENV_FILE))?;
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_variable_is_read_back_and_no_other_changes(content in r#"(export |[AB]|=|"|#| |\r?\n|.){0,40}"#) {
            let changed = with_variable(content.as_bytes(), "A", "new");
            prop_assert_eq!(value_in(&changed, "A"), Some("new".into()));
            prop_assert_eq!(value_in(&changed, "B"), value_in(content.as_bytes(), "B"));
            prop_assert_eq!(with_variable(&changed, "A", "new"), changed);
        }
    }
}
