//! Finds the current Redis primary through Redis Sentinel.
//!
//! The `redis` crate does the lookup, but has no URL syntax for Sentinel. This module reads:
//!
//! ```text
//! redis+sentinel://USER:PASSWORD@HOST:PORT,HOST:PORT/NAME?sentinel_username=…&sentinel_password=…
//! ```
//!
//! The hosts are Sentinels, and `NAME` is the name under which they monitor the primary. The
//! credentials before `@` are for the primary. With `rediss+sentinel://`, all connections use TLS.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_platform::error::ConfigError;
use muster_platform::reloading::Reloading;
use redis::sentinel::{SentinelClient, SentinelClientBuilder, SentinelServerType};
use redis::{
    ConnectionAddr, IntoConnectionInfo, RedisConnectionInfo, RedisResult, TlsCertificates, TlsMode,
};
use tokio::sync::Mutex;

/// The port of a Sentinel for which the URL gives no port.
const DEFAULT_SENTINEL_PORT: u16 = 26_379;

/// The parts of a Sentinel URL. The type does not implement `Debug`, because it holds passwords.
#[derive(Clone)]
pub struct SentinelUrl {
    pub uses_tls: bool,
    /// The credentials for the primary.
    pub primary_login: RedisConnectionInfo,
    pub sentinel_password: Option<String>,
    sentinel_username: Option<String>,
    sentinels: Vec<ConnectionAddr>,
    primary_name: String,
}

impl SentinelUrl {
    /// Parses `url`, or returns `None` if the URL has another scheme. The error message never
    /// includes the URL.
    pub fn parse(url: &str) -> Result<Option<Self>, ConfigError> {
        let (uses_tls, rest) = match url.split_once("://") {
            Some(("redis+sentinel", rest)) => (false, rest),
            Some(("rediss+sentinel", rest)) => (true, rest),
            _ => return Ok(None),
        };

        match Self::parse_after_scheme(rest, uses_tls) {
            Some(parsed) => Ok(Some(parsed)),
            None => Err(ConfigError(
                "cluster.redis_url: a Sentinel URL must be \
                 redis+sentinel://USER:PASSWORD@HOST:PORT,HOST:PORT/NAME, where NAME is the name of the \
                 primary. The only parameters are `sentinel_username` and `sentinel_password`. \
                 Percent-encode special characters in passwords"
                    .into(),
            )),
        }
    }

    /// A URL parser accepts only one host, so each part is parsed as an ordinary Redis URL.
    fn parse_after_scheme(text: &str, uses_tls: bool) -> Option<Self> {
        if text.contains('#') {
            return None;
        }

        let (location, query) = text.split_once('?').unwrap_or((text, ""));
        let (authority, path) = location.split_once('/')?;
        let (credentials, hosts) = authority.rsplit_once('@').unwrap_or(("", authority));
        // Other programs' URLs may end with a database number.
        let (primary_name, database) = path.split_once('/').unwrap_or((path, ""));
        if primary_name.is_empty() {
            return None;
        }

        let primary = format!("redis://{credentials}@primary/{database}");
        let primary = primary.into_connection_info().ok()?;
        let mut parsed = Self {
            uses_tls,
            primary_login: primary.redis_settings().clone(),
            sentinel_password: None,
            sentinel_username: None,
            sentinels: Vec::new(),
            primary_name: primary_name.to_owned(),
        };
        for host in hosts.split(',') {
            parsed.sentinels.push(parse_sentinel(host, uses_tls)?);
        }

        // The parser would turn a plus sign in a password into a space.
        let query = query.replace('+', "%2B");
        let parameters = redis::parse_redis_url(&format!("redis://sentinel?{query}"))?;
        for (name, value) in parameters.query_pairs() {
            match &*name {
                "sentinel_username" => parsed.sentinel_username = Some(value.into_owned()),
                "sentinel_password" => parsed.sentinel_password = Some(value.into_owned()),
                _ => return None,
            }
        }
        Some(parsed)
    }

    /// Builds a client that trusts the certificates in the file `ca`, or else the system's.
    fn build_client(&self, ca: Option<&Path>) -> Result<SentinelClient, String> {
        let mut builder = SentinelClientBuilder::new(
            self.sentinels.clone(),
            &self.primary_name,
            SentinelServerType::Master,
        )
        .map_err(|error| error.to_string())?;

        if let Some(username) = self.primary_login.username() {
            builder = builder.set_client_to_redis_username(username);
        }
        if let Some(password) = self.primary_login.password() {
            builder = builder.set_client_to_redis_password(password);
        }
        if let Some(username) = &self.sentinel_username {
            builder = builder.set_client_to_sentinel_username(username);
        }
        if let Some(password) = &self.sentinel_password {
            builder = builder.set_client_to_sentinel_password(password);
        }

        if self.uses_tls {
            builder = builder.set_client_to_redis_tls_mode(TlsMode::Secure);
        }
        if let Some(ca) = ca {
            // The `redis` crate would accept a file without certificates, and then trust nobody.
            muster_platform::tls::load_root_store(ca)?;
            let pem = std::fs::read(ca).map_err(|error| format!("{}: {error}", ca.display()))?;
            let certificates = TlsCertificates {
                client_tls: None,
                root_cert: Some(pem),
            };
            builder = builder
                .set_client_to_redis_certificates(certificates.clone())
                .set_client_to_sentinel_certificates(certificates);
        }

        builder.build().map_err(|error| error.to_string())
    }
}

/// Parses one `HOST` or `HOST:PORT`.
fn parse_sentinel(host: &str, uses_tls: bool) -> Option<ConnectionAddr> {
    let scheme = if uses_tls { "rediss" } else { "redis" };
    let mut url = redis::parse_redis_url(&format!("{scheme}://{host}"))?;
    if url.port().is_none() {
        url.set_port(Some(DEFAULT_SENTINEL_PORT)).ok()?;
    }
    Some(url.into_connection_info().ok()?.addr().clone())
}

/// The Sentinels that monitor one primary.
pub struct Sentinels {
    /// The client keeps its connections to the Sentinels open between lookups.
    client: Reloading<Arc<Mutex<SentinelClient>>>,
}

impl Sentinels {
    /// Prepares the client without connecting. `ca` is the file in `cluster.redis_ca`.
    pub fn new(url: SentinelUrl, ca: Option<PathBuf>) -> Result<Self, ConfigError> {
        let ca = ca.filter(|_| url.uses_tls);
        let client = Reloading::new("cluster.redis_ca", Vec::from_iter(ca.clone()), move || {
            let client = url.build_client(ca.as_deref())?;
            Ok(Arc::new(Mutex::new(client)))
        });
        let client =
            client.map_err(|problem| ConfigError(format!("cluster.redis_ca: {problem}")))?;
        Ok(Self { client })
    }

    /// Returns the primary's address. The Sentinels are asked in turn, until one names a server
    /// that really reports itself as a primary.
    pub async fn find_primary(&self) -> RedisResult<ConnectionAddr> {
        let client = self.client.current();
        let mut client = client.lock().await;
        let primary = Box::pin(client.async_get_client()).await?;
        Ok(primary.get_connection_info().addr().clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> SentinelUrl {
        SentinelUrl::parse(url).unwrap().unwrap()
    }

    #[test]
    fn a_url_names_sentinels_a_primary_and_two_logins() {
        let url = parse(
            "redis+sentinel://app:p%40ss@one:1,two,[::1]:3/main/0\
             ?sentinel_username=watch&sentinel_password=a+b%26c",
        );
        let sentinels = [("one", 1), ("two", 26_379), ("::1", 3)]
            .map(|(host, port)| ConnectionAddr::Tcp(host.to_owned(), port));
        assert_eq!(url.sentinels, sentinels);
        assert_eq!(url.primary_name, "main");
        assert_eq!(url.primary_login.username(), Some("app"));
        assert_eq!(url.primary_login.password(), Some("p@ss"));
        assert_eq!(url.sentinel_username.as_deref(), Some("watch"));
        assert_eq!(url.sentinel_password.as_deref(), Some("a+b&c"));
    }

    #[test]
    fn logins_are_optional_and_the_scheme_decides_on_tls() {
        let url = parse("rediss+sentinel://one/main");
        assert!(url.uses_tls && url.primary_login.password().is_none());
        assert!(matches!(
            url.sentinels[..],
            [ConnectionAddr::TcpTls {
                insecure: false,
                ..
            }]
        ));
        assert!(SentinelUrl::parse("redis://one").unwrap().is_none());
    }

    #[test]
    fn a_malformed_url_is_refused_without_its_password() {
        for rest in [
            ":hush@one",
            ":hush@one/",
            ":hush@/main",
            ":hush@one,/main",
            ":hush@one:port/main",
            ":hush@one/main/first",
            ":hush@one/main#insecure",
            "one/main?password=hush",
        ] {
            let Err(error) = SentinelUrl::parse(&format!("rediss+sentinel://{rest}")) else {
                panic!("{rest} was accepted");
            };
            assert!(!error.0.contains("hush"), "{error}");
        }
    }
}
