//! Finds the writable server among the hosts in the database URL. Host names are resolved for every
//! connection, because their addresses may change after a failover.
//!
//! The last known primary is tried first. The other servers follow half a second apart, without
//! waiting for the earlier attempts to finish. Otherwise, one server that accepts connections and
//! then hangs could use up the whole connect timeout.
//!
//! Pooled connections are not checked before use, because that would add a round trip to every
//! call. Instead, when one connection finds that the server is down, hung or read-only, all pools
//! close their connections to that server. Idle connections are closed at once, and borrowed ones
//! when they are returned.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use deadpool_postgres::Connect;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::task::JoinHandle;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::{Client, Config, Error, SimpleQueryMessage};

use super::connect::ConnectionSecrets;

/// Delay before the next candidate is tried concurrently, so that a hung server does not block the
/// others.
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// How long [`ServerFinder::has_several_primaries`] waits for each server.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects to whichever server is writable.
pub struct ServerFinder {
    secrets: Arc<ConnectionSecrets>,
    /// The last server connected to, which is tried first.
    last_connected: Mutex<Option<CandidateServer>>,
}

/// A candidate server.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CandidateServer {
    /// The host name, also used to verify the certificate.
    host: Option<Host>,
    /// The resolved address, if any.
    address: Option<IpAddr>,
    port: Option<u16>,
}

type ConnectResult = Result<(Client, JoinHandle<()>), Error>;

impl ServerFinder {
    #[must_use]
    pub fn new(secrets: Arc<ConnectionSecrets>) -> Self {
        Self {
            secrets,
            last_connected: Mutex::new(None),
        }
    }

    pub(super) async fn find(&self, config: Config) -> ConnectResult {
        let mut candidates = resolve_candidates(&config).await;
        let last = self.last_connected.lock().clone();
        candidates.sort_by_key(|candidate| last.as_ref() != Some(candidate));
        let mut candidates = candidates.into_iter();

        let mut attempts = FuturesUnordered::new();
        let mut best_error = None;
        loop {
            match candidates.next() {
                Some(candidate) => attempts.push(self.try_connect(&config, candidate)),
                None if attempts.is_empty() => break,
                None => {}
            }

            tokio::select! {
                Some((candidate, connected)) = attempts.next() => match connected {
                    Ok(connected) => {
                        *self.last_connected.lock() = Some(candidate);
                        return Ok(connected);
                    }
                    Err(error) => best_error = Some(more_informative_error(best_error, error)),
                },
                () = tokio::time::sleep(NEXT_ATTEMPT_DELAY), if candidates.len() > 0 => {}
            }
        }

        match best_error {
            Some(error) => Err(error),
            None => {
                // There were no candidates. Connecting without a host makes the driver report that.
                let no_host = CandidateServer {
                    host: None,
                    address: None,
                    port: None,
                };
                let (_, connected) = self.try_connect(&config, no_host).await;
                connected
            }
        }
    }

    /// Returns whether several different servers accept writes. Servers are told apart by their
    /// start time, because one server can have several addresses.
    pub async fn has_several_primaries(&self, config: &Config) -> bool {
        let candidates = resolve_candidates(config).await;
        if candidates.len() < 2 {
            return false;
        }

        let surveys = candidates.into_iter().map(|candidate| {
            tokio::time::timeout(
                SURVEY_TIMEOUT,
                self.start_time_if_writable(config, candidate),
            )
        });
        let answers = join_all(surveys).await;
        let start_times: BTreeSet<String> = answers
            .into_iter()
            .filter_map(|answer| answer.ok()?)
            .collect();
        start_times.len() > 1
    }

    async fn start_time_if_writable(
        &self,
        config: &Config,
        candidate: CandidateServer,
    ) -> Option<String> {
        let (_, connected) = self.try_connect(config, candidate).await;
        let (client, _connection_task) = connected.ok()?;

        let query = "SELECT extract(epoch FROM pg_postmaster_start_time())
            WHERE NOT current_setting('transaction_read_only')::boolean";
        for message in client.simple_query(query).await.ok()? {
            if let SimpleQueryMessage::Row(row) = message {
                return row.get(0).map(str::to_owned);
            }
        }
        None
    }

    async fn try_connect(
        &self,
        config: &Config,
        candidate: CandidateServer,
    ) -> (CandidateServer, ConnectResult) {
        // Each server has its own line in the password file. A server without a line gets the
        // password of the URL's first host. Otherwise a missing line would go unnoticed until a
        // failover.
        let mut candidate_config = config_for_candidate(config, &candidate);
        let passwords = self.secrets.passwords.current();
        let own_password = passwords.find_password(&candidate_config);
        if let Some(password) = own_password.or_else(|| passwords.find_password(config)) {
            candidate_config.password(password);
        }

        let connected = candidate_config.connect(self.secrets.tls.current()).await;
        let connected = connected.map(|(client, connection)| {
            let connection_task = muster_platform::spawn(async move {
                if let Err(error) = connection.await {
                    tracing::warn!(%error, "a connection to the database has ended");
                }
            });
            (client, connection_task)
        });
        (candidate, connected)
    }
}

impl Connect for ServerFinder {
    fn connect(&self, config: &Config) -> BoxFuture<'_, ConnectResult> {
        Box::pin(self.find(config.clone()))
    }
}

/// Prefers an error from a server over a connection error, which is less informative.
fn more_informative_error(previous: Option<Error>, error: Error) -> Error {
    match previous {
        Some(previous) if previous.as_db_error().is_some() && error.as_db_error().is_none() => {
            previous
        }
        _ => error,
    }
}

/// Returns all candidate servers, in the order of the URL.
async fn resolve_candidates(config: &Config) -> Vec<CandidateServer> {
    let hosts = config.get_hosts();
    let addresses = config.get_hostaddrs();
    let ports = config.get_ports();
    let mut candidates = Vec::new();
    for index in 0..hosts.len().max(addresses.len()) {
        let host = hosts.get(index).cloned();
        let address = addresses.get(index).copied();
        let port = ports.get(index).or(ports.first()).copied();
        let resolved = match (&host, address) {
            (Some(Host::Tcp(name)), None) => lookup_host((name.as_str(), 0)).await.ok(),
            _ => None,
        };
        let resolved: Vec<IpAddr> = resolved
            .into_iter()
            .flatten()
            .map(|resolved| resolved.ip())
            .collect();

        if resolved.is_empty() {
            // If the name did not resolve, the connection attempt will report the error.
            candidates.push(CandidateServer {
                host,
                address,
                port,
            });
        } else {
            candidates.extend(resolved.into_iter().map(|ip| CandidateServer {
                host: host.clone(),
                address: Some(ip),
                port,
            }));
        }
    }

    candidates
}

/// Returns a copy of `config` that has only one candidate as its host.
fn config_for_candidate(config: &Config, candidate: &CandidateServer) -> Config {
    let mut restricted = Config::new();
    match &candidate.host {
        Some(Host::Tcp(name)) => drop(restricted.host(name)),
        Some(Host::Unix(path)) => drop(restricted.host_path(path)),
        None => {}
    }

    if let Some(address) = candidate.address {
        restricted.hostaddr(address);
    }
    if let Some(port) = candidate.port {
        restricted.port(port);
    }
    if let Some(user) = config.get_user() {
        restricted.user(user);
    }
    if let Some(password) = config.get_password() {
        restricted.password(password);
    }

    if let Some(database) = config.get_dbname() {
        restricted.dbname(database);
    }
    if let Some(options) = config.get_options() {
        restricted.options(options);
    }
    if let Some(name) = config.get_application_name() {
        restricted.application_name(name);
    }
    if let Some(timeout) = config.get_connect_timeout() {
        restricted.connect_timeout(*timeout);
    }

    if let Some(timeout) = config.get_tcp_user_timeout() {
        restricted.tcp_user_timeout(*timeout);
    }
    if let Some(interval) = config.get_keepalives_interval() {
        restricted.keepalives_interval(interval);
    }
    if let Some(retries) = config.get_keepalives_retries() {
        restricted.keepalives_retries(retries);
    }

    // As in libpq, `sslmode` does not apply to a Unix socket.
    let is_unix_socket =
        matches!(candidate.host, Some(Host::Unix(_))) && candidate.address.is_none();
    restricted
        .keepalives(config.get_keepalives())
        .keepalives_idle(config.get_keepalives_idle())
        .ssl_mode(if is_unix_socket {
            SslMode::Disable
        } else {
            config.get_ssl_mode()
        })
        .ssl_negotiation(config.get_ssl_negotiation())
        .channel_binding(config.get_channel_binding())
        .target_session_attrs(config.get_target_session_attrs());
    restricted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_host_and_address_is_a_place_with_its_own_port() {
        let config: Config =
            "postgres://me:secret@127.0.0.1:5001,127.0.0.2:5002/muster?options=-cx%3D1"
                .parse()
                .unwrap();
        let found = resolve_candidates(&config).await;
        let ends: Vec<_> = found
            .iter()
            .map(|place| (place.address.unwrap().to_string(), place.port.unwrap()))
            .collect();
        assert_eq!(
            ends,
            [
                ("127.0.0.1".to_owned(), 5001),
                ("127.0.0.2".to_owned(), 5002)
            ]
        );

        let second = config_for_candidate(&config, &found[1]);
        assert_eq!(
            (second.get_hosts().len(), second.get_ports()),
            (1, &[5002][..])
        );
        assert_eq!(second.get_password(), Some(&b"secret"[..]));
        assert_eq!(
            (second.get_user(), second.get_dbname(), second.get_options()),
            (Some("me"), Some("muster"), Some("-cx=1"))
        );

        let local: Config = "postgres://me@%2Frun/muster?sslmode=require"
            .parse()
            .unwrap();
        assert_eq!(
            config_for_candidate(&local, &resolve_candidates(&local).await[0]).get_ssl_mode(),
            SslMode::Disable
        );

        let nowhere: Config = "postgres://me@name.invalid/muster".parse().unwrap();
        let found = resolve_candidates(&nowhere).await;
        assert_eq!((found.len(), found[0].address), (1, None));
    }
}
