//! `muster dev`: runs a development node for the project in the current folder, and writes the
//! project's keys to `./.env`.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use muster_agents::http_client::HttpClient;
use muster_platform::system_clock;
use muster_protocol::agents::account::Secret;

use super::init;
use crate::cli::server::{operator_token, serve};
use crate::cli::{ConfigArguments, RunError, print, trusted_roots};
use crate::config::{self, Config, LogFormat};
use crate::logging;
use crate::run::Node;

const DEV_DATA_DIR: &str = ".muster";
const URL_FILE: &str = "url";

pub(crate) async fn run(mut arguments: ConfigArguments) -> Result<(), RunError> {
    // This default comes first, so that the user's own `--set` flags take precedence.
    arguments
        .set
        .insert(0, ("agents.public_by_default".into(), "true".into()));
    let has_data_dir_flag = arguments.data_dir.is_some();
    let mut config = arguments.load()?;

    let defaults = Config::default();
    if !has_data_dir_flag && config.store.data_dir == defaults.store.data_dir {
        config.store.data_dir = DEV_DATA_DIR.into();
    }
    if config.log.level == defaults.log.level {
        config.log.level = "warn".into();
    }

    if config.log.format == LogFormat::Auto {
        config.log.format = LogFormat::Text;
    }

    logging::start(&config.log)?;
    for warning in config::warnings(&config)? {
        tracing::warn!("{warning}");
    }

    serve::raise_open_file_limit();

    let token = config::operator_token().or_else(|| operator_token::load(&config.store.data_dir));
    let token = token.as_deref().and_then(Secret::parse);
    let token =
        token.unwrap_or_else(|| Secret::generate_operator(system_clock::environment().random()));

    let (node, stop) = Box::pin(serve::start(
        config.clone(),
        Some(token.reveal().to_owned()),
    ))
    .await?;

    if let Err(error) = Box::pin(set_up(&node, &config, token)).await {
        node.drain().await;
        return Err(error);
    }
    serve::run_until_stopped(node, stop).await
}

async fn set_up(node: &Node, config: &Config, token: Secret) -> Result<(), RunError> {
    let folder = &config.store.data_dir;
    let url = node.local_url();
    operator_token::save(&token, folder)?;
    if folder == Path::new(DEV_DATA_DIR) {
        std::fs::write(folder.join(URL_FILE), &url)?;
        std::fs::write(folder.join(".gitignore"), "*\n")?;
    }

    let roots = trusted_roots(&url, config.http.tls_certificate.as_deref())?;
    let client = HttpClient::new(&url, Some(token.reveal().to_owned()), roots);
    let report = init::set_up(&client, init::SetupCommand::Dev).await?;
    print(&format!(
        "Muster is serving at {url}, with its store in {}.\n{report}",
        folder.display()
    ));

    print(&format!("Console: {}", node.console_link(token)));
    print("Start a worker in this folder, then try it: muster run CAPABILITY TEXT");
    Ok(())
}

/// Returns the URL and operator token that `muster dev` saved in the current folder, or else in the
/// nearest folder above it.
pub(crate) fn saved_url_and_token() -> Option<(String, String)> {
    load_url_and_token(Path::new(DEV_DATA_DIR)).or_else(saved_in_parent_folder)
}

fn saved_in_parent_folder() -> Option<(String, String)> {
    let current_folder = std::env::current_dir().ok()?;
    let data_dir = current_folder
        .ancestors()
        .map(|folder| folder.join(DEV_DATA_DIR))
        .find(|data_dir| data_dir.join(URL_FILE).exists())?;

    // Anyone can write to a folder such as `/tmp`, and could lead commands to their own server.
    if data_dir.symlink_metadata().ok()?.uid() != rustix::process::geteuid().as_raw() {
        return None;
    }

    // A listen address in the environment says more about which node is meant than a parent folder.
    let (url, token) = load_url_and_token(&data_dir)?;
    let configured_url = config::local_url();
    let is_default = configured_url == format!("http://{}", Config::default().http.listen);
    (is_default || configured_url == url).then_some((url, token))
}

fn load_url_and_token(data_dir: &Path) -> Option<(String, String)> {
    std::fs::read_to_string(data_dir.join(URL_FILE))
        .ok()
        .zip(operator_token::load(data_dir))
}
