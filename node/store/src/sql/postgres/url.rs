//! Parses a connection URL as `psql` does. The driver supports only some of libpq's parameters, and
//! this module handles the others.
//!
//! Error messages never include the URL or a parameter's value, because either may contain a
//! password.

use std::net::IpAddr;
use std::path::PathBuf;

use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode, SslNegotiation, TargetSessionAttrs};

use super::tls::{PostgresTls, VerifyMode};

/// Parameters that are accepted but ignored, because text is always UTF-8 and because GSSAPI and
/// compression are not supported.
const IGNORED_PARAMETERS: [&str; 9] = [
    "client_encoding",
    "fallback_application_name",
    "gssdelegation",
    "gsslib",
    "krbsrvname",
    "max_protocol_version",
    "min_protocol_version",
    "sslcertmode",
    "sslcompression",
];

/// The usual folders of PostgreSQL's Unix socket. They are tried if the URL has no host.
const SOCKET_FOLDERS: [&str; 2] = ["/var/run/postgresql", "/tmp"];

pub(super) fn parse(url: &str) -> Result<(Config, PostgresTls), String> {
    let (base, query) = split_query(url);
    let mut parser = UrlOptions::default();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair
            .split_once('=')
            .ok_or("each parameter must have the form NAME=VALUE")?;
        let value = percent_decode_str(value).decode_utf8_lossy();
        if !value.is_empty() {
            parser.add_parameter(name, &value)?;
        }
    }

    let base = parser.extract_servers(base)?;
    // A node cannot run on a standby, so it connects to the primary unless the URL says `any`.
    let url = format!(
        "{base}?target_session_attrs=read-write{}",
        parser.driver_parameters
    );
    let mut config: Config = url.parse().map_err(
        |_| "must be postgres://USER:PASSWORD@HOST:PORT/DATABASE, with special characters percent-encoded",
    )?;
    if config.get_target_session_attrs() == TargetSessionAttrs::ReadOnly {
        return Err(
            "`target_session_attrs=read-only` selects a read-only server, but Muster needs to write. \
             Remove the parameter"
                .into(),
        );
    }

    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        for folder in SOCKET_FOLDERS {
            config.host_path(folder);
        }
    }

    // The driver needs a host name to start TLS.
    if config.get_hosts().is_empty() {
        for address in config.get_hostaddrs().to_vec() {
            config.host(address.to_string());
        }
    }

    config.ssl_mode(parser.mode.unwrap_or(SslMode::Prefer));
    parser.tls.is_direct = config.get_ssl_negotiation() == SslNegotiation::Direct;
    if parser.is_client_certificate_disabled {
        parser.tls.certificate = None;
    }

    Ok((config, parser.tls))
}

/// Returns whether the URL names a server on another machine, and would accept any certificate from
/// it. With `sslmode=disable`, the operator has explicitly chosen to trust the network.
pub(super) fn skips_remote_verification(url: &str) -> bool {
    let Ok((config, tls)) = parse(url) else {
        return false;
    };
    let is_remote = |host: &Host| match host {
        Host::Tcp(name) => {
            name != "localhost" && !name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        Host::Unix(_) => false,
    };

    let is_verified = tls.verify != VerifyMode::Optional || tls.roots.is_some();
    !is_verified
        && config.get_ssl_mode() != SslMode::Disable
        && config.get_hosts().iter().any(is_remote)
}

/// Returns the path in the URL's `passfile` parameter.
pub(super) fn passfile(url: &str) -> Option<PathBuf> {
    let mut files = split_query(url)
        .1
        .rsplit('&')
        .filter_map(|pair| pair.strip_prefix("passfile="));
    let file = files.find(|file| !file.is_empty())?;
    Some(
        percent_decode_str(file)
            .decode_utf8_lossy()
            .into_owned()
            .into(),
    )
}

/// Returns whether the URL has `pgbouncer=true`, which is Prisma's convention for a
/// transaction-mode pooler.
pub(super) fn declares_pooler(url: &str) -> bool {
    split_query(url)
        .1
        .split('&')
        .any(|pair| pair == "pgbouncer=true")
}

/// Splits a URL into the part before the query, and the query. Splitting at the first `?` would be
/// wrong, because a password may contain `?`. Splitting after the last `@` would be wrong too,
/// because a parameter may contain `@`.
fn split_query(url: &str) -> (&str, &str) {
    let authority_start = url.find("://").map_or(0, |at| at + 3);
    let is_in_query = |at: &usize| {
        url[authority_start..*at]
            .split_once('?')
            .is_some_and(|(path, _)| path.contains('/') || path.is_empty())
    };
    let host_start = url[authority_start..]
        .find('@')
        .map(|at| authority_start + at)
        .filter(|at| !is_in_query(at))
        .unwrap_or(authority_start);
    url[host_start..].find('?').map_or((url, ""), |at| {
        (&url[..host_start + at], &url[host_start + at + 1..])
    })
}

/// The options that have been collected from a URL's parameters.
#[derive(Default)]
struct UrlOptions {
    /// The parameters that the driver handles itself, as `&name=value` pairs.
    driver_parameters: String,
    mode: Option<SslMode>,
    tls: PostgresTls,
    is_client_certificate_disabled: bool,
    hosts: Vec<String>,
    ports: Vec<String>,
}

impl UrlOptions {
    fn add_parameter(&mut self, name: &str, value: &str) -> Result<(), String> {
        match (name, value) {
            ("sslmode", "disable") => self.mode = Some(SslMode::Disable),
            ("sslmode", "allow" | "prefer") | ("requiressl", "0") => {
                self.mode = Some(SslMode::Prefer)
            }
            ("sslmode", "require") | ("requiressl", "1") | ("ssl", "true") => {
                self.mode = Some(SslMode::Require)
            }
            ("sslmode", "verify-ca") => {
                self.mode = Some(SslMode::Require);
                self.tls.verify = VerifyMode::Chain;
            }
            ("sslmode", "verify-full") | ("sslrootcert", "system") => {
                self.mode = Some(SslMode::Require);
                self.tls.verify = VerifyMode::ChainAndName;
            }
            ("sslmode", _) => {
                return Err(
                    "`sslmode` must be `disable`, `allow`, `prefer`, `require`, `verify-ca` or `verify-full`"
                        .into(),
                );
            }
            ("sslrootcert", file) => self.tls.roots = Some(("sslrootcert", file.into())),
            ("sslcert", file) => self.tls.certificate = Some(file.into()),
            ("sslkey", file) => self.tls.key = Some(file.into()),
            ("sslcertmode", "disable") => self.is_client_certificate_disabled = true,
            ("sslsni", sent) => self.tls.is_sni_disabled = sent == "0",
            ("sslcrl", file) => self.tls.revoked = Some(file.into()),
            ("ssl_min_protocol_version", version) => {
                self.tls.is_tls12_disabled = version.eq_ignore_ascii_case("TLSv1.3")
            }
            ("ssl_max_protocol_version", version) => {
                self.tls.is_tls13_disabled = !version.eq_ignore_ascii_case("TLSv1.3")
            }
            ("host", hosts) => self.hosts.push(hosts.into()),
            ("port", ports) => self.ports.push(ports.into()),
            // The function `passfile` reads this parameter.
            ("passfile", _) => {}
            ("gssencmode", "disable" | "prefer") => {}
            ("keepalives_count", _) => self.forward_to_driver(name, "keepalives_retries", value)?,
            ("target_session_attrs", "primary") => {
                self.forward_to_driver(name, name, "read-write")?
            }
            ("schema" | "currentSchema" | "search_path", _) => {
                return Err(format!(
                    "the URL cannot select a schema. Remove `{name}` from the URL, and set `store.schema` instead"
                ));
            }
            ("pgbouncer", "true" | "false") => {}
            ("pgbouncer", _) => {
                return Err("the URL parameter `pgbouncer` must be `true` or `false`".into());
            }
            _ if IGNORED_PARAMETERS.contains(&name) => {}
            _ => self.forward_to_driver(name, name, value)?,
        }

        Ok(())
    }

    /// Passes the hosts and ports to the driver as parameters, and returns `base` without them. The
    /// URL parameters `host` and `port` take precedence over the values in `base`.
    fn extract_servers(&mut self, base: &str) -> Result<String, String> {
        if self.hosts.is_empty() && self.ports.is_empty() {
            return Ok(base.into());
        }

        let start = base
            .find('@')
            .map(|at| at + 1)
            .or(base.find("://").map(|at| at + 3))
            .unwrap_or(0);
        let end = base[start..].find('/').map_or(base.len(), |at| start + at);
        let (hosts, ports): (Vec<_>, Vec<_>) = base[start..end]
            .split(',')
            .map(|server| match server.rsplit_once(':') {
                // The colons in a bracketed IPv6 address do not separate a port.
                Some(host_and_port) if !server.ends_with(']') => host_and_port,
                _ => (server, ""),
            })
            .map(|(host, port)| {
                (
                    percent_decode_str(host.trim_matches(['[', ']'])).decode_utf8_lossy(),
                    port,
                )
            })
            .unzip();

        let hosts = if self.hosts.is_empty() {
            hosts.join(",")
        } else {
            self.hosts.join(",")
        };

        for host in hosts.split(',').filter(|host| !host.is_empty()) {
            self.forward_to_driver("host", "host", host)?;
        }

        let ports = if self.ports.is_empty() {
            ports.join(",")
        } else {
            self.ports.join(",")
        };
        self.forward_to_driver("port", "port", &ports)?;
        Ok(format!("{}{}", &base[..start], &base[end..]))
    }

    fn forward_to_driver(
        &mut self,
        name: &str,
        driver_name: &str,
        value: &str,
    ) -> Result<(), String> {
        let pair = format!(
            "{driver_name}={}",
            utf8_percent_encode(value, NON_ALPHANUMERIC)
        );
        if format!("postgres://?{pair}").parse::<Config>().is_err() {
            let is_safe_to_show = name.len() <= 40
                && name
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
            let name = if is_safe_to_show {
                name
            } else {
                "(name not shown)"
            };
            return Err(format!(
                "the parameter `{name}` is not supported, or has an unsupported value. Remove it from the URL"
            ));
        }

        self.driver_parameters.push('&');
        self.driver_parameters.push_str(&pair);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_remote_server_with_an_unchecked_certificate_is_reported() {
        for (url, is_reported) in [
            ("postgres://db.test/app", true),
            ("postgres://db.test/app?sslmode=require", true),
            ("postgres://db.test/app?sslmode=verify-full", false),
            ("postgres://db.test/app?sslrootcert=ca.pem", false),
            ("postgres://db.test/app?sslmode=disable", false),
            ("postgres://[::1]/app", false),
            ("postgres:///app", false),
        ] {
            assert_eq!(skips_remote_verification(url), is_reported, "{url}");
        }
    }

    #[test]
    fn delimiters_in_a_password_or_a_parameter_stay_where_they_are() {
        let (config, _) = parse("postgres://me:a?b/c@db:6543/app?application_name=x%20y").unwrap();
        assert_eq!(
            (config.get_password(), config.get_application_name()),
            (Some(&b"a?b/c"[..]), Some("x y"))
        );
        let (config, _) = parse("postgres://db/app?user=me@server&sslrootcert=").unwrap();
        assert_eq!(
            (config.get_user(), config.get_dbname()),
            (Some("me@server"), Some("app"))
        );
    }

    #[test]
    fn a_host_or_port_among_the_parameters_replaces_the_one_before_the_path() {
        for (url, same) in [
            (
                "postgres://me@db/app?port=6543",
                "postgres://me@db:6543/app",
            ),
            (
                "postgres://me:a/b@db:6543/app?host=other",
                "postgres://me:a/b@other:6543/app",
            ),
            ("postgres://[::1]/app?port=1", "postgres://[::1]:1/app"),
            (
                "postgres:///app?host=a,b&port=1,2",
                "postgres://a:1,b:2/app",
            ),
            (
                "postgres:///app?host=a&port=1&host=b&port=2",
                "postgres://a:1,b:2/app",
            ),
            (
                "postgres://me@/app?host=/run/pg",
                "postgres://me@%2Frun%2Fpg/app",
            ),
        ] {
            assert_eq!(parse(url).unwrap().0, parse(same).unwrap().0, "{url}");
        }
    }

    #[test]
    fn a_parameter_that_cannot_be_honoured_is_named_without_its_value() {
        for name in [
            "schema",
            "pgbouncer",
            "connection_limit",
            "gssencmode",
            "sslmode",
            "connect_timeout",
        ] {
            let problem = parse(&format!("postgres://db/app?{name}=hunter2"))
                .err()
                .unwrap();
            assert!(
                problem.contains(name) && !problem.contains("hunter2"),
                "{problem}"
            );
        }
    }

    #[test]
    fn parameters_that_the_driver_reads_otherwise_mean_what_they_mean_to_libpq() {
        let query = "hostaddr=10.0.0.1&tcp_user_timeout=1500&sslnegotiation=direct&sslsni=0&sslcertmode=disable&sslcert=none";
        let (config, tls) = parse(&format!("postgres:///app?{query}")).unwrap();
        assert_eq!(config.get_hosts(), [Host::Tcp("10.0.0.1".into())]);
        assert_eq!(
            config.get_tcp_user_timeout(),
            Some(&Duration::from_millis(1_500))
        );
        let tls = tls.client_config().unwrap();
        assert_eq!(tls.alpn_protocols, [b"postgresql".to_vec()]);
        assert!(!tls.enable_sni);
    }
}
