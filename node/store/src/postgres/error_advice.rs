//! Adds troubleshooting advice to PostgreSQL's connection and permission errors.

use tokio_postgres::config::{SslMode, SslNegotiation};

use crate::StoreError;
use crate::sql::postgres::connect::ConnectionTarget;
use crate::sql::postgres::session::quote_identifier;

// PostgreSQL error codes (SQLSTATEs), in the form in which they appear at the end of the store's
// error messages.
const DENIED: &str = "(42501)";
const NO_SCHEMA: &str = "(3F000)";
const TOO_MANY_CONNECTIONS: &str = "(53300)";

/// Appends advice to a known error. Other errors are returned unchanged.
pub fn with_advice(error: StoreError, target: &ConnectionTarget) -> StoreError {
    let StoreError::Unavailable(text) = &error else {
        return error;
    };

    let role = target.config.get_user().unwrap_or("the node's role");
    let advice = if text.ends_with(DENIED) || text.ends_with(NO_SCHEMA) {
        let schema = target
            .schema
            .as_deref()
            .filter(|schema| *schema != "public")
            .map_or_else(|| "public".into(), quote_identifier);
        permission_advice(
            text,
            role,
            target.config.get_dbname().unwrap_or(role),
            &schema,
        )
    } else if text.ends_with(TOO_MANY_CONNECTIONS) {
        "the database has no free connections. In PostgreSQL, raise the `CONNECTION LIMIT` or \
         `max_connections`. Alternatively, lower `limits.store_connections_max` on the other nodes"
            .into()
    } else if text.contains("UnknownIssuer") {
        "the server's certificate is not trusted. Find the certificate file of the issuing CA, and set \
         `sslrootcert` or `store.tls_ca` to that file"
            .into()
    } else if text.contains("UnsupportedCertVersion") {
        "the server's certificate uses X.509 version 1, but Muster needs version 3. To get version 3, \
         reissue the certificate with a `subjectAltName`. Alternatively, save the current certificate in a \
         file and set `sslrootcert` to that file"
            .into()
    } else if text.contains("TLS handshake") && target.config.get_ssl_mode() == SslMode::Prefer {
        "Muster does not fall back to an unencrypted connection. To connect without TLS, set `sslmode=disable`"
            .into()
    } else if text.contains("TLS handshake")
        && target.config.get_ssl_negotiation() == SslNegotiation::Direct
    {
        "`sslnegotiation=direct` needs PostgreSQL 17 or newer".into()
    } else if text.contains("password missing") {
        "add the password or a `passfile` parameter to `store.url`. The environment variable \
         `PGPASSWORD` is not read"
            .into()
    } else if text.contains("unsupported startup parameter") {
        "poolers such as PgBouncer do not forward this parameter, so remove it from `store.url`. To \
         select a schema, set `store.schema`"
            .into()
    } else {
        return error;
    };
    StoreError::Unavailable(format!("{text}: {advice}"))
}

fn permission_advice(text: &str, role: &str, database: &str, schema: &str) -> String {
    let role = quote_identifier(role);
    let in_database = quote_identifier(database);
    let message = text.trim_end_matches(DENIED).trim_end();
    if message.contains("database") {
        return format!(
            "ask the database's owner to run GRANT CONNECT ON DATABASE {in_database} TO {role}. For a new schema, also run CREATE SCHEMA {schema} AUTHORIZATION {role}. \
             Alternatively, run `muster migrate --grant-to ROLE` as the database's owner"
        );
    }

    if message.contains("plpgsql") {
        return format!(
            "ask an administrator to run this in the database {in_database}: GRANT USAGE ON LANGUAGE plpgsql TO {role}"
        );
    }

    if message.contains("owner") {
        return format!(
            "the tables belong to another role, and only that role can migrate them. Run `muster migrate` as \
             that role. Alternatively, ask an administrator to run this in the database {in_database}: REASSIGN OWNED \
             BY <current owner> TO {role}"
        );
    }

    if message.contains("table") || message.contains("sequence") {
        return format!(
            "run `muster migrate --grant-to ROLE` as the tables' owner, where ROLE is {role}"
        );
    }

    format!(
        "Muster needs to create tables. Run `muster migrate --grant-to ROLE` as a role that may do so. \
         Alternatively, ask the database's owner or an administrator to run this in the database \
         {in_database}: GRANT USAGE, CREATE ON SCHEMA {schema} TO {role}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_names_its_grant() {
        let settings = crate::postgres::PostgresSettings {
            url: "postgres://ada:secret@db/fleet",
            ..Default::default()
        };
        let config =
            ConnectionTarget::new(&settings, &muster_protocol::limits::Limits::default()).unwrap();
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
                "`muster migrate --grant-to ROLE` as the tables' owner, where ROLE is \"ada\"",
            ),
            ("must be owner of table users (42501)", "REASSIGN OWNED BY"),
        ];

        for (text, grant) in cases {
            let said = with_advice(StoreError::Unavailable(text.into()), &config).to_string();
            assert!(said.contains(text) && said.contains(grant), "{said}");
        }

        let other = StoreError::Unavailable("closed".into());
        assert_eq!(with_advice(other.clone(), &config), other);
    }
}
