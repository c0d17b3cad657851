//! Detects the environment variables that `psql` obeys, but Muster does not. An operator who relies
//! on `PGSSLMODE`, for example, would otherwise get a weaker connection without knowing it.

pub const LIBPQ_ADVICE: &str = "Put the value in store.url, or unset the variable.";

/// The variables that choose the server, or that decide how the connection is secured. The ones for
/// the password are absent, because a connection without its password fails with an explanation.
///
/// Each has the text that precedes its value in a connection string, if there is only one such text.
const VARIABLES: [(&str, &str); 13] = [
    ("PGCHANNELBINDING", "channel_binding="),
    ("PGDATABASE", ""),
    ("PGHOST", ""),
    ("PGHOSTADDR", ""),
    ("PGOPTIONS", "options="),
    ("PGPORT", ""),
    ("PGSERVICE", "service="),
    ("PGSSLCERT", "sslcert="),
    ("PGSSLCRL", "sslcrl="),
    ("PGSSLKEY", "sslkey="),
    ("PGSSLMODE", "sslmode="),
    ("PGSSLROOTCERT", "sslrootcert="),
    ("PGUSER", ""),
];

/// Returns a warning for each of the variables whose value is not in `url` anyway. Some hosting
/// platforms provide the same values in both forms.
#[must_use]
pub fn ignored_libpq_variables(url: &str, environment: &[(String, String)]) -> Vec<String> {
    // The scheme must not count, because `postgres` is also a common name for users and databases.
    let settings = url.split_once("://").map_or(url, |(_, rest)| rest);

    let mut warnings = Vec::new();
    for (name, value) in environment {
        let Some((_, prefix)) = VARIABLES.iter().find(|(known, _)| *known == name.as_str()) else {
            continue;
        };
        if !value.is_empty() && !settings.contains(&format!("{prefix}{value}")) {
            warnings.push(format!("{name} is set, but Muster reads only store.url."));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_variable_that_differs_from_the_url_is_reported() {
        let environment = [
            ("PGHOST", "db.test"),
            ("PGSSLMODE", "require"),
            ("PGDATA", "/data"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));

        assert_eq!(
            ignored_libpq_variables(
                "postgres://db.test/muster?channel_binding=require",
                &environment
            ),
            ["PGSSLMODE is set, but Muster reads only store.url."]
        );
    }
}
