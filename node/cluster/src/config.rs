//! The `[cluster]` section of the configuration, which says how nodes find and connect to each
//! other.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use muster_platform::error::ConfigError;
use muster_protocol::base::node_key::is_valid_name;
use serde::{Deserialize, Serialize};

/// The port on which a node listens for other nodes if no port is configured.
pub const DEFAULT_PORT: u16 = 4_100;

/// `[cluster]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// The name of the cluster. The node rejects nodes that have a different cluster name.
    pub name: String,
    /// The unique name of this node. The default is the host name.
    pub node: Option<String>,
    /// The address on which the node listens for other nodes. The default port is 4100. Use `[::]`
    /// for all IPv6 and IPv4 addresses. Without this setting,
    /// the node does not join a cluster, unless `cluster.transport` is `redis`.
    pub listen: Option<String>,
    /// The HOST:PORT address at which other nodes can reach this node, if it differs from `listen`.
    /// Nodes share this address with each other.
    pub advertise: Option<String>,
    /// The HOST:PORT addresses of some other nodes in the cluster. The node discovers the remaining
    /// nodes through these peers.
    pub peers: Vec<String>,
    /// A DNS name for discovering other nodes, as NAME:PORT. The node resolves the name every few
    /// seconds, and connects to every address.
    pub dns: Option<String>,
    /// A PEM file with the certificates of the CA that signs the node certificates.
    pub ca: Option<PathBuf>,
    /// A PEM file with this node's certificate chain.
    pub certificate: Option<PathBuf>,
    /// A PEM file with the private key of this node's certificate.
    pub key: Option<PathBuf>,
    /// Whether to allow connections between nodes without TLS on non-loopback addresses. Enable
    /// this only on a trusted private network.
    pub allow_plaintext: bool,
    /// How nodes communicate. With `auto`, nodes connect directly, and fall back to Redis if
    /// `redis_url` is set. With `redis`, nodes use only Redis.
    pub transport: TransportChoice,
    /// The URL of a Redis (6 or newer) or Valkey server, as `redis://USER:PASSWORD@HOST:PORT`. Use
    /// `rediss://` for TLS, or `redis+unix:///PATH` for a Unix socket. For Sentinel, use
    /// `redis+sentinel://USER:PASSWORD@HOST:PORT,HOST:PORT/NAME`. You must also set
    /// `MUSTER_CLUSTER_SECRET` in the environment.
    pub redis_url: Option<RedisUrl>,
    /// A PEM file with the CA certificates for Redis over TLS. The default is the system's trust
    /// store.
    pub redis_ca: Option<PathBuf>,
    /// How often the node sends a heartbeat to the other nodes.
    pub heartbeat_ms: u64,
    /// If another node sends nothing for this long, this node marks it as suspect and stops waiting
    /// for its replies.
    pub suspect_after_ms: u64,
    /// If another node sends nothing for this long, this node considers it down.
    pub down_after_ms: u64,
}

/// A Redis URL whose credentials are redacted when it is displayed or serialized.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct RedisUrl(String);

impl RedisUrl {
    /// Returns the URL including its credentials. Use it only to connect.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl From<&str> for RedisUrl {
    fn from(url: &str) -> Self {
        Self(url.to_owned())
    }
}

impl std::fmt::Display for RedisUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some((scheme, rest)) = self.0.split_once("://") else {
            return f.write_str("…");
        };

        let (redacted_credentials, address) = match rest.rsplit_once('@') {
            // The `@` may belong to a password in the query, which then continues after the `@`.
            Some((before, _)) if before.contains('?') => ("…", ""),
            Some((_credentials, address)) => ("…@", address),
            None => ("", rest),
        };

        // The query is removed, because Unix socket and Sentinel URLs have a password there.
        let address = address.split(['?', '#']).next().unwrap_or_default();
        write!(f, "{scheme}://{redacted_credentials}{address}")
    }
}

impl std::fmt::Debug for RedisUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{self}")
    }
}

impl Serialize for RedisUrl {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// How nodes reach each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TransportChoice {
    /// Direct links, with Redis as fallback.
    #[default]
    Auto,
    Redis,
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            name: "muster".into(),
            node: None,
            listen: None,
            advertise: None,
            peers: Vec::new(),
            dns: None,
            ca: None,
            certificate: None,
            key: None,
            allow_plaintext: false,
            transport: TransportChoice::Auto,
            redis_url: None,
            redis_ca: None,
            heartbeat_ms: 1_000,
            suspect_after_ms: 3_000,
            down_after_ms: 5_000,
        }
    }
}

impl ClusterConfig {
    #[must_use]
    pub fn is_clustered(&self) -> bool {
        self.listen.is_some() || self.transport == TransportChoice::Redis
    }

    /// Parses `listen`, if it is set.
    pub fn listen_address(&self) -> Result<Option<SocketAddr>, ConfigError> {
        let Some(listen) = &self.listen else {
            return Ok(None);
        };

        let address = listen.parse::<SocketAddr>().ok();
        let address = address.or_else(|| {
            without_brackets(listen)
                .parse::<IpAddr>()
                .ok()
                .map(|ip| SocketAddr::new(ip, DEFAULT_PORT))
        });
        address.map(Some).ok_or_else(|| {
            ConfigError(format!(
                "cluster.listen: {listen:?} is not a valid address. Use ADDR or ADDR:PORT, such as \
                 10.0.0.1:4100."
            ))
        })
    }

    /// Returns the address to announce to other nodes. Returns `None` if direct connections are
    /// disabled or no specific address is known.
    #[must_use]
    pub fn advertised_address(&self) -> Option<String> {
        if self.transport == TransportChoice::Redis {
            return None;
        }
        let listen = self.listen_address().ok().flatten();
        let listen = listen.filter(|listen| !listen.ip().is_unspecified() && listen.port() > 0);
        self.advertise
            .as_deref()
            .map(without_ipv4_brackets)
            .or_else(|| listen.map(|listen| listen.to_string()))
    }

    /// Returns whether this node may connect to an address that it learned from a peer. A
    /// non-loopback address requires TLS or `allow_plaintext`.
    #[must_use]
    pub fn may_dial(&self, address: &str) -> bool {
        is_host_port(address) && (self.has_tls() || self.allow_plaintext || is_loopback(address))
    }

    /// Returns whether TLS is configured. Validation ensures that the certificate, key and CA are
    /// set together.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.certificate.is_some()
    }

    /// Gives every optional setting a value, so that serializing the result lists the names of all
    /// settings.
    pub fn with_every_setting(self) -> Self {
        Self {
            node: Some(String::new()),
            listen: Some(String::new()),
            advertise: Some(String::new()),
            dns: Some(String::new()),
            ca: Some(PathBuf::new()),
            certificate: Some(PathBuf::new()),
            key: Some(PathBuf::new()),
            redis_url: Some(RedisUrl(String::new())),
            redis_ca: Some(PathBuf::new()),
            ..self
        }
    }

    pub fn check(&self) -> Result<(), ConfigError> {
        let invalid =
            |name: &str, problem: &str| Err(ConfigError(format!("cluster.{name}: {problem}")));
        let names = [("name", Some(&self.name)), ("node", self.node.as_ref())];
        for (setting, name) in names {
            if name.is_some_and(|name| !is_valid_name(name)) {
                return invalid(
                    setting,
                    "must have 1 to 128 letters, digits, '.', '-' or '_'",
                );
            }
        }

        let listen = self.listen_address()?;
        let peers = self.peers.iter().map(|peer| ("peers", peer));
        let dns = self.dns.iter().map(|dns| ("dns", dns));
        let advertise = self
            .advertise
            .iter()
            .map(|advertise| ("advertise", advertise));
        for (setting, address) in peers.chain(dns).chain(advertise) {
            if !is_host_port(address) {
                return invalid(
                    setting,
                    &format!(
                        "{address:?} is not HOST:PORT. Use an address such as 10.0.0.1:4100 or [fd00::1]:4100."
                    ),
                );
            }
        }

        if (!self.peers.is_empty() || self.dns.is_some()) && !self.is_clustered() {
            return invalid(
                "listen",
                "is required when `cluster.peers` or `cluster.dns` is set",
            );
        }

        if self.transport == TransportChoice::Redis && self.redis_url.is_none() {
            return invalid(
                "redis_url",
                "is required when `cluster.transport = \"redis\"`",
            );
        }

        if self.redis_url.is_some() && !self.is_clustered() {
            return invalid(
                "redis_url",
                "applies only to a node in a cluster: set `cluster.listen`, or `cluster.transport = \"redis\"`",
            );
        }

        let tls_files_set = [
            self.ca.is_some(),
            self.certificate.is_some(),
            self.key.is_some(),
        ];
        if tls_files_set.contains(&true) && tls_files_set.contains(&false) {
            return invalid(
                "ca",
                "`cluster.ca`, `cluster.certificate` and `cluster.key` must be set together",
            );
        }

        let is_direct = listen.is_some() && self.transport == TransportChoice::Auto;
        let is_local = listen.is_none_or(|listen| listen.ip().is_loopback())
            && self.dns.is_none()
            && self.peers.iter().all(|peer| is_loopback(peer));
        if is_direct && !self.has_tls() && !self.allow_plaintext && !is_local {
            return invalid(
                "certificate",
                "links between machines require TLS. Set `cluster.ca`, `cluster.certificate` and \
                 `cluster.key` to the files that `muster cluster cert` creates. On a trusted private \
                 network, you can set `cluster.allow_plaintext = true` instead.",
            );
        }

        if self.heartbeat_ms < 100 {
            return invalid("heartbeat_ms", "must be at least 100");
        }

        if self.heartbeat_ms > self.suspect_after_ms / 2 {
            return invalid(
                "heartbeat_ms",
                "must be at most half of `cluster.suspect_after_ms`",
            );
        }

        if self.down_after_ms <= self.suspect_after_ms {
            return invalid(
                "down_after_ms",
                "must be greater than `cluster.suspect_after_ms`",
            );
        }

        if self.down_after_ms > 600_000 {
            return invalid("down_after_ms", "must be at most 600000");
        }
        Ok(())
    }
}

/// Returns whether `text` has the form HOST:PORT. An IPv6 address must be in brackets.
fn is_host_port(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        let is_valid_host = host.starts_with('[') == host.ends_with(']')
            && (host.starts_with('[') || !host.contains(':'))
            && !host.contains(char::is_whitespace);
        !host.is_empty() && is_valid_host && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

/// Returns whether a HOST:PORT address is a loopback address, without a DNS lookup.
fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = without_brackets(host).parse::<IpAddr>();
    ip.is_ok_and(|ip| ip.is_loopback()) || host == "localhost"
}

fn without_brackets(host: &str) -> &str {
    let inner = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    inner.unwrap_or(host)
}

/// Turns `[10.0.0.1]:4100` into an address that can be dialled. A template such as
/// `[$(POD_IP)]:4100` needs the brackets, because the address may be IPv6.
fn without_ipv4_brackets(address: &str) -> String {
    if let Some((host, port)) = address.rsplit_once(':')
        && let Ok(ip) = without_brackets(host).parse::<Ipv4Addr>()
    {
        return format!("{ip}:{port}");
    }
    address.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clustered() -> ClusterConfig {
        ClusterConfig {
            listen: Some("127.0.0.1".into()),
            ..ClusterConfig::default()
        }
    }

    #[test]
    fn without_settings_a_node_is_alone_and_the_port_is_4100() {
        assert!(!ClusterConfig::default().is_clustered());
        assert!(clustered().is_clustered() && clustered().check().is_ok());
        assert_eq!(
            clustered().listen_address().unwrap().unwrap().to_string(),
            "127.0.0.1:4100"
        );

        let other = ClusterConfig {
            listen: Some("[::1]:7".into()),
            ..clustered()
        };
        assert_eq!(other.listen_address().unwrap().unwrap().port(), 7);
    }

    #[test]
    fn brackets_work_with_both_address_families() {
        for (advertise, announced) in [
            ("[fd00::1]:5", "[fd00::1]:5"),
            ("[10.0.0.1]:5", "10.0.0.1:5"),
            ("muster-0.muster:5", "muster-0.muster:5"),
        ] {
            let config = ClusterConfig {
                listen: Some("[::]".into()),
                advertise: Some(advertise.into()),
                allow_plaintext: true,
                ..clustered()
            };
            assert_eq!(config.check(), Ok(()));
            assert_eq!(config.advertised_address().as_deref(), Some(announced));
        }
    }

    #[test]
    fn what_others_tell_is_dialled_only_where_the_configuration_lets_nodes_speak() {
        assert!(clustered().may_dial("127.0.0.1:5") && clustered().may_dial("[::1]:5"));
        for place in [
            "10.0.0.1:5",
            "example.org:5",
            "localhost.example.org:5",
            "127.0.0.1",
            "127.0.0.1:0",
            "",
        ] {
            assert!(!clustered().may_dial(place), "{place}");
        }

        let secured = ClusterConfig {
            certificate: Some("c".into()),
            ..clustered()
        };
        assert!(secured.may_dial("example.org:5") && !secured.may_dial("a b:5"));
        assert_eq!(
            clustered().advertised_address().as_deref(),
            Some("127.0.0.1:4100")
        );
        assert_eq!(
            ClusterConfig {
                listen: Some("0.0.0.0".into()),
                ..clustered()
            }
            .advertised_address(),
            None
        );

        assert_eq!(
            ClusterConfig {
                transport: TransportChoice::Redis,
                ..clustered()
            }
            .advertised_address(),
            None
        );
    }

    #[test]
    fn what_cannot_be_used_is_named() {
        let cases: [(ClusterConfig, &str); 13] = [
            (
                ClusterConfig {
                    name: "a b".into(),
                    ..clustered()
                },
                "cluster.name",
            ),
            (
                ClusterConfig {
                    node: Some(String::new()),
                    ..clustered()
                },
                "cluster.node",
            ),
            (
                ClusterConfig {
                    listen: Some("here".into()),
                    ..clustered()
                },
                "cluster.listen",
            ),
            (
                ClusterConfig {
                    peers: vec!["a".into()],
                    ..clustered()
                },
                "cluster.peers",
            ),
            (
                ClusterConfig {
                    peers: vec!["::1".into()],
                    ..clustered()
                },
                "cluster.peers",
            ),
            (
                ClusterConfig {
                    dns: Some("a:0".into()),
                    ..clustered()
                },
                "cluster.dns",
            ),
            (
                ClusterConfig {
                    peers: vec!["a:1".into()],
                    listen: None,
                    ..clustered()
                },
                "cluster.listen",
            ),
            (
                ClusterConfig {
                    transport: TransportChoice::Redis,
                    ..clustered()
                },
                "cluster.redis_url",
            ),
            (
                ClusterConfig {
                    redis_url: Some("redis://r".into()),
                    ..ClusterConfig::default()
                },
                "cluster.redis_url",
            ),
            (
                ClusterConfig {
                    ca: Some("x".into()),
                    ..clustered()
                },
                "cluster.ca",
            ),
            (
                ClusterConfig {
                    listen: Some("0.0.0.0:1".into()),
                    ..clustered()
                },
                "cluster.certificate",
            ),
            (
                ClusterConfig {
                    peers: vec!["10.0.0.1:4100".into()],
                    ..clustered()
                },
                "cluster.certificate",
            ),
            (
                ClusterConfig {
                    suspect_after_ms: 1_500,
                    ..clustered()
                },
                "cluster.heartbeat_ms",
            ),
        ];

        for (config, name) in cases {
            let error = config.check().unwrap_err();
            assert!(
                error.0.starts_with(name),
                "{error} does not begin with {name}"
            );
        }

        let allowed = ClusterConfig {
            listen: Some("0.0.0.0:1".into()),
            allow_plaintext: true,
            ..clustered()
        };
        assert_eq!(allowed.check(), Ok(()));

        let local = ClusterConfig {
            peers: vec!["localhost:1".into(), "[::1]:2".into()],
            ..clustered()
        };
        assert_eq!(local.check(), Ok(()));
    }

    #[test]
    fn a_password_in_the_url_of_redis_is_nowhere_shown() {
        let urls = [
            ("redis://r:6379", "redis://r:6379"),
            ("redis://:hush@r:6379/1", "redis://…@r:6379/1"),
            ("rediss://user:hu%40sh@hush@[::1]", "rediss://…@[::1]"),
            (
                "redis+unix:///run/r.sock?user=u&pass=hush",
                "redis+unix:///run/r.sock",
            ),
            (
                "redis+sentinel://:hush@s:1,t:2/main?sentinel_password=hush",
                "redis+sentinel://…@s:1,t:2/main",
            ),
            (
                "redis+sentinel://s/main?sentinel_password=a@hush",
                "redis+sentinel://…",
            ),
            ("hush", "…"),
        ];

        for (url, shown) in urls {
            let config = ClusterConfig {
                redis_url: Some(url.into()),
                ..clustered()
            };
            let all = format!("{config:?} {}", toml::to_string(&config).unwrap());
            assert!(!all.contains("hush") && all.contains(shown), "{all}");
            assert_eq!(config.redis_url.unwrap().reveal(), url);
        }
    }
}
