//! Connection settings for PostgreSQL.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use muster_platform::reloading::Reloading;
use muster_protocol::limits::Limits;
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::passfile::PasswordFile;
use super::tls::{PostgresTls, VerifyMode};
use crate::{StoreError, StoreResult};

/// The `[store]` settings that concern PostgreSQL.
#[derive(Clone, Copy, Default)]
pub struct PostgresSettings<'a> {
    pub url: &'a str,
    pub tls_ca: Option<&'a Path>,
    pub schema: Option<&'a str>,
    /// Other database roles that may retain their privileges on Muster's tables.
    pub trusted_roles: &'a [String],
    /// Whether a node leaves all changes to the schema to `muster migrate`.
    pub skips_migration: bool,
}

impl PostgresSettings<'_> {
    /// Whether the database is on another machine, and its certificate would not be verified.
    #[must_use]
    pub fn skips_remote_verification(&self) -> bool {
        self.tls_ca.is_none() && super::url::skips_remote_verification(self.url)
    }
}

/// The parts of a [`ConnectionTarget`] that come from files. They are reloaded when the files
/// change, and each new connection uses the latest values.
pub struct ConnectionSecrets {
    pub(super) passwords: Reloading<PasswordFile>,
    pub tls: Reloading<MakeRustlsConnect>,
}

impl ConnectionSecrets {
    fn load(passfile: Option<PathBuf>, tls: PostgresTls) -> Result<Self, String> {
        let passwords = Reloading::new(
            "the database password",
            Vec::from_iter(passfile.clone()),
            move || match &passfile {
                Some(path) => PasswordFile::read(path),
                None => Ok(PasswordFile::default()),
            },
        )?;

        let roots = tls.roots.as_ref().map(|(_, file)| file.clone());
        let files = [
            roots,
            tls.revoked.clone(),
            tls.certificate.clone(),
            tls.key.clone(),
        ];

        let tls = Reloading::new(
            "the database certificates",
            files.into_iter().flatten().collect(),
            move || tls.client_config().map(MakeRustlsConnect::new),
        )?;
        Ok(Self { passwords, tls })
    }
}

/// Everything that is needed to connect to the database.
#[derive(Clone)]
pub struct ConnectionTarget {
    /// The address, user, password and database name.
    pub config: tokio_postgres::Config,
    pub secrets: Arc<ConnectionSecrets>,
    /// The only schema on the connections' search path. `None` leaves the search path unchanged.
    pub schema: Option<String>,
    /// Whether connections go through a transaction-mode pooler, such as PgBouncer.
    pub is_pooled: bool,
}

impl fmt::Debug for ConnectionTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omits the fields, which include the password.
        f.write_str("Target")
    }
}

impl ConnectionTarget {
    /// Parses the settings. The URL is interpreted as `psql` would interpret it. `tls_ca` turns on
    /// TLS and certificate verification, unless `sslmode` is `disable`.
    ///
    /// Fails on invalid settings. The message never includes the URL.
    pub fn new(settings: &PostgresSettings<'_>, limits: &Limits) -> StoreResult<Self> {
        let invalid_url =
            |problem: String| StoreError::Unavailable(format!("store.url: {problem}"));
        let (mut config, mut tls) = super::url::parse(settings.url).map_err(invalid_url)?;
        if tls.is_direct && config.get_ssl_mode() == SslMode::Prefer && settings.tls_ca.is_none() {
            return Err(invalid_url(
                "`sslnegotiation=direct` needs `sslmode=require`, `sslmode=verify-ca` or `sslmode=verify-full`".into(),
            ));
        }

        if config.get_ssl_mode() == SslMode::Disable {
            tls = PostgresTls::default();
        } else if let Some(file) = settings.tls_ca {
            config.ssl_mode(SslMode::Require);
            tls.roots = Some(("store.tls_ca", file.into()));
            tls.verify = if tls.verify == VerifyMode::Chain {
                VerifyMode::Chain
            } else {
                VerifyMode::ChainAndName
            };
        }

        if config.get_application_name().is_none() {
            config.application_name("muster");
        }

        let statement_timeout = Duration::from_millis(limits.store_statement_timeout_ms);
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(statement_timeout);
        }

        // The statement timeout handles slow statements, and the TCP timeouts detect a dead server.
        // The TCP timeouts are at least one second, because the kernel takes some of them in whole
        // seconds.
        let tcp_timeout = statement_timeout.max(Duration::from_secs(1));
        if config.get_tcp_user_timeout().is_none() {
            config.tcp_user_timeout(tcp_timeout);
        }
        if config.get_keepalives_idle() == tokio_postgres::Config::new().get_keepalives_idle() {
            config.keepalives_idle(tcp_timeout);
        }
        if config.get_keepalives_interval().is_none() {
            config.keepalives_interval(Duration::from_secs(1));
        }

        // As in libpq, a password in the URL takes precedence, and the file is then not read.
        let passfile = match config.get_password() {
            Some(_) => None,
            None => super::url::passfile(settings.url),
        };
        let secrets =
            Arc::new(ConnectionSecrets::load(passfile, tls).map_err(StoreError::Unavailable)?);
        Ok(Self {
            config,
            secrets,
            schema: settings.schema.map(Into::into),
            is_pooled: super::url::declares_pooler(settings.url),
        })
    }
}
