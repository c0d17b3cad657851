//! Ownership of hosted agent classes.

use muster_actors::ports::store::{AgentClass, ClassOwner, StoreError};
use muster_protocol::hosted::frame::Access;
use smol_str::SmolStr;

use crate::sql::{Failure, Row, Sql, values};

const SELECT: &str =
    "SELECT class, owner, needs_credential, owner_only, access_min, instances FROM hosted_classes";

fn read(row: &mut Row<'_>) -> Result<AgentClass, Failure> {
    let name = row.take()?;
    let owner = row.take()?;
    let access = match (row.take()?, row.take()?) {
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
        instances: row.take()?,
    })
}

pub async fn of_owner(sql: &Sql<'_>, owner: ClassOwner) -> Result<Vec<SmolStr>, Failure> {
    sql.many(
        "SELECT class FROM hosted_classes WHERE owner = ?1 ORDER BY class",
        &values![owner],
        |row| row.take(),
    )
    .await
}

pub async fn one(sql: &Sql<'_>, name: &str) -> Result<Option<AgentClass>, Failure> {
    sql.optional(&format!("{SELECT} WHERE class = ?1"), &values![name], read)
        .await
}

pub async fn claim(
    sql: &Sql<'_>,
    name: &str,
    access: Access,
    owners: &[ClassOwner],
    most: usize,
) -> Result<AgentClass, Failure> {
    let first = *owners.first().ok_or(StoreError::NotFound)?;
    let claim =
        "INSERT INTO hosted_classes (class, owner) VALUES (?1, ?2) ON CONFLICT (class) DO NOTHING";
    if sql.execute(claim, &values![name, first]).await? > 0
        && sql
            .count(
                "SELECT count(*) FROM hosted_classes WHERE owner = ?1",
                &values![first],
            )
            .await?
            > most as u64
    {
        return Err(StoreError::LimitReached.into());
    }

    let mut class = one(sql, name).await?.ok_or(StoreError::NotFound)?;
    if class.access != access && owners.contains(&class.owner) {
        let change =
            "UPDATE hosted_classes SET needs_credential = ?2, owner_only = ?3 WHERE class = ?1";
        sql.execute(
            change,
            &values![name, access != Access::Anyone, access == Access::Owner],
        )
        .await?;
        class.access = access;
    }

    Ok(class)
}

pub async fn assign(
    sql: &Sql<'_>,
    name: &str,
    owner: ClassOwner,
    access_min: Access,
) -> Result<AgentClass, Failure> {
    let assign = "INSERT INTO hosted_classes (class, owner, access_min) VALUES (?1, ?2, ?3)
        ON CONFLICT (class) DO UPDATE SET owner = excluded.owner, access_min = excluded.access_min";
    sql.execute(assign, &values![name, owner, access_min as i64])
        .await?;
    Ok(one(sql, name).await?.ok_or(StoreError::NotFound)?)
}

pub async fn purge_table(
    sql: &Sql<'_>,
    table: &str,
    name: &str,
    rows_max: usize,
) -> Result<usize, Failure> {
    let purge = format!(
        "DELETE FROM {table} WHERE ctid = ANY(ARRAY(SELECT ctid FROM {table} WHERE class = ?1 LIMIT ?2))"
    );
    sql.execute(&purge, &values![name, rows_max]).await
}

pub async fn purge(sql: &Sql<'_>, name: &str, rows_max: usize) -> Result<usize, Failure> {
    // Delete the instances first, which fences off any node that still writes to them.
    for table in ["hosted_instances", "hosted_timers", "hosted_pages"] {
        if let purged @ 1.. = purge_table(sql, table, name, rows_max).await? {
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
