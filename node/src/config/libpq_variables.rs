//! Detects the environment variables that `psql` obeys, but Muster does not. An operator who relies
//! on `PGSSLMODE`, for example, would otherwise get a weaker connection without knowing it.

pub const LIBPQ_ADVICE: &str = "Put the value in store.url, or unset the variable.";

/// The variables that choose the server, or that decide how the connection is secured. The ones for
/// the password are absent, because a connection without its password fails with an explanation.
const VARIABLES: [&str; 13] = [
    "PGCHANNELBINDING",
    "PGDATABASE",
    "PGHOST",
    "PGHOSTADDR",
    "PGOPTIONS",
    "PGPORT",
    "PGSERVICE",
    "PGSSLCERT",
    "PGSSLCRL",
    "PGSSLKEY",
    "PGSSLMODE",
    "PGSSLROOTCERT",
    "PGUSER",
];

/// Returns a warning for each of the variables whose value is not in `url` anyway. Some hosting
/// platforms provide the same values in both forms.
#[must_use]
pub fn ignored_libpq_variables(url: &str, environment: &[(String, String)]) -> Vec<String> {
    environment
        .iter()
        .filter(|(name, value)| VARIABLES.contains(&name.as_str()) && !url.contains(value.as_str()))
        .map(|(name, _)| format!("{name} is set, but Muster reads only store.url."))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_variable_that_differs_from_the_url_is_reported() {
        let environment = [
            ("PGHOST", "db.test"),
            ("PGSSLMODE", "verify-full"),
            ("PGDATA", "/data"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));

        assert_eq!(
            ignored_libpq_variables("postgres://db.test/muster", &environment),
            ["PGSSLMODE is set, but Muster reads only store.url."]
        );
    }
}
