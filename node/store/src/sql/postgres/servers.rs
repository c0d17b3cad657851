//! Finds the writable server among the URL's hosts and their addresses. Names are resolved for
//! every connection, since they may move.
//!
//! Candidates are tried concurrently, half a second apart and the last primary first, so a machine
//! that accepts connections and hangs cannot use up the others' time.
//!
//! Pooled connections are not probed before use, which would cost every call a round trip. Instead,
//! one failure that shows the server gone, hung or read-only retires its connections in all pools:
//! idle ones at once, borrowed ones on return.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use deadpool_postgres::Connect;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use muster_actors::runtime;
use parking_lot::Mutex;
use tokio::net::lookup_host;
use tokio::task::JoinHandle;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::{Client, Config, Error};

use super::connect::Secrets;

/// Delay before the next candidate is tried concurrently, so that a hung server does not block the
/// others.
const NEXT_AFTER: Duration = Duration::from_millis(500);

/// Connects to whichever server is writable.
pub struct Servers {
    secrets: Arc<Secrets>,
    /// The last server connected to, which is tried first.
    last: Mutex<Option<Place>>,
}

/// A candidate server.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Place {
    /// The host name, also used to verify the certificate.
    host: Option<Host>,
    /// The resolved address, if any.
    address: Option<IpAddr>,
    port: Option<u16>,
}

type Connected = Result<(Client, JoinHandle<()>), Error>;

impl Servers {
    #[must_use]
    pub fn new(secrets: Arc<Secrets>) -> Self {
        Self {
            secrets,
            last: Mutex::new(None),
        }
    }

    pub(super) async fn find(&self, mut config: Config) -> Connected {
        if let Some(password) = self.secrets.password.current() {
            config.password(password);
        }

        let mut places = places(&config).await;
        let last = self.last.lock().clone();
        places.sort_by_key(|place| last.as_ref() != Some(place));
        let mut places = places.into_iter();
        let mut asked = FuturesUnordered::new();
        let mut refusal = None;
        loop {
            match places.next() {
                Some(place) => asked.push(self.ask(&config, place)),
                None if asked.is_empty() => break,
                None => {}
            }

            tokio::select! {
                Some((place, connected)) = asked.next() => match connected {
                    Ok(connected) => {
                        *self.last.lock() = Some(place);
                        return Ok(connected);
                    }
                    Err(error) => refusal = Some(more_telling(refusal, error)),
                },
                () = tokio::time::sleep(NEXT_AFTER), if places.len() > 0 => {}
            }
        }

        match refusal {
            Some(error) => Err(error),
            None => {
                self.ask(
                    &config,
                    Place {
                        host: None,
                        address: None,
                        port: None,
                    },
                )
                .await
                .1
            }
        }
    }

    async fn ask(&self, config: &Config, place: Place) -> (Place, Connected) {
        let connected = at(config, &place).connect(self.secrets.tls.current()).await;
        let connected = connected.map(|(client, connection)| {
            let carrying = runtime::spawn(async move {
                if let Err(error) = connection.await {
                    tracing::warn!(%error, "a connection to the database has ended");
                }
            });
            (client, carrying)
        });
        (place, connected)
    }
}

impl Connect for Servers {
    fn connect(&self, config: &Config) -> BoxFuture<'_, Connected> {
        Box::pin(self.find(config.clone()))
    }
}

/// Prefers an error from a server over a connection error, which is less informative.
fn more_telling(before: Option<Error>, error: Error) -> Error {
    match before {
        Some(before) if before.as_db_error().is_some() && error.as_db_error().is_none() => before,
        _ => error,
    }
}

/// All candidate servers, in URL order.
async fn places(config: &Config) -> Vec<Place> {
    let hosts = config.get_hosts();
    let addresses = config.get_hostaddrs();
    let ports = config.get_ports();
    let mut places = Vec::new();
    for index in 0..hosts.len().max(addresses.len()) {
        let host = hosts.get(index).cloned();
        let address = addresses.get(index).copied();
        let port = ports.get(index).or(ports.first()).copied();
        let found = match (&host, address) {
            (Some(Host::Tcp(name)), None) => lookup_host((name.as_str(), 0)).await.ok(),
            _ => None,
        };
        let found: Vec<IpAddr> = found
            .into_iter()
            .flatten()
            .map(|found| found.ip())
            .collect();

        if found.is_empty() {
            // If the name did not resolve, the connection attempt reports that.
            places.push(Place {
                host,
                address,
                port,
            });
        } else {
            places.extend(found.into_iter().map(|ip| Place {
                host: host.clone(),
                address: Some(ip),
                port,
            }));
        }
    }

    places
}

/// A copy of the settings restricted to one candidate.
fn at(config: &Config, place: &Place) -> Config {
    let mut one = Config::new();
    match &place.host {
        Some(Host::Tcp(name)) => drop(one.host(name)),
        Some(Host::Unix(path)) => drop(one.host_path(path)),
        None => {}
    }

    if let Some(address) = place.address {
        one.hostaddr(address);
    }
    if let Some(port) = place.port {
        one.port(port);
    }
    if let Some(user) = config.get_user() {
        one.user(user);
    }
    if let Some(password) = config.get_password() {
        one.password(password);
    }

    if let Some(database) = config.get_dbname() {
        one.dbname(database);
    }
    if let Some(options) = config.get_options() {
        one.options(options);
    }
    if let Some(name) = config.get_application_name() {
        one.application_name(name);
    }
    if let Some(timeout) = config.get_connect_timeout() {
        one.connect_timeout(*timeout);
    }

    if let Some(timeout) = config.get_tcp_user_timeout() {
        one.tcp_user_timeout(*timeout);
    }
    if let Some(interval) = config.get_keepalives_interval() {
        one.keepalives_interval(interval);
    }
    if let Some(retries) = config.get_keepalives_retries() {
        one.keepalives_retries(retries);
    }

    // As in libpq, `sslmode` does not apply to a Unix socket.
    let is_local = matches!(place.host, Some(Host::Unix(_))) && place.address.is_none();
    one.keepalives(config.get_keepalives())
        .keepalives_idle(config.get_keepalives_idle())
        .ssl_mode(if is_local {
            SslMode::Disable
        } else {
            config.get_ssl_mode()
        })
        .ssl_negotiation(config.get_ssl_negotiation())
        .channel_binding(config.get_channel_binding())
        .target_session_attrs(config.get_target_session_attrs());
    one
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
        let found = places(&config).await;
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

        let second = at(&config, &found[1]);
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
            at(&local, &places(&local).await[0]).get_ssl_mode(),
            SslMode::Disable
        );

        let nowhere: Config = "postgres://me@name.invalid/muster".parse().unwrap();
        let found = places(&nowhere).await;
        assert_eq!((found.len(), found[0].address), (1, None));
    }
}
