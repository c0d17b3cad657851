//! Looks up passwords in a PostgreSQL password file, whose lines have the form
//! `host:port:database:user:password`.

use std::path::Path;
use std::sync::Arc;

use tokio_postgres::Config;
use tokio_postgres::config::Host;

const DEFAULT_PORT: u16 = 5_432;
const FIELD_COUNT: usize = 5;

/// The contents of a password file. The type does not implement `Debug`, because it holds
/// passwords.
#[derive(Clone, Default)]
pub struct PasswordFile(Arc<str>);

impl PasswordFile {
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        match std::fs::read_to_string(path) {
            Ok(lines) => Ok(Self(lines.into())),
            Err(error) => Err(format!("store.url: passfile: {error}")),
        }
    }

    /// Returns the password in the first line that matches the first host of `config`.
    pub(super) fn find_password(&self, config: &Config) -> Option<String> {
        // A line names a Unix socket either by its folder or as `localhost`.
        let host_names = match config.get_hosts().first()? {
            Host::Tcp(name) => vec![name.as_str()],
            Host::Unix(folder) => vec!["localhost", folder.to_str().unwrap_or("localhost")],
        };
        let port = config
            .get_ports()
            .first()
            .unwrap_or(&DEFAULT_PORT)
            .to_string();
        let user = config.get_user()?;
        let database = config.get_dbname().unwrap_or(user);

        let matches = |field: &str, expected: &str| field == "*" || field == expected;
        for line in self.0.lines() {
            let Some([line_host, line_port, line_database, line_user, password]) =
                split_fields(line)
            else {
                continue;
            };

            if host_names.iter().any(|name| matches(&line_host, name))
                && matches(&line_port, &port)
                && matches(&line_database, database)
                && matches(&line_user, user)
            {
                return Some(password);
            }
        }

        None
    }
}

/// Splits a line at its colons. A backslash escapes the next character.
fn split_fields(line: &str) -> Option<[String; FIELD_COUNT]> {
    let mut fields = vec![String::new()];
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            ':' if fields.len() < FIELD_COUNT => fields.push(String::new()),
            '\\' => fields.last_mut()?.extend(characters.next()),
            _ => fields.last_mut()?.push(character),
        }
    }

    fields.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_has_the_password() {
        let lines = [
            "# comment",
            "other:*:*:*:no",
            r"db:5432:*:me:a\:b:c",
            "db:6543:app:me:by port",
            r"\:\:1:*:*:*:ipv6",
            "/run/pg:*:*:*:by folder",
            "localhost:*:*:*:local",
            "*:*:*:me:later",
        ];
        let file = PasswordFile(lines.join("\n").into());

        for (url, password) in [
            ("postgres://me@db/app", Some("a:b:c")),
            ("postgres://me@db:6543/app", Some("by port")),
            ("postgres://me@db:6543/else", Some("later")),
            ("postgres://me@[::1]/app", Some("ipv6")),
            ("postgres://me@%2Frun%2Fpg/app", Some("by folder")),
            ("postgres://me@%2Ftmp/app", Some("local")),
            ("postgres://you@db/app", None),
        ] {
            let found = file.find_password(&url.parse().unwrap());
            assert_eq!(found.as_deref(), password, "{url}");
        }
    }
}
