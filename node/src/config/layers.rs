//! Merges the configuration file, environment variables and flags.

use std::collections::BTreeMap;

use muster_platform::error::ConfigError;
use muster_protocol::base::spelling::{edit_distance, suggest_name};
use toml::{Table, Value};

use super::{ClientSecret, Config, StoreUrl, file, units, value};

/// The inputs from which a configuration is built. Each one overrides the previous one.
#[derive(Clone, Debug, Default)]
pub struct ConfigSources {
    pub file: Option<std::path::PathBuf>,
    pub environment: Vec<(String, String)>,
    /// The setting names and values from command line flags.
    pub flags: Vec<(String, String)>,
}

/// The prefix of Muster's environment variables.
pub(super) const PREFIX: &str = "MUSTER_";
/// Variables that Muster reads, but that are not settings.
const OTHER_VARIABLES: [&str; 5] = [
    "MUSTER_ADMIN_TOKEN",
    "MUSTER_CLUSTER_SECONDARY_SECRET",
    "MUSTER_CLUSTER_SECRET",
    "MUSTER_CONFIG",
    "MUSTER_URL",
];
/// Variables for clients, scripts and load balancers, which often share an environment with a node.
const CLIENT_VARIABLES: [&str; 14] = [
    "MUSTER_AGENT_ID",
    "MUSTER_API_KEY",
    "MUSTER_BIN",
    "MUSTER_BIND",
    "MUSTER_CLIENT_KEY",
    "MUSTER_DRAIN_SECONDS",
    "MUSTER_KEY",
    "MUSTER_PROBE_HOST",
    "MUSTER_PROBE_PORT",
    "MUSTER_RESOLVER",
    "MUSTER_SIGNING_KEY",
    "MUSTER_STATS",
    "MUSTER_TOKEN",
    "MUSTER_WORKER_NAME",
];
/// An unknown variable within this edit distance of a setting's variable is treated as a typo.
const TYPO_DISTANCE_MAX: usize = 2;
/// An empty environment variable normally counts as unset. The variables in this list are an
/// exception: an empty value is kept, and validation then rejects it. For these variables, an empty
/// value usually means that a secret failed to load. If the node used the default instead, it would
/// open the wrong store or run without TLS.
const APPLIED_EVEN_IF_EMPTY: [&str; 6] = [
    "MUSTER_STORE_URL",
    "MUSTER_STORE_SCHEMA",
    "MUSTER_STORE_DATA_DIR",
    "MUSTER_STORE_TLS_CA",
    "MUSTER_HTTP_TLS_CERTIFICATE",
    "MUSTER_HTTP_TLS_KEY",
];

/// Reads and checks the configuration.
///
/// # Errors
/// Fails if a source cannot be read, names an unknown setting, or has an invalid value.
pub fn load(sources: &ConfigSources) -> Result<Config, ConfigError> {
    let config = load_unchecked(sources)?;
    config.check().map(|()| config)
}

/// Works like [`load`], but does not validate the result.
pub(crate) fn load_unchecked(sources: &ConfigSources) -> Result<Config, ConfigError> {
    let file = match &sources.file {
        Some(path) => Some((path.display().to_string(), file::read(path)?)),
        None => None,
    };
    let file = file
        .as_ref()
        .map(|(name, text)| (name.as_str(), text.as_str()));
    merge(file, &sources.environment, &sources.flags)
}

/// Merges and validates a configuration whose file has already been read. `file` contains the
/// file's name and text.
pub fn combine(
    file: Option<(&str, &str)>,
    environment: &[(String, String)],
    flags: &[(String, String)],
) -> Result<Config, ConfigError> {
    let config = merge(file, environment, flags)?;
    config.check().map(|()| config)
}

fn parse_file(name: &str, text: &str) -> Result<Table, ConfigError> {
    let syntax_error =
        |error| ConfigError(format!("{name}: {}", describe_syntax_error(&error, text)));
    // Text that was pasted from a web page may contain non-breaking spaces, which look like
    // ordinary spaces but are not valid TOML.
    let retry_with_plain_spaces = |error| {
        text.replace('\u{a0}', " ")
            .parse::<Table>()
            .map_err(|_| syntax_error(error))
    };
    text.parse::<Table>().or_else(retry_with_plain_spaces)
}

fn merge(
    file: Option<(&str, &str)>,
    environment: &[(String, String)],
    flags: &[(String, String)],
) -> Result<Config, ConfigError> {
    let mut table: Table = match file {
        Some((name, text)) => parse_file(name, text)?,
        None => Table::new(),
    };

    let known = known_settings()?;
    // Holds the effective value of each setting as the operator wrote it.
    let mut written_texts = BTreeMap::new();
    for KnownSetting { path, sample } in known.values() {
        if let Some(file_value) = value_at_path(&mut table, path) {
            let text = file_value
                .as_str()
                .map_or_else(|| file_value.to_string(), str::to_owned);
            written_texts.insert(path.join("."), text);
            *file_value = value::from_file(path, sample, file_value.clone());
        }
    }

    for (variable, text) in environment {
        let Some(KnownSetting { path, sample }) = known.get(variable) else {
            if may_be_a_setting(variable, text) {
                check_spelling(variable, &known)?;
            }
            continue;
        };

        if !counts_as_unset(variable, text) {
            written_texts.insert(path.join("."), text.clone());
            set_at_path(&mut table, path, value::from_text(path, sample, text));
        }
    }

    for (name, text) in flags {
        let has_name = |known: &&KnownSetting| known.path.join(".") == value::trimmed(name);
        let unknown_setting_error = || {
            let names: Vec<_> = known.values().map(|known| known.path.join(".")).collect();
            ConfigError(match suggest_name(name, names.iter().map(String::as_str)) {
                Some(nearest) => format!("{name}: unknown setting; did you mean {nearest}?"),
                None => format!(
                    "{name}: unknown setting. Remove it, or look up its name in docs/configuration.md."
                ),
            })
        };
        let KnownSetting { path, sample } = known
            .values()
            .find(has_name)
            .ok_or_else(unknown_setting_error)?;
        written_texts.insert(path.join("."), text.clone());
        set_at_path(&mut table, path, value::from_text(path, sample, text));
    }

    for (setting, text) in &written_texts {
        if setting.ends_with("_ms") {
            units::check_duration(setting, text)?;
        }
    }

    let mut config: Config = Value::Table(table).try_into().map_err(|error| {
        let problem = format!("{error}").trim_end().replace('\n', " ");
        ConfigError(format!(
            "{problem}. See docs/configuration.md for the valid settings and values."
        ))
    })?;
    config.limits.derive_dependent_limits();

    // The only host name that a listen address may use is `localhost`, because no other name means
    // the same on every machine.
    let listen_addresses = [
        Some(&mut config.http.listen),
        config.http.metrics_listen.as_mut(),
    ];

    for address in listen_addresses.into_iter().flatten() {
        if let Some(port) = address.strip_prefix("localhost:") {
            *address = format!("127.0.0.1:{port}");
        }
    }
    Ok(config)
}

/// An empty variable normally counts as unset, because Docker Compose and service managers define
/// empty variables for values that were omitted.
fn counts_as_unset(variable: &str, text: &str) -> bool {
    value::unquoted(text).is_empty() && !APPLIED_EVEN_IF_EMPTY.contains(&variable)
}

/// Returns a notice for each setting's variable that is ignored because it is empty.
pub fn empty_variables(environment: &[(String, String)]) -> Result<Vec<String>, ConfigError> {
    let known = known_settings()?;
    let mut notices = Vec::new();
    for (variable, text) in environment {
        if known.contains_key(variable) && counts_as_unset(variable, text) {
            notices.push(format!("{variable} is empty and is ignored"));
        }
    }
    Ok(notices)
}

/// Returns whether an environment variable was probably meant as a setting. That is the case if its
/// name starts with `MUSTER_`, and it is not one of the variables that are known to have another
/// purpose.
fn may_be_a_setting(variable: &str, text: &str) -> bool {
    variable.starts_with(PREFIX)
        && !OTHER_VARIABLES.contains(&variable)
        && !CLIENT_VARIABLES.contains(&variable)
        && !variable.starts_with("MUSTER_NODE_")
        && !is_kubernetes_service_variable(variable, text)
}

/// Fails if a variable looks like a misspelled setting. Otherwise the node would silently run
/// without the intended value.
fn check_spelling(
    variable: &str,
    known: &BTreeMap<String, KnownSetting>,
) -> Result<(), ConfigError> {
    let names = known
        .keys()
        .map(String::as_str)
        .chain(OTHER_VARIABLES)
        .filter(|name| *name != "MUSTER_URL");
    let nearest = names
        .map(|name| (edit_distance(&variable.to_uppercase(), name), name))
        .min();
    match nearest.filter(|(edits, _)| *edits <= TYPO_DISTANCE_MAX) {
        Some((_, name)) => Err(ConfigError(format!(
            "{variable}: unknown variable; did you mean {name}?"
        ))),
        None => Ok(()),
    }
}

/// Returns a warning for each variable that has Muster's prefix but is ignored.
pub fn unknown_variables(environment: &[(String, String)]) -> Result<Vec<String>, ConfigError> {
    let known = known_settings()?;
    let warning = |(variable, _): &(String, String)| {
        let similar = known
            .keys()
            .find(|name| name.ends_with(&variable[PREFIX.len() - 1..]));
        let hint = similar
            .map(|name| format!("; did you mean {name}?"))
            .unwrap_or_default();
        format!("{variable} is not a setting and is ignored{hint}")
    };

    let unknown = environment.iter().filter(|(variable, text)| {
        may_be_a_setting(variable, text) && !known.contains_key(variable)
    });
    Ok(unknown.map(warning).collect())
}

/// Returns whether Kubernetes generated the variable for a service whose name starts with `muster`.
/// Pods get such variables by default, for example `MUSTER_SERVICE_HOST`, `MUSTER_PORT=tcp://…` and
/// `MUSTER_PORT_4000_TCP_ADDR`.
fn is_kubernetes_service_variable(variable: &str, text: &str) -> bool {
    let protocols = ["tcp", "udp", "sctp"];
    let starts_with_port_and_protocol = |rest: &str| {
        let mut parts = rest.split('_');
        let is_port = parts.next().is_some_and(|port| port.parse::<u16>().is_ok());
        is_port
            && parts.next().is_some_and(|protocol| {
                protocols
                    .iter()
                    .any(|known| known.eq_ignore_ascii_case(protocol))
            })
    };

    variable.ends_with("_SERVICE_HOST")
        || variable.ends_with("_SERVICE_PORT")
        || variable.contains("_SERVICE_PORT_")
        || variable.ends_with("_PORT")
            && protocols
                .iter()
                .any(|protocol| text.starts_with(&format!("{protocol}://")))
        || variable
            .match_indices("_PORT_")
            .any(|(at, found)| starts_with_port_and_protocol(&variable[at + found.len()..]))
}

/// Describes a syntax error with its line number. The line is not quoted, because it may contain a
/// secret.
fn describe_syntax_error(error: &toml::de::Error, text: &str) -> String {
    let before = error
        .span()
        .and_then(|span| text.get(..span.start))
        .unwrap_or_default();
    format!(
        "line {}: {}",
        before.matches('\n').count() + 1,
        error.message()
    )
}

struct KnownSetting {
    /// The setting's section, and its name in that section.
    path: Vec<String>,
    /// An example value, which shows the setting's type.
    sample: Value,
}

/// Returns all settings, keyed by environment variable. For example, `http.listen` has the key
/// `MUSTER_HTTP_LISTEN`.
fn known_settings() -> Result<BTreeMap<String, KnownSetting>, ConfigError> {
    // TOML omits settings that are `None`, so each optional setting is given a value first.
    let mut config = Config::default();
    config.http.tls_certificate = Some(std::path::PathBuf::new());
    config.http.tls_key = Some(std::path::PathBuf::new());
    config.http.metrics_listen = Some(String::new());
    config.http.public_url = Some(String::new());
    config.oidc.issuer = Some(String::new());
    config.oidc.client_id = Some(String::new());
    config.oidc.client_secret = Some(ClientSecret::default());
    config.files.bucket = Some(String::new());
    config.files.endpoint = Some(String::new());
    config.files.virtual_hosted = Some(false);
    config.store.url = StoreUrl::parse("postgres://").ok();
    config.store.tls_ca = Some(std::path::PathBuf::new());
    config.store.schema = Some(String::new());
    config.cluster = config.cluster.with_every_setting();

    let table = Table::try_from(config).map_err(|error| ConfigError(error.to_string()))?;
    let mut known = BTreeMap::new();
    for (section, settings) in table {
        let Value::Table(settings) = settings else {
            continue;
        };

        for (setting, sample) in settings {
            let variable = format!("{PREFIX}{section}_{setting}").to_uppercase();
            known.insert(
                variable,
                KnownSetting {
                    path: vec![section.clone(), setting],
                    sample,
                },
            );
        }
    }

    Ok(known)
}

/// Returns the dotted name of every setting, such as `http.listen`.
#[cfg(test)]
pub(crate) fn setting_names() -> Result<Vec<String>, ConfigError> {
    Ok(known_settings()?
        .into_values()
        .map(|known| known.path.join("."))
        .collect())
}

/// Returns the value at `path` in nested tables.
fn value_at_path<'a>(table: &'a mut Table, path: &[String]) -> Option<&'a mut Value> {
    let (first, rest) = path.split_first()?;
    match table.get_mut(first)? {
        value if rest.is_empty() => Some(value),
        Value::Table(inner) => value_at_path(inner, rest),
        _ => None,
    }
}

fn set_at_path(table: &mut Table, path: &[String], value: Value) {
    let Some((first, rest)) = path.split_first() else {
        return;
    };
    if rest.is_empty() {
        table.insert(first.clone(), value);
        return;
    }

    let inner = table
        .entry(first.clone())
        .or_insert_with(|| Value::Table(Table::new()));
    if let Value::Table(inner) = inner {
        set_at_path(inner, rest, value);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn variables_that_kubernetes_makes_for_a_service_are_no_settings() {
        let load = |name: &str, value: &str| combine(None, &[pair(name, value)], &[]);
        for (name, value) in [
            ("MUSTER_SERVICE_HOST", "10.96.1.1"),
            ("MUSTER_SERVICE_PORT", "4000"),
            ("MUSTER_SERVICE_PORT_HTTP", "4000"),
            ("MUSTER_PORT", "tcp://10.96.1.1:4000"),
            ("MUSTER_PORT_4000_TCP", "tcp://10.96.1.1:4000"),
            ("MUSTER_PORT_4000_TCP_ADDR", "10.96.1.1"),
            ("MUSTER_NODES_PORT_4369_TCP_PROTO", "tcp"),
        ] {
            assert!(load(name, value).is_ok(), "{name}");
            assert!(
                unknown_variables(&[(name.into(), value.into())])
                    .unwrap()
                    .is_empty(),
                "{name}"
            );
        }

        for (name, value) in [
            ("MUSTER_PORT", "4000"),
            ("MUSTER_PORT_NUMBER", "4000"),
            ("MUSTER_HOST", "a"),
        ] {
            assert_eq!(
                unknown_variables(&[(name.into(), value.into())])
                    .unwrap()
                    .len(),
                1,
                "{name}"
            );
        }
    }

    #[test]
    fn later_sources_win() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(
            file,
            "[http]\nlisten = \"127.0.0.1:1\"\n[stream]\nack = \"memory\"\n[limits]\nmessage_bytes_max = 2048"
        )
        .unwrap();

        let sources = ConfigSources {
            file: Some(file.path().to_owned()),
            environment: vec![
                pair("MUSTER_HTTP_LISTEN", "127.0.0.1:2"),
                pair("MUSTER_HTTP_ORIGINS", "[\"https://a.example\"]"),
                pair(
                    "MUSTER_LIMITS_JOINS_PER_AGENT",
                    "{tokens = 5, period_ms = 1000, burst = 9}",
                ),
                pair("MUSTER_ADMIN_TOKEN", "op_x"),
                pair("PATH", "/bin"),
            ],
            flags: vec![
                pair("http.listen", "127.0.0.1:3"),
                pair("http.tls_key", "/k"),
                pair("http.tls_certificate", "/c"),
            ],
        };

        let config = load(&sources).unwrap();
        assert_eq!(config.http.listen, "127.0.0.1:3");
        assert_eq!(config.http.origins, ["https://a.example"]);
        assert_eq!(config.limits.message_bytes_max, 2_048);
        assert_eq!(config.limits.joins_per_agent.burst, 9);
        assert_eq!(
            config.stream.acknowledge,
            muster_actors::context::settings::Acknowledge::Memory
        );
    }

    #[test]
    fn what_is_pasted_and_typed_is_taken() {
        let file = Some((
            "muster.toml",
            "[http]\nlisten\u{a0}=\u{a0}\"localhost:1\"\n",
        ));
        assert_eq!(combine(file, &[], &[]).unwrap().http.listen, "127.0.0.1:1");
        let broken = combine(Some(("muster.toml", "[http]\nlisten = x")), &[], &[]).unwrap_err();
        assert!(broken.0.starts_with("muster.toml: line 2: "), "{broken}");
    }

    #[test]
    fn an_empty_variable_is_none() {
        let file = Some(("muster.toml", "[http]\nlisten = \"127.0.0.1:1\""));
        let environment = [
            pair("MUSTER_HTTP_LISTEN", ""),
            pair("MUSTER_CLUSTER_NODE", "\"\"\r"),
        ];
        assert_eq!(
            combine(file, &environment, &[]).unwrap().http.listen,
            "127.0.0.1:1"
        );

        assert_eq!(empty_variables(&environment).unwrap().len(), 2);

        // An empty flag is a mistake: `--listen "$UNSET"` is not to listen wherever the default is.
        assert_eq!(
            combine(file, &environment, &[pair("http.listen", "")])
                .unwrap()
                .http
                .listen,
            ""
        );
    }

    #[test]
    fn an_empty_variable_opens_no_other_store_and_turns_no_tls_off() {
        let url = ("MUSTER_STORE_URL", "postgres://db/muster");
        for (given, refused) in [
            (vec![("MUSTER_STORE_URL", "")], "store.url"),
            (vec![("MUSTER_STORE_URL", "\"\"\r")], "store.url"),
            (
                vec![url, ("MUSTER_STORE_TLS_CA", "")],
                "store.tls_ca: is empty",
            ),
            (vec![("MUSTER_HTTP_TLS_KEY", "")], "http.tls_key: is empty"),
            (
                vec![
                    ("MUSTER_HTTP_TLS_CERTIFICATE", " "),
                    ("MUSTER_HTTP_TLS_KEY", "''"),
                ],
                "is empty",
            ),
            (
                vec![
                    ("MUSTER_HTTP_TLS_CERTIFICATE", "/c"),
                    ("MUSTER_HTTP_TLS_KEY", ""),
                ],
                "http.tls_key: is empty",
            ),
        ] {
            let environment: Vec<_> = given.iter().map(|(name, text)| pair(name, text)).collect();
            let error = combine(None, &environment, &[]).unwrap_err();
            assert!(
                error.0.contains(refused) && error.0.contains("is empty"),
                "{given:?}: {error}"
            );
        }

        let file = Some(("muster.toml", "[store]\nurl = \"\""));
        assert!(combine(file, &[], &[]).unwrap_err().0.contains("is empty"));

        // The folder that the node was started in.
        let here = combine(None, &[pair("MUSTER_STORE_DATA_DIR", "")], &[]).unwrap();
        assert_eq!(here.store.data_dir.to_str(), Some(""));

        // A flag overrides the empty variable, so that is no error.
        let flag = [pair("store.url", "postgres://db/muster")];
        assert!(
            combine(None, &[pair("MUSTER_STORE_URL", "")], &flag)
                .unwrap()
                .store
                .url
                .is_some()
        );
    }

    #[test]
    fn the_example_for_production_is_taken() {
        let file = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/muster.toml");
        let config = load(&ConfigSources {
            file: Some(file),
            ..ConfigSources::default()
        })
        .unwrap();
        assert_eq!(
            (config.http.listen.as_str(), config.drain.unready_ms),
            ("0.0.0.0:4000", 5_000)
        );
    }

    #[test]
    fn the_password_of_the_database_is_taken_from_everywhere_and_shown_nowhere() {
        let url = "postgres://me:geheim@db/muster";
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "[store]\nurl = \"{url}\"").unwrap();
        let sources = [
            ConfigSources {
                file: Some(file.path().to_owned()),
                ..ConfigSources::default()
            },
            ConfigSources {
                environment: vec![pair("MUSTER_STORE_URL", url)],
                ..ConfigSources::default()
            },
            ConfigSources {
                flags: vec![pair("store.url", url)],
                ..ConfigSources::default()
            },
        ];

        for sources in sources {
            let config = load(&sources).unwrap();
            assert_eq!(config.store.url.as_ref().unwrap().reveal(), url);
            let shown = toml::to_string_pretty(&config).unwrap();
            assert!(
                shown.contains("postgres://me:***@db/muster") && !shown.contains("geheim"),
                "{shown}"
            );
            assert!(!format!("{config:?}").contains("geheim"));
        }

        let mut broken = tempfile::NamedTempFile::new().unwrap();
        writeln!(broken, "[store]\nurl = {url}").unwrap();
        for sources in [
            ConfigSources {
                file: Some(broken.path().to_owned()),
                ..ConfigSources::default()
            },
            ConfigSources {
                flags: vec![pair("store.url", "mysql://me:geheim@db")],
                ..ConfigSources::default()
            },
        ] {
            let error = load(&sources).unwrap_err();
            assert!(!error.0.contains("geheim"), "{error}");
        }
    }

    #[test]
    fn what_nobody_knows_is_an_error_everywhere() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "[http]\nlissten = \"x\"").unwrap();
        let cases = [
            (
                ConfigSources {
                    file: Some(file.path().to_owned()),
                    ..ConfigSources::default()
                },
                "lissten",
            ),
            (
                ConfigSources {
                    environment: vec![pair("MUSTER_HTTP_LISSTEN", "x")],
                    ..ConfigSources::default()
                },
                "MUSTER_HTTP_LISSTEN",
            ),
            (
                ConfigSources {
                    flags: vec![pair("http.lissten", "x")],
                    ..ConfigSources::default()
                },
                "http.lissten",
            ),
            (
                ConfigSources {
                    flags: vec![pair("limits.message_bytes_max", "-1")],
                    ..ConfigSources::default()
                },
                "message_bytes_max",
            ),
            (
                ConfigSources {
                    flags: vec![pair("limits.message_bytes_max", "1")],
                    ..ConfigSources::default()
                },
                "at least",
            ),
            (
                ConfigSources {
                    flags: vec![pair("limits.socket_idle_timeout_ms", "0")],
                    ..ConfigSources::default()
                },
                "at least",
            ),
            (
                ConfigSources {
                    flags: vec![pair("limits.connections_max", "9223372036854775807")],
                    ..ConfigSources::default()
                },
                "at most",
            ),
            (
                ConfigSources {
                    flags: vec![pair("accounts.session_ttl_ms", "-5")],
                    ..ConfigSources::default()
                },
                "session_ttl_ms",
            ),
            (
                ConfigSources {
                    flags: vec![pair(
                        "limits.chunks_per_stream",
                        "{tokens=0,period_ms=0,burst=0}",
                    )],
                    ..ConfigSources::default()
                },
                "chunks_per_stream",
            ),
            (
                ConfigSources {
                    flags: vec![pair("http.origins", "[\"x\"]")],
                    ..ConfigSources::default()
                },
                "http.origins",
            ),
            (
                ConfigSources {
                    flags: vec![pair("http.trusted_proxies", "[\"x\"]")],
                    ..ConfigSources::default()
                },
                "trusted_proxies",
            ),
            (
                ConfigSources {
                    flags: vec![pair("http.tls_key", "/k")],
                    ..ConfigSources::default()
                },
                "tls_certificate",
            ),
            (
                ConfigSources {
                    flags: vec![pair("http.public_url", "muster.example")],
                    ..ConfigSources::default()
                },
                "public_url",
            ),
            (
                ConfigSources {
                    file: Some("/nowhere.toml".into()),
                    ..ConfigSources::default()
                },
                "/nowhere.toml",
            ),
        ];

        for (sources, part) in cases {
            let error = load(&sources).unwrap_err();
            assert!(error.0.contains(part), "{error} lacks {part}");
        }
        assert_eq!(load(&ConfigSources::default()), Ok(Config::default()));
    }
}
