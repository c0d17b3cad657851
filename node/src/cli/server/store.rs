//! `muster store`: copies a store, and runs maintenance such as building indexes.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use muster_platform::system_clock;
use muster_store::copy::{self, CopyProgress, CopyReport, StoreLocation};
use muster_store::damage::Damage;
use muster_store::postgres::PostgresSettings;
use muster_store::postgres::distribute::distribute;
use muster_store::sqlite::backup::error_message;
use muster_store::sqlite::folder::check_name;

use crate::cli::common::output;
use crate::cli::{ConfigArguments, RunError, parse_name_and_value, print};
use crate::config::Config;

const MISSING_URL_ERROR: &str =
    "store.url is not set. Set MUSTER_STORE_URL, or pass a configuration file with --config.";
const PROGRESS_INTERVAL_MS: u64 = 2_000;
const LISTED_DAMAGE_MAX: usize = 100;
pub(crate) const DAMAGE_ADVICE: &str = "Other rows are not affected. Remove a damaged task with `muster task delete ID`, or restore an \
     earlier backup.";

#[derive(Subcommand)]
pub(crate) enum StoreCommand {
    /// Copy a whole store into an empty store, and verify the copy. Stop all nodes first. The source's data is not
    /// changed.
    Copy {
        /// The source: the folder of an embedded store, or postgres://USER@HOST/DATABASE.
        #[arg(long, value_name = "DIR_OR_URL")]
        from: String,
        /// The target, in the same format as --from. To keep a password off the command line, pass the literal text
        /// `store.url` to either flag. The command then uses the value of that setting.
        #[arg(long, value_name = "DIR_OR_URL")]
        to: String,
        #[command(flatten)]
        settings: StoreConfigArguments,
    },
    /// Distribute task streams across Citus worker nodes. `store.url` must point to the Citus coordinator.
    Distribute(StoreConfigArguments),
    /// Build the indexes that are missing after you upgrade a large store. If the store is embedded, stop the node
    /// first.
    Index(StoreConfigArguments),
    /// Record that the store was restored, for example from a disk snapshot. Run this command before you start the
    /// nodes.
    MarkRestored(StoreConfigArguments),
    /// Record that a stopped PostgreSQL database was moved with all its data, so that its open tasks are not reset. Run
    /// this command before you start the nodes.
    MarkMoved(StoreConfigArguments),
}

#[derive(Args)]
pub(crate) struct StoreConfigArguments {
    /// The configuration file. This command reads the `store` settings from it.
    #[arg(long, env = "MUSTER_CONFIG")]
    config: Option<PathBuf>,
    /// Override a store setting, such as `store.schema=muster`.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_name_and_value)]
    set: Vec<(String, String)>,
}

impl StoreConfigArguments {
    fn load(self) -> Result<Config, RunError> {
        Ok(ConfigArguments {
            config: self.config,
            set: self.set,
            ..ConfigArguments::default()
        }
        .load()?)
    }
}

/// Parses the value of `--from` or `--to`. Errors do not quote the value, because it may contain a
/// password.
fn parse_location<'a>(
    flag: &str,
    text: &'a str,
    config: &'a Config,
) -> Result<StoreLocation<'a>, RunError> {
    let store = &config.store;
    let url = text.trim();
    if url == "store.url" {
        return Ok(StoreLocation::Postgres(
            store.postgres().ok_or(MISSING_URL_ERROR)?,
        ));
    }
    if url == "store.data_dir" {
        return Ok(StoreLocation::Folder(&store.data_dir));
    }

    if url.starts_with("postgres://") || url.starts_with("postgresql://") {
        let settings = PostgresSettings {
            url,
            tls_ca: store.tls_ca.as_deref(),
            schema: store.schema.as_deref(),
            trusted_roles: &store.trusted_roles,
            skips_migration: false,
        };
        return Ok(StoreLocation::Postgres(settings));
    }

    let looks_like_database_url = url.contains(":/")
        || url.contains(':') && url.contains('@')
        || url.contains("dbname=")
        || url.contains("host=");
    if url.is_empty() || looks_like_database_url && !Path::new(text).is_dir() {
        return Err(
            format!("{flag} must be a folder, or a URL that begins with postgres://").into(),
        );
    }

    check_name(Path::new(text))
        .map_err(|error| error_message(error).replace("store.data_dir", flag))?;
    Ok(StoreLocation::Folder(Path::new(text)))
}

/// Describes the damaged rows of a store. Returns `None` if there are none.
pub(crate) fn describe_damage(damage: &BTreeSet<Damage>) -> Option<String> {
    let listed: Vec<String> = damage
        .iter()
        .take(LISTED_DAMAGE_MAX)
        .map(ToString::to_string)
        .collect();
    match damage.len() - listed.len() {
        _ if listed.is_empty() => None,
        0 => Some(format!("damaged rows in {}", listed.join(", "))),
        unlisted_count => Some(format!(
            "damaged rows in {}, and {unlisted_count} more",
            listed.join(", ")
        )),
    }
}

pub(crate) async fn run(command: StoreCommand) -> Result<(), RunError> {
    match command {
        StoreCommand::Copy { from, to, settings } => {
            copy_store(&from, &to, &settings.load()?).await
        }
        StoreCommand::Index(settings) => build_indexes(&settings.load()?).await,
        StoreCommand::MarkRestored(settings) => {
            Box::pin(super::backup::mark_restored(&settings.load()?)).await
        }
        StoreCommand::MarkMoved(settings) => {
            Box::pin(super::backup::mark_moved(&settings.load()?)).await
        }
        StoreCommand::Distribute(settings) => {
            let config = settings.load()?;
            let workers = Box::pin(distribute(
                &config.store.postgres().ok_or(MISSING_URL_ERROR)?,
            ))
            .await
            .map_err(error_message)?;
            print(&format!(
                "Task streams are distributed. Workers: {workers}. You do not need to reconfigure or \
                 restart the Muster nodes."
            ));
            Ok(())
        }
    }
}

async fn build_indexes(config: &Config) -> Result<(), RunError> {
    let is_complete = match config.store.postgres() {
        Some(settings) => Box::pin(muster_store::postgres::indexes::create(&settings)).await,
        None => muster_store::sqlite::create_indexes(&config.store.data_dir).map(|()| true),
    };
    print(if is_complete.map_err(error_message)? {
        "The store has all its indexes."
    } else {
        "A node is building the indexes. Run this command again later to check whether it has finished."
    });
    Ok(())
}

async fn copy_store(from: &str, to: &str, config: &Config) -> Result<(), RunError> {
    if from == to {
        return Err(
            "--from and --to refer to the same store. Set --to to a different, empty store.".into(),
        );
    }

    let from = parse_location("--from", from, config)?;
    let to = parse_location("--to", to, config)?;
    let clock = system_clock::environment();
    let last_report_ms = Cell::new(clock.monotonic_ms());
    let report_progress = |CopyProgress { table, rows, total }| {
        if rows == total || clock.monotonic_ms() >= last_report_ms.get() + PROGRESS_INTERVAL_MS {
            last_report_ms.set(clock.monotonic_ms());
            output::print_to_stderr(&format!("{table}: {rows} of {total} rows"));
        }
    };

    let CopyReport {
        rows,
        ledger,
        damage,
        is_source_marked,
    } = Box::pin(copy::copy(from, to, &report_progress))
        .await
        .map_err(error_message)?;
    let is_balanced =
        ledger.unbalanced_entries == 0 && ledger.mismatched_accounts == 0 && ledger.sum_micros == 0;
    let verdict = if is_balanced {
        "balances"
    } else {
        "does NOT balance (the source has the same problem)"
    };

    let setting = match to {
        StoreLocation::Folder(folder) => {
            format!("--data-dir {}, and without store.url", folder.display())
        }
        StoreLocation::Postgres(_) => "store.url set to that database".into(),
    };

    print(&format!(
        "Copied {rows} rows. Every table has the same number of rows as in the source. The ledger has {} \
         entries, and {verdict}.\nStart the node with {setting}. All keys and tokens stay valid, \
         including the operator token.",
        ledger.entries
    ));

    if let Some(damage) = describe_damage(&damage) {
        print(&format!("Both stores have {damage}. {DAMAGE_ADVICE}"));
    }

    if !is_source_marked {
        print(
            "The source could not be marked as copied. If you start a node on the source by mistake, you \
             will not get a warning.",
        );
    }

    Ok(())
}
