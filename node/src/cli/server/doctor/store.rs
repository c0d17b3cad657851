//! Implements the store checks of `muster doctor`. For SQLite, it checks the data directory and the
//! database file. For PostgreSQL, it checks the database server.
//!
//! The checks report *damaged* rows, whose data can no longer be decoded. They also warn if
//! `muster store copy` has copied this store to another database, because the operator may still be
//! using the old one by mistake.

use std::collections::BTreeSet;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use muster_platform::system_clock;
use muster_protocol::reports::alerts::{FREE_BYTES_LOW, FREE_BYTES_MIN};
use muster_store::postgres::inspect::{Inspection, Replication};
use muster_store::sqlite::backup::error_message;
use muster_store::sqlite::folder::{COPIED_MARKER, STORE_FILE, check_name};
use muster_store::{postgres, sqlite};
use rustix::process::{getegid, geteuid, getgroups};

use super::DoctorReport;
use crate::cli::server::store::{DAMAGE_ADVICE, describe_damage};
use crate::config::Config;

const CHECK: &str = "store";
const TIMEOUT: Duration = Duration::from_secs(15);
/// The time limit for scanning PostgreSQL for damaged rows.
const DAMAGE_SCAN_TIMEOUT: Duration = Duration::from_secs(60);
const WAS_COPIED_WARNING: &str =
    "the store was copied to another store, and does not contain the data written there since";
/// The size up to which every page of an SQLite database is checked. Reading a larger database
/// would take minutes and compete with a running node.
const FULL_SCAN_BYTES_MAX: u64 = 1 << 30;

pub(super) async fn check(config: &Config, report: &mut DoctorReport) {
    let Some(settings) = config.store.postgres() else {
        if !config.store.migrate
            && let Err(error) = sqlite::inspect::require_migrated(&config.store.data_dir)
        {
            let advice = "Migrate the store, or turn on store.migrate.";
            return report.fail(CHECK, error_message(error), advice);
        }
        return check_embedded_store(&config.store.data_dir, report);
    };

    let inspecting =
        postgres::inspect::inspect(&settings, &config.limits, system_clock::uncorrected_time);
    let advice = "Check store.url and store.tls_ca, and that PostgreSQL accepts connections from this machine.";
    match tokio::time::timeout(TIMEOUT, Box::pin(inspecting)).await {
        Ok(Ok(inspection)) => {
            check_postgres_server(&inspection, config, report);
            if inspection.has_tables {
                Box::pin(check_postgres_rows(&settings, report)).await;
            }
        }
        Ok(Err(error)) => report.fail(CHECK, error_message(error), advice),
        Err(_) => report.fail(CHECK, "PostgreSQL did not respond in time", advice),
    }
}

async fn check_postgres_rows(settings: &postgres::PostgresSettings<'_>, report: &mut DoctorReport) {
    let mut damaged_rows = BTreeSet::new();
    let scan_result = tokio::time::timeout(
        DAMAGE_SCAN_TIMEOUT,
        Box::pin(postgres::inspect::find_damage(settings, &mut damaged_rows)),
    )
    .await;
    match scan_result {
        Ok(Ok(())) => {}
        Ok(Err(error)) => report.skip(
            CHECK,
            &format!(
                "the store could not be checked for damaged rows: {}",
                error_message(error)
            ),
        ),
        Err(_) => report.skip(
            CHECK,
            "the check for damaged rows was stopped, because it took more than a minute",
        ),
    }

    if let Some(damage) = describe_damage(&damaged_rows) {
        report.fail(CHECK, format!("the store has {damage}"), DAMAGE_ADVICE);
    }
}

fn check_postgres_server(inspection: &Inspection, config: &Config, report: &mut DoctorReport) {
    let limits = &config.limits;
    let tables = if inspection.has_tables {
        "has Muster's tables"
    } else {
        "has no tables yet"
    };
    report.ok(
        CHECK,
        format!(
            "PostgreSQL {} is reachable and {tables}",
            inspection.version
        ),
    );

    if inspection.encoding != "UTF8" {
        report.fail(
            CHECK,
            format!(
                "the database's encoding is {}, but Muster requires UTF8",
                inspection.encoding
            ),
            "Create the database with ENCODING 'UTF8'.",
        );
    }

    if inspection.is_read_only {
        report.fail(
            CHECK,
            "the database is read-only",
            "Point store.url at the primary.",
        );
    }

    if config.store.migrate && !inspection.may_create_tables {
        let status = if inspection.needs_migration {
            "fail"
        } else {
            "warn"
        };
        let advice = "GRANT USAGE, CREATE on the schema to the node's role, or set store.schema to a schema that \
             the role owns. Alternatively, run `muster migrate` as another role, and turn off store.migrate.";
        report.add(
            CHECK,
            status,
            "the role cannot create tables, which migrations need",
            Some(advice),
        );
    }

    if !inspection.fsync {
        report.warn(
            CHECK,
            "a power failure can lose acknowledged writes",
            "Set fsync = on in PostgreSQL.",
        );
    }

    check_standbys(&inspection.replication, report);
    if !inspection.shows_timeline && !inspection.is_read_only {
        report.skip(
            CHECK,
            "PostgreSQL hides its timeline, so a node cannot detect every restore. Run \
             `muster store mark-restored` after each restore",
        );
    }

    let used = postgres::connections_used(inspection.connections_max, limits);
    if used < limits.store_connections_max {
        let detail = format!(
            "PostgreSQL allows the role {} connections, so a node uses {used} instead of {}",
            inspection.connections_max, limits.store_connections_max
        );
        report.warn(
            CHECK,
            detail,
            "Raise the CONNECTION LIMIT or max_connections, or lower limits.store_connections_max.",
        );
    }

    if !inspection.foreign_roles.is_empty() {
        let detail = format!(
            "Muster's tables contain secrets and are accessible to {}",
            inspection.foreign_roles.join(", ")
        );
        report.warn(
            CHECK,
            detail,
            "The node revokes these privileges at its next start. To keep a role's access, add the role \
             to store.trusted_roles.",
        );
    }

    if inspection.was_copied {
        let advice = format!(
            "Use the copy. To keep using this store instead, run {}.",
            postgres::UNMARK_COPIED
        );
        report.warn(CHECK, WAS_COPIED_WARNING, &advice);
    }

    report.compare_clock("PostgreSQL", inspection.clock_ahead_ms);
}

/// Reports an old primary that still accepts writes after a standby was promoted.
pub(super) async fn check_single_primary(config: &Config, report: &mut DoctorReport) {
    let Some(settings) = config.store.postgres() else {
        return;
    };

    let survey = postgres::inspect::has_several_primaries(&settings, &config.limits);
    if matches!(tokio::time::timeout(TIMEOUT, survey).await, Ok(Ok(true))) {
        report.fail(
            CHECK,
            "several servers in store.url accept writes, so the nodes may write to an old primary",
            "Stop every primary but one. The writes that only a stopped server has are lost.",
        );
    }
}

fn check_standbys(replication: &Replication, report: &mut DoctorReport) {
    let &Replication {
        is_synchronous,
        standbys,
        asynchronous_standbys,
    } = replication;

    if !is_synchronous && standbys == 0 {
        report.ok(
            CHECK,
            "PostgreSQL shows no standby, synchronous or otherwise",
        );
    } else if !is_synchronous {
        report.warn(
            CHECK,
            "PostgreSQL's standbys are asynchronous, so a failover can lose acknowledged writes",
            "Set synchronous_standby_names, and keep synchronous_commit = on. With Patroni, set \
             synchronous_mode.",
        );
    } else if standbys == asynchronous_standbys {
        report.warn(
            CHECK,
            "PostgreSQL requires a synchronous standby, but none is connected, so writes have to wait",
            "Start a standby that synchronous_standby_names lists.",
        );
    } else if asynchronous_standbys > 0 {
        let detail = format!(
            "commits wait for a synchronous standby, but not for {asynchronous_standbys} of the {standbys} \
             standbys. Promote only a synchronous one"
        );
        report.ok(CHECK, detail);
    } else {
        report.ok(CHECK, "commits wait for a synchronous standby");
    }
}

fn check_embedded_store(folder: &Path, report: &mut DoctorReport) {
    let advice = "Run this command as the system user that runs the node, and set store.data_dir to a directory \
         that this user owns.";
    let file = folder.join(STORE_FILE);
    let name = file.display();
    if let Err(error) = check_name(folder) {
        return report.fail(CHECK, error_message(error), advice);
    }

    let file_metadata = match file.metadata() {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return report.fail(CHECK, format!("{name}: {error}"), advice);
        }
        result => result.ok(),
    };

    // The folder may not exist yet, so the nearest existing ancestor is checked.
    let folder_metadata = folder
        .ancestors()
        .chain([Path::new(".")])
        .find_map(|path| path.metadata().ok());
    if !folder_metadata
        .iter()
        .chain(&file_metadata)
        .all(is_writable)
    {
        return report.fail(CHECK, format!("{name} cannot be written"), advice);
    }

    check_free_space(folder, report);
    let Some(file_metadata) = file_metadata.filter(|file| file.len() > 0) else {
        return report.ok(CHECK, format!("the first start will create {name}"));
    };

    let read_pages = file_metadata.len() <= FULL_SCAN_BYTES_MAX;
    let result = sqlite::inspect::inspect(&file, read_pages)
        .and_then(|()| sqlite::inspect::find_damage(&file, read_pages));
    match result.map(|damage| describe_damage(&damage)) {
        Ok(Some(damage)) => report.fail(CHECK, format!("{name} has {damage}"), DAMAGE_ADVICE),
        Ok(None) if read_pages => report.ok(CHECK, format!("{name} is intact")),
        Ok(None) => report.ok(
            CHECK,
            format!("{name} opens, but is too large to check here; `muster backup` checks its content"),
        ),
        Err(error) => report.fail(
            CHECK,
            format!("{name}: {}", error_message(error)),
            "If the store is busy, try again. If a newer release wrote the store, upgrade Muster. If the \
             store is damaged, use `muster restore`.",
        ),
    }

    let copy_marker = folder.join(COPIED_MARKER);
    if copy_marker.exists() {
        let advice = format!(
            "Use the copy. To keep using this store instead, delete {}.",
            copy_marker.display()
        );
        report.warn(CHECK, WAS_COPIED_WARNING, &advice);
    }

    if file_metadata.mode() & 0o077 != 0 {
        report.warn(
            CHECK,
            format!("{name} contains secrets and is accessible to other users"),
            "Run chmod 600 on the file.",
        );
    }
}

fn check_free_space(folder: &Path, report: &mut DoctorReport) {
    let volume = folder
        .ancestors()
        .chain([Path::new(".")])
        .find_map(|path| rustix::fs::statvfs(path).ok());
    let Some(volume) = volume.filter(|volume| volume.f_blocks > 0) else {
        return;
    };

    let free_bytes = volume.f_bavail.saturating_mul(volume.f_frsize);
    let detail = format!(
        "the volume of {} has {} MiB free",
        folder.display(),
        free_bytes >> 20
    );

    let advice = "Free some disk space, or enlarge the volume. A node rejects all writes while the volume is full.";
    match free_bytes {
        ..FREE_BYTES_MIN => report.fail(CHECK, detail, advice),
        FREE_BYTES_MIN..FREE_BYTES_LOW => report.warn(CHECK, detail, advice),
        _ => {}
    }
}

/// Returns whether this process can write to the file. The answer is based on the mode bits,
/// because `muster doctor` must not change anything with a trial write.
fn is_writable(file: &Metadata) -> bool {
    let in_group = getgroups()
        .unwrap_or_default()
        .into_iter()
        .chain([getegid()])
        .any(|group| group.as_raw() == file.gid());
    let write_bit = match (file.uid() == geteuid().as_raw(), in_group) {
        (true, _) => 0o200,
        (false, true) => 0o020,
        (false, false) => 0o002,
    };
    geteuid().is_root() || file.mode() & write_bit != 0
}
