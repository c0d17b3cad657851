//! Keeps the files that the state, the database or the timers of a hosted agent's instance mention.
//! A *hold* is a row of `file_holds` that keeps a file.
//!
//! The holder's id is a hash of the instance's class and name. A write contains only the changed
//! pages and can only add holds. Holds are released when the instance is deleted, or when it starts,
//! because a start reads all of its data anyway. The job that deletes files removes any hold whose
//! instance has gone in another way, or has passed to another owner.

use std::collections::BTreeSet;

use muster_protocol::base::idempotency::derive_id;
use muster_protocol::base::ids::FileId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::files::references::MentionedFiles;
use muster_protocol::files::split_references::scan_pages;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::storage::{ClaimedInstance, DatabasePages};
use parking_lot::Mutex;

use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::tables::files::deletion;
use crate::tables::files::holds::{self, CLASS_OWNER_OWNS_FILE, NewHold};
use crate::types::HolderId;

/// The number of classes that the node remembers having warned of.
const WARNED_CLASSES_MAX: usize = 1_000;

/// Warns once for each class, because an instance repeats its references in every write.
fn warn_of_foreign_file(class: &str, file: FileId) {
    static WARNED_CLASSES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    let mut warned_classes = WARNED_CLASSES.lock();
    if warned_classes.len() == WARNED_CLASSES_MAX {
        warned_classes.clear();
    }
    if warned_classes.insert(class.to_owned()) {
        tracing::warn!(class, %file, "a hosted agent has stored a reference to another owner's file, \
            which does not keep the file from being deleted. Upload a copy with an agent of the class's owner");
    }
}

fn holder_id(class: &str, name: &str) -> HolderId {
    derive_id(&[b"hosted instance", class.as_bytes(), name.as_bytes()])
}

pub fn files_in(state: Option<&Json>, pages: Option<&DatabasePages>) -> MentionedFiles {
    let mut files = MentionedFiles::in_documents(state);
    if let Some(pages) = pages {
        scan_pages(&pages.put, &mut files);
    }
    files
}

/// Makes an instance hold those of the files that belong to the owner of its class. Another owner's
/// file is not held, so that a class cannot keep data that the other owner has deleted.
pub async fn add(
    sql: &Sql<'_>,
    key: &InstanceKey,
    files: &MentionedFiles,
) -> Result<(), SqlFailure> {
    if files.is_empty() {
        return Ok(());
    }

    let holder = holder_id(&key.class, &key.name);
    let select_missing = format!(
        "SELECT f.id, coalesce({CLASS_OWNER_OWNS_FILE}, false)
        FROM files f JOIN agents a ON a.id = f.client JOIN hosted_classes c ON c.class = ?3 WHERE f.id = ANY(?1)
            AND NOT EXISTS (SELECT 1 FROM file_holds h WHERE h.holder = ?2 AND h.file = f.id)"
    );
    let params = [Value::ids(files.ids()), holder.into(), (&*key.class).into()];
    let missing_files: Vec<(FileId, bool)> = sql
        .many(&select_missing, &params, |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;

    let mut missing = Vec::new();
    for (file, has_same_owner) in missing_files {
        if has_same_owner {
            missing.push(NewHold::unshared(holder, file));
        } else {
            warn_of_foreign_file(&key.class, file);
        }
    }
    if missing.is_empty() {
        return Ok(());
    }

    holds::insert(sql, &missing, false, Timestamp::default()).await?;

    let name_instance =
        "UPDATE file_holds SET class = ?2, instance = ?3 WHERE holder = ?1 AND class IS NULL";
    sql.defer(name_instance, &values![holder, &*key.class, &*key.name])
        .await
}

/// Makes a starting instance hold exactly the files that it mentions.
pub async fn review(
    sql: &Sql<'_>,
    key: &InstanceKey,
    instance: &ClaimedInstance,
) -> Result<(), SqlFailure> {
    let mut files = files_in(instance.state.as_ref(), Some(&instance.pages));
    add(sql, key, &files).await?;

    let holder = holder_id(&key.class, &key.name);
    let select_others = "SELECT file FROM file_holds WHERE holder = ?1 AND file <> ALL(?2)";
    let params = [holder.into(), Value::ids(files.ids())];
    let other_files: Vec<FileId> = sql.many(select_others, &params, |row| row.take()).await?;
    if other_files.is_empty() {
        return Ok(());
    }

    let select_timers = "SELECT body FROM hosted_timers WHERE class = ?1 AND name = ?2";
    let read_mentions = |row: &mut Row<'_>| {
        let mut mentions = MentionedFiles::default();
        mentions.add_from(row.cell()?.bytes());
        Ok(mentions)
    };
    let params = values![&*key.class, &*key.name];
    for mentions in sql.many(select_timers, &params, read_mentions).await? {
        files.merge(mentions);
    }

    holds::release_others(sql, holder, &files).await
}

/// Releases the files of deleted instances.
pub async fn release(sql: &Sql<'_>, class: &str, names: &[&str]) -> Result<(), SqlFailure> {
    let holders = names.iter().map(|name| holder_id(class, name)).collect();
    deletion::release(sql, holders).await
}
