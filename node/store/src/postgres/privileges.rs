//! Turns PostgreSQL permission errors into advice on what to grant.

use muster_actors::ports::store::StoreError;
use tokio_postgres::Config;

/// SQLSTATE `insufficient_privilege`, as [`crate::sql::failure`] appends it to a message.
const DENIED: &str = "(42501)";

/// Adds the required grants to a permission error. Other errors are unchanged.
pub fn explained(error: StoreError, config: &Config) -> StoreError {
    match error {
        StoreError::Unavailable(text) if text.ends_with(DENIED) => {
            let role = config.get_user().unwrap_or("the node's role");
            let advice = advice(&text, role, config.get_dbname().unwrap_or(role));
            StoreError::Unavailable(format!("{text}: {advice}"))
        }
        error => error,
    }
}

fn advice(text: &str, role: &str, database: &str) -> String {
    let quoted = |name: &str| format!("\"{}\"", name.replace('"', "\"\""));
    let (role, in_database) = (quoted(role), quoted(database));
    let message = text.trim_end_matches(DENIED).trim_end();
    if message.contains("database") {
        return format!("its owner has to run GRANT CONNECT ON DATABASE {in_database} TO {role}");
    }
    if message.contains("owner") {
        return format!(
            "the tables belong to another role; it has to start the node after an update, or an administrator has to run, in \
             the database {in_database}, REASSIGN OWNED BY that role TO {role}"
        );
    }
    if message.contains("table") || message.contains("sequence") {
        return format!(
            "whoever owns the tables has to run, in the database {in_database}, GRANT ALL ON ALL TABLES IN SCHEMA public TO \
             {role}; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}"
        );
    }
    // The message may be localized; in most languages the schema name comes last.
    let schema =
        message.rsplit(' ').next().map_or("public", |name| name.trim_matches(['"', '»', '«', '„', '“']));
    format!(
        "the node makes its tables there; the owner of the database, or an administrator, has to run, in the database \
         {in_database}, GRANT USAGE, CREATE ON SCHEMA {schema} TO {role}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_names_its_grant() {
        let config: Config = "postgres://ada:secret@db/fleet".parse().unwrap();
        let cases = [
            (
                "permission denied for schema public (42501)",
                "GRANT USAGE, CREATE ON SCHEMA public TO \"ada\"",
            ),
            (
                "keine Berechtigung für Schema public (42501)",
                "GRANT USAGE, CREATE ON SCHEMA public TO \"ada\"",
            ),
            (
                "permission denied for database \"fleet\" (42501)",
                "GRANT CONNECT ON DATABASE \"fleet\" TO \"ada\"",
            ),
            (
                "permission denied for table users (42501)",
                "GRANT ALL ON ALL TABLES IN SCHEMA public TO \"ada\"",
            ),
            ("must be owner of table users (42501)", "REASSIGN OWNED BY"),
        ];
        for (text, grant) in cases {
            let said = explained(StoreError::Unavailable(text.into()), &config).to_string();
            assert!(said.contains(text) && said.contains(grant), "{said}");
        }
        let other = StoreError::Unavailable("closed".into());
        assert_eq!(explained(other.clone(), &config), other);
    }
}
