//! Records who owns each class of hosted agents, and who may access the class's instances.
//!
//! `access` is the level of access that the class's code asks for. `access_min` is the least strict
//! level that is allowed. When a class changes owner, `access_min` is set so that the former
//! owner's instances do not become more accessible.

use muster_protocol::base::json::Json;
use muster_protocol::hosted::frame::Access;
use smol_str::SmolStr;

use super::file_holds;
use crate::StoreError;
use crate::damage::Damage;
use crate::sql::{Row, Sql, SqlFailure, values};
use crate::types::{AgentClass, ClassOwner};

const SELECT_CLASSES: &str = "SELECT class, owner, needs_credential, owner_only, access_min,
    is_public_by_default, instances, project, package, deployment_keys FROM hosted_classes";

fn read_keys(row: &mut Row<'_>) -> Result<Vec<SmolStr>, SqlFailure> {
    let keys: Option<Vec<SmolStr>> = row
        .cell()?
        .document_or_report(Damage::somewhere_in("hosted_classes"))?;
    Ok(keys.unwrap_or_default())
}

fn read_class(row: &mut Row<'_>) -> Result<AgentClass, SqlFailure> {
    let name = row.take()?;
    let owner = row.take()?;

    let needs_credential: bool = row.take()?;
    let is_owner_only: bool = row.take()?;
    let access = match (needs_credential, is_owner_only) {
        (false, _) => Access::Anyone,
        (true, false) => Access::Credential,
        (true, true) => Access::Owner,
    };

    let access_min = match row.take::<i64>()? {
        0 => Access::Anyone,
        1 => Access::Credential,
        _ => Access::Owner,
    };

    Ok(AgentClass {
        name,
        owner,
        access,
        access_min,
        is_public_by_default: row.take()?,
        instances: row.take()?,
        project_keys: read_keys(row)?,
        package: row.take()?,
        deployment_keys: read_keys(row)?,
    })
}

pub async fn names_by_owner(sql: &Sql<'_>, owner: ClassOwner) -> Result<Vec<SmolStr>, SqlFailure> {
    sql.many(
        "SELECT class FROM hosted_classes WHERE owner = ?1 ORDER BY class",
        &values![owner],
        |row| row.take(),
    )
    .await
}

pub async fn find_class(sql: &Sql<'_>, name: &str) -> Result<Option<AgentClass>, SqlFailure> {
    sql.optional(
        &format!("{SELECT_CLASSES} WHERE class = ?1"),
        &values![name],
        read_class,
    )
    .await
}

/// Registers a class. If the class is new, it is assigned to the first of `owners`, who may own up
/// to `classes_max` classes. If it already exists and belongs to any of `owners`, its `access` is
/// updated.
pub async fn claim(
    sql: &Sql<'_>,
    name: &str,
    access: Access,
    owners: &[ClassOwner],
    classes_max: usize,
) -> Result<AgentClass, SqlFailure> {
    let first_owner = *owners.first().ok_or(StoreError::NotFound)?;
    let insert =
        "INSERT INTO hosted_classes (class, owner) VALUES (?1, ?2) ON CONFLICT (class) DO NOTHING";
    let is_new = sql.execute(insert, &values![name, first_owner]).await? > 0;
    if is_new {
        let count_classes = "SELECT count(*) FROM hosted_classes WHERE owner = ?1";
        if sql.count(count_classes, &values![first_owner]).await? > classes_max as u64 {
            return Err(StoreError::LimitReached.into());
        }
    }

    let mut class = find_class(sql, name).await?.ok_or(StoreError::NotFound)?;
    if class.access != access && owners.contains(&class.owner) {
        let update = "UPDATE hosted_classes
            SET needs_credential = ?2, owner_only = ?3, is_public_by_default = false WHERE class = ?1";
        sql.execute(
            update,
            &values![name, access != Access::Anyone, access == Access::Owner],
        )
        .await?;
        class.access = access;
        class.is_public_by_default = false;
    }

    Ok(class)
}

pub async fn set_project(sql: &Sql<'_>, class: &AgentClass) -> Result<(), SqlFailure> {
    let update = "UPDATE hosted_classes SET project = ?2, package = ?3, deployment_keys = ?4 WHERE class = ?1";
    let values = values![
        class.name.as_str(),
        Json::from_value(&class.project_keys),
        class.package.as_deref(),
        Json::from_value(&class.deployment_keys)
    ];
    sql.execute(update, &values).await?;
    Ok(())
}

pub async fn assign(
    sql: &Sql<'_>,
    name: &str,
    owner: ClassOwner,
    access_min: Access,
) -> Result<AgentClass, SqlFailure> {
    let assign = "INSERT INTO hosted_classes (class, owner, access_min) VALUES (?1, ?2, ?3)
        ON CONFLICT (class) DO UPDATE SET owner = excluded.owner, access_min = excluded.access_min,
            project = '[]', package = NULL, deployment_keys = '[]'";
    sql.execute(assign, &values![name, owner, access_min as i64])
        .await?;
    Ok(find_class(sql, name).await?.ok_or(StoreError::NotFound)?)
}

pub async fn purge_table(
    sql: &Sql<'_>,
    table: &str,
    name: &str,
    rows_max: usize,
) -> Result<usize, SqlFailure> {
    let purge = format!(
        "DELETE FROM {table} WHERE ctid = ANY(ARRAY(SELECT ctid FROM {table} WHERE class = ?1 LIMIT ?2))"
    );
    sql.execute(&purge, &values![name, rows_max]).await
}

/// Deletes up to `rows_max` rows of a class's data, and returns how many. Once no data remains,
/// deletes the class itself and returns 0.
pub async fn purge(sql: &Sql<'_>, name: &str, rows_max: usize) -> Result<usize, SqlFailure> {
    // Delete the instances first, so that any node that still runs an instance can no longer write.
    let delete_instances = "DELETE FROM hosted_instances
        WHERE ctid = ANY(ARRAY(SELECT ctid FROM hosted_instances WHERE class = ?1 LIMIT ?2)) RETURNING name";
    let deleted_names: Vec<SmolStr> = sql
        .many(delete_instances, &values![name, rows_max], |row| row.take())
        .await?;
    if !deleted_names.is_empty() {
        let names: Vec<&str> = deleted_names.iter().map(SmolStr::as_str).collect();
        file_holds::release(sql, name, &names).await?;
        return Ok(names.len());
    }

    for table in ["hosted_timers", "hosted_pages"] {
        let purged = purge_table(sql, table, name, rows_max).await?;
        if purged > 0 {
            return Ok(purged);
        }
    }

    sql.execute(
        "DELETE FROM hosted_classes WHERE class = ?1",
        &values![name],
    )
    .await
    .map(|_| 0)
}
