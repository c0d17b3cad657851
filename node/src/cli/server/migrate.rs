//! `muster migrate`: prepares the store for this release's nodes, and exits.

use clap::Args;
use muster_store::SafetyCopy;
use muster_store::postgres::separate_migration;
use muster_store::sqlite::backup::error_message;

use crate::cli::{ConfigArguments, RunError, print, wait_for_shutdown_signal};
use crate::config::{self, Config};
use crate::logging;

#[derive(Args)]
pub(crate) struct MigrateArguments {
    /// Let this PostgreSQL role run nodes: it can read and write rows, but cannot change the schema. Later migrations
    /// extend the role's privileges, even without this flag. You can repeat this flag.
    #[arg(long, value_name = "ROLE")]
    grant_to: Vec<String>,
    /// Do not copy the embedded store before a migration that rewrites it. Use this flag if the disk is too small for
    /// the copy, and you have a backup elsewhere.
    #[arg(long)]
    no_copy: bool,
    #[command(flatten)]
    settings: ConfigArguments,
}

pub(crate) async fn run(arguments: MigrateArguments) -> Result<(), RunError> {
    // The settings are not checked against each other, because a migration job may get the nodes'
    // configuration file without their secrets.
    let config = config::load_unchecked(&arguments.settings.sources()?)?;
    logging::start(&config.log)?;

    let Some(settings) = config.store.postgres() else {
        let safety_copy = if arguments.no_copy {
            SafetyCopy::Skip
        } else {
            SafetyCopy::Make
        };
        return migrate_embedded(&config, &arguments.grant_to, safety_copy);
    };

    // The first process of a container ignores a signal for which it has no handler.
    let migration = separate_migration::run(&settings, &config.limits, &arguments.grant_to);
    let node_roles = tokio::select! {
        biased;
        () = wait_for_shutdown_signal() => {
            return Err("the migration was interrupted. Run the command again to continue".into());
        }
        migrated = Box::pin(migration) => migrated.map_err(error_message)?,
    };

    print("The PostgreSQL store is up to date.");
    if !node_roles.is_empty() {
        print(&format!("Nodes can connect as {}.", node_roles.join(", ")));
    }
    Ok(())
}

fn migrate_embedded(
    config: &Config,
    grant_to: &[String],
    safety_copy: SafetyCopy,
) -> Result<(), RunError> {
    if !grant_to.is_empty() || config.cluster.is_clustered() {
        return Err(
            "store.url is not set, but a cluster and --grant-to need PostgreSQL. Set MUSTER_STORE_URL."
                .into(),
        );
    }

    let store = &config.store;
    muster_store::sqlite::migrate(&store.data_dir, store.allow_readable_files, safety_copy)
        .map_err(error_message)?;
    print(&format!(
        "The embedded store in {} is up to date.",
        store.data_dir.display()
    ));
    Ok(())
}
