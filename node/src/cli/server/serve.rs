//! `muster serve`: starts a node, prints how to reach it, and shuts it down gracefully on a signal.

use std::io::IsTerminal;

use muster_store::sqlite::folder::STORE_FILE;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::operator_token;
use crate::cli::{RunError, print, wait_for_shutdown_signal};
use crate::config::{self, Config, ConfigSources, LogConfig, LogFormat, OPEN_REGISTRATION_WARNING};
use crate::logging;
use crate::run::{self, Node};

pub(crate) async fn run(sources: ConfigSources) -> Result<(), RunError> {
    let config = config::load(&sources)?;
    let has_banner = std::io::stdout().is_terminal() && config.log.format == LogFormat::Auto;
    // If the log also goes to the terminal, print only the banner and skip the log lines with the
    // same information.
    let banner_only = has_banner && std::io::stderr().is_terminal();
    let data_dir = config.store.data_dir.clone();
    let is_new_store = config.store.is_embedded() && !data_dir.join(STORE_FILE).exists();
    let mut log = config.log.clone();
    if (banner_only || is_new_store) && log.level == LogConfig::default().level {
        // Silence the migration log, because creating a new store would log a line for every schema
        // version.
        log.level.push_str(",muster_store::migrations=warn");
    }

    logging::start(&log)?;
    log_warnings(&config)?;

    let connections_max = config.limits.connections_max;
    let low_file_limit = raise_open_file_limit().filter(|limit| *limit < connections_max as u64);
    let (node, stop) = Box::pin(start(config, config::operator_token())).await?;
    let new_token = node
        .new_operator_token
        .as_ref()
        .map(|token| operator_token::announce(token, &data_dir));

    let token_location = operator_token::describe_location(&data_dir);
    if !banner_only {
        if let Some(open_files_max) = low_file_limit {
            tracing::warn!(
                open_files_max,
                connections_max,
                "the open-file limit is too low for the node's maximum number of connections. Raise the \
                 limit, for example with `ulimit -n`"
            );
        }
        tracing::info!(address = %node.address, console = %node.console_url(), sign_in = %token_location, "serving");
    }

    print(&if has_banner {
        banner(&node, low_file_limit, &new_token.unwrap_or(token_location))
    } else {
        new_token.unwrap_or_default()
    });
    run_until_stopped(node, stop).await
}

fn log_warnings(config: &Config) -> Result<(), RunError> {
    for notice in config::empty_variables(&config::environment()?)? {
        tracing::info!("{notice}");
    }
    for warning in config::warnings(config)? {
        tracing::warn!("{warning}");
    }

    if config.allows_remote_registration() {
        tracing::warn!("{}", OPEN_REGISTRATION_WARNING.join(" "));
    }
    Ok(())
}

/// Starts a node. Also returns a future that completes when a stop signal arrives.
pub(crate) async fn start(
    config: Config,
    token: Option<String>,
) -> Result<(Node, impl Future<Output = ()>), RunError> {
    // The signal handlers are installed before the node becomes ready. Otherwise an early signal
    // could end a ready node without a graceful shutdown.
    let mut stop = Box::pin(wait_for_shutdown_signal());
    let node = tokio::select! {
        biased;
        () = &mut stop => return Err("the node was stopped while starting".into()),
        node = Box::pin(run::start(config, token)) => node?,
    };
    Ok((node, stop))
}

/// Runs until the node fails or `stop` reports a shutdown signal. After a signal, the node shuts
/// down gracefully (drains). A second signal interrupts the drain.
pub(crate) async fn run_until_stopped(
    node: Node,
    stop: impl Future<Output = ()>,
) -> Result<(), RunError> {
    tokio::select! {
        () = node.failed() => Err("the node stopped because its internal actors kept crashing. Look for the cause in the log, \
             and restart the node.".into()),
        () = stop => {
            tokio::select! {
                () = node.drain() => Ok(()),
                () = wait_for_shutdown_signal() => Err("received a second stop signal: exiting immediately, without waiting for the node \
                     to drain".into()),
            }
        }
    }
}

fn banner(node: &Node, low_limit: Option<u64>, token: &str) -> String {
    let limit =
        low_limit.map(|limit| format!(" (limited to {limit} open files: see `muster doctor`)"));
    format!(
        "Muster {} is serving at {}{}\nConsole: {} (sign in with the token below)\n{token}",
        env!("CARGO_PKG_VERSION"),
        node.url,
        limit.unwrap_or_default(),
        node.console_url(),
    )
}

/// Raises the soft limit on open files as far as possible. Returns the new limit, or `None` if
/// there is no limit.
pub(crate) fn raise_open_file_limit() -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // Try the hard limit first, and then smaller values. macOS reports that there is no hard limit,
    // but still rejects large values.
    let mut candidate_limits = [maximum, Some(1 << 16), Some(10_240)]
        .into_iter()
        .filter(|limit| limit.is_none() || *limit >= current);
    if !candidate_limits
        .any(|current| setrlimit(Resource::Nofile, Rlimit { current, maximum }).is_ok())
    {
        tracing::warn!("cannot raise the open-file limit");
    }
    getrlimit(Resource::Nofile).current
}
