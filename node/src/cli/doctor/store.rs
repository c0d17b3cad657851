//! Checks the data directory and its database, or the PostgreSQL server.

use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use muster_platform::system_clock;
use muster_store::postgres::inspect::Inspection;
use muster_store::sqlite::backup::problem;
use muster_store::sqlite::folder::{STORE, check_name};
use muster_store::{postgres, sqlite};
use rustix::process::{getegid, geteuid, getgroups};

use super::Report;
use crate::config::Config;

const CHECK: &str = "store";
const TIMEOUT: Duration = Duration::from_secs(15);
/// Reading all pages of a larger database would take minutes and compete with a running node.
const READ_BYTES_MAX: u64 = 1 << 30;

pub(super) async fn check(config: &Config, report: &mut Report) {
    let Some(url) = &config.store.url else { return embedded(&config.store.data_dir, report) };
    let inspecting = postgres::inspect::inspect(
        url.reveal(),
        config.store.tls_ca.as_deref(),
        &config.limits,
        system_clock::own_time,
    );
    let advice =
        "Check store.url and store.tls_ca, and that PostgreSQL accepts connections from this machine.";
    match tokio::time::timeout(TIMEOUT, Box::pin(inspecting)).await {
        Ok(Ok(server)) => database(&server, config.limits.store_connections_max, report),
        Ok(Err(error)) => report.fail(CHECK, problem(error), advice),
        Err(_) => report.fail(CHECK, "PostgreSQL does not answer", advice),
    }
}

fn database(server: &Inspection, connections: usize, report: &mut Report) {
    let tables = if server.has_tables { "has Muster's tables" } else { "has no tables yet" };
    report.ok(CHECK, format!("PostgreSQL {} is reachable and {tables}", server.version));
    if server.encoding != "UTF8" {
        report.fail(
            CHECK,
            format!("the encoding is {}", server.encoding),
            "Create the database with ENCODING 'UTF8'.",
        );
    }
    if server.is_read_only {
        report.fail(CHECK, "the database is read-only", "Point store.url at the primary.");
    }
    if !server.may_create_tables {
        let status = if server.has_tables { "warn" } else { "fail" };
        let advice = "GRANT USAGE, CREATE on the schema to the node's role.";
        report.add(CHECK, status, "the role cannot create tables, which migrations need", Some(advice));
    }
    if !server.fsync {
        report.warn(CHECK, "a power failure can lose acknowledged writes", "Set fsync = on in PostgreSQL.");
    }
    if server.connections_max < connections as i64 {
        report.warn(
            CHECK,
            format!(
                "PostgreSQL allows {} connections; each node opens up to {connections}",
                server.connections_max
            ),
            "Raise max_connections, or lower limits.store_connections_max.",
        );
    }
    report.compare_clock("PostgreSQL", server.clock_ahead_ms);
}

fn embedded(folder: &Path, report: &mut Report) {
    let advice = "Run this as the node's user, and set store.data_dir to a directory that this user owns.";
    let file = folder.join(STORE);
    let name = file.display();
    if let Err(error) = check_name(folder) {
        return report.fail(CHECK, problem(error), advice);
    }
    let existing = match file.metadata() {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return report.fail(CHECK, format!("{name}: {error}"), advice);
        }
        found => found.ok(),
    };
    let parent = folder.ancestors().chain([Path::new(".")]).find_map(|path| path.metadata().ok());
    if !parent.iter().chain(&existing).all(is_writable) {
        return report.fail(CHECK, format!("{name} cannot be written"), advice);
    }
    let Some(existing) = existing.filter(|file| file.len() > 0) else {
        return report.ok(CHECK, format!("the first start will create {name}"));
    };
    let read_pages = existing.len() <= READ_BYTES_MAX;
    match sqlite::inspect::inspect(&file, read_pages) {
        Ok(()) if read_pages => report.ok(CHECK, format!("{name} is intact")),
        Ok(()) => report.ok(CHECK, format!("{name} opens; at this size, `muster backup` checks its content")),
        Err(error) => report.fail(
            CHECK,
            format!("{name}: {}", problem(error)),
            "If it is busy, try again. If it is newer, upgrade Muster. If it is damaged, use `muster restore`.",
        ),
    }
    if existing.mode() & 0o077 != 0 {
        report.warn(
            CHECK,
            format!("{name} holds secrets and is open to other users"),
            "Run chmod 600 on it.",
        );
    }
}

/// Judges by the mode bits, because a trial write would be a change.
fn is_writable(file: &Metadata) -> bool {
    let in_group = getgroups()
        .unwrap_or_default()
        .into_iter()
        .chain([getegid()])
        .any(|group| group.as_raw() == file.gid());
    let bit = match (file.uid() == geteuid().as_raw(), in_group) {
        (true, _) => 0o200,
        (false, true) => 0o020,
        (false, false) => 0o002,
    };
    geteuid().is_root() || file.mode() & bit != 0
}
