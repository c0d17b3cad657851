//! Grants privileges to *node roles*: PostgreSQL roles that read and write Muster's rows, but do
//! not own the tables. `muster migrate --grant-to` makes a role a node role.
//!
//! Every migration extends the node roles' privileges in its own transaction. Granting them later
//! would make running nodes fail, because a new trigger writes to a new table with their role.

use super::{newest_version, relations, store_steps};
use crate::StoreError;
use crate::sql::postgres::session::quote_identifier;
use crate::sql::{Dialect, Sql, SqlFailure, values};

/// The privilege that marks a node role. It allows nothing, because a foreign key cannot refer to
/// this column, and default privileges never apply to a single column. Unlike a row of `meta`, the
/// mark cannot be written by a node, follows a renamed role, and ends when the role's privileges
/// are revoked.
const MARK: &str = "REFERENCES (at) ON muster_schema";

/// Defines `grantee` as the role named `?1`, and `relation` as the tables and sequences that `?2`
/// lists, each with the privileges that a node needs, in alphabetical order. A node needs UPDATE on
/// the sequences to advance them after a failover.
const WITH_NEEDED_PRIVILEGES: &str = "WITH grantee (role_id) AS (SELECT oid FROM pg_roles WHERE rolname::text = ?1::text),
    relation AS (
        SELECT oid AS id, relkind, relowner, relnamespace, relacl,
            CASE relkind WHEN 'S' THEN 'SEQUENCE ' ELSE 'TABLE ' END || oid::regclass::text AS object,
            CASE WHEN relkind = 'S' THEN ARRAY['UPDATE', 'USAGE']
                WHEN relname = 'muster_schema' THEN ARRAY['SELECT']
                ELSE ARRAY['DELETE', 'INSERT', 'SELECT', 'UPDATE'] END AS needed
        FROM pg_class
        WHERE relkind IN ('r', 'S') AND relname = ANY(string_to_array(?2, ',')) AND pg_table_is_visible(oid))";

/// The names of the objects in one version of the schema, separated by commas. The names that later
/// migrations use are left out, because they may still belong to another application.
pub struct SchemaObjects {
    relations: String,
    functions: String,
}

impl SchemaObjects {
    #[must_use]
    pub fn at_version(version: usize) -> Self {
        let mut applied = store_steps(Dialect::Postgres);
        applied.truncate(version);

        let mut relation_names = Vec::from_iter(relations(&applied));
        relation_names.push("muster_schema");
        let function_names: Vec<&str> = applied
            .iter()
            .flat_map(|step| step.sql().lines())
            .filter_map(|line| line.strip_prefix("CREATE FUNCTION ")?.split('(').next())
            .collect();

        Self {
            relations: relation_names.join(","),
            functions: function_names.join(","),
        }
    }
}

/// Returns the names of the node roles.
pub async fn list(sql: &Sql<'_>) -> Result<Vec<String>, SqlFailure> {
    let query = "SELECT DISTINCT r.rolname::text
        FROM pg_class c JOIN pg_attribute a ON a.attrelid = c.oid
        CROSS JOIN aclexplode(a.attacl) p JOIN pg_roles r ON r.oid = p.grantee
        WHERE c.relname = 'muster_schema' AND pg_table_is_visible(c.oid)
            AND a.attname = 'at' AND p.privilege_type = 'REFERENCES'
        ORDER BY 1";
    sql.many(query, &[], |row| row.take()).await
}

/// Gives the existing node roles and `new_roles` the privileges that a node needs on this version
/// of the schema. The caller must hold the migration lock.
///
/// Fails for a new role if the schema is newer than this program, which does not know all its
/// tables.
pub async fn grant_to_all(
    sql: &Sql<'_>,
    version: usize,
    new_roles: &[String],
) -> Result<(), SqlFailure> {
    let mut roles = list(sql).await?;
    if version > newest_version(Dialect::Postgres)
        && let Some(role) = new_roles.iter().find(|role| !roles.contains(role))
    {
        return Err(StoreError::Unavailable(format!(
            "a newer release has migrated the store, so this release does not know all the privileges that {} \
             needs. Run the newer release's `muster migrate --grant-to`",
            quote_identifier(role)
        ))
        .into());
    }

    roles.extend_from_slice(new_roles);
    roles.sort_unstable();
    roles.dedup();

    for role in roles {
        grant(sql, &role, &SchemaObjects::at_version(version)).await?;
    }
    Ok(())
}

async fn grant(sql: &Sql<'_>, role: &str, objects: &SchemaObjects) -> Result<(), SqlFailure> {
    let quoted_role = quote_identifier(role);
    set_relation_privileges(sql, role, objects).await?;
    sql.execute_batch(&format!("GRANT {MARK} TO {quoted_role}"))
        .await?;

    // Every role usually has the remaining privileges, which concern the database, the schema and
    // the functions.
    for privilege in missing_grants(sql, role, objects).await? {
        sql.execute_batch(&format!("GRANT {privilege} TO {quoted_role}"))
            .await?;
    }

    // PostgreSQL only warns about a GRANT that the current role may not make, so check the result.
    let mut missing = missing_grants(sql, role, objects).await?;
    if !list(sql).await?.iter().any(|marked| marked == role) {
        missing.push(MARK.to_owned());
    }
    let Some(privilege) = missing.first() else {
        return Ok(());
    };
    Err(StoreError::Unavailable(format!(
        "the role in `store.url` may not grant {privilege} to {quoted_role}. Run `muster migrate` as the \
         owner of that object, or ask the owner to grant the privilege"
    ))
    .into())
}

/// Replaces the role's own privileges on each table and sequence where it has fewer or more than a
/// node needs. Inherited privileges do not count, because those of PUBLIC are about to be revoked.
async fn set_relation_privileges(
    sql: &Sql<'_>,
    role: &str,
    objects: &SchemaObjects,
) -> Result<(), SqlFailure> {
    let query = format!(
        "{WITH_NEEDED_PRIVILEGES}
        SELECT object, array_to_string(needed, ', ') FROM grantee, relation
        WHERE relowner <> role_id AND needed <> ARRAY(
            SELECT DISTINCT p.privilege_type || CASE WHEN p.is_grantable THEN '*' ELSE '' END
            FROM aclexplode(relacl) p WHERE p.grantee = role_id ORDER BY 1)"
    );
    let differing: Vec<(String, String)> = sql
        .many(&query, &values![role, objects.relations.as_str()], |row| {
            Ok((row.take()?, row.take()?))
        })
        .await?;

    let quoted_role = quote_identifier(role);
    for (object, privileges) in differing {
        sql.execute_batch(&format!(
            "REVOKE ALL ON {object} FROM {quoted_role} CASCADE; GRANT {privileges} ON {object} TO {quoted_role}"
        ))
        .await?;
    }
    Ok(())
}

/// Returns the [`missing_privileges`], and CONNECT if the role lacks it.
async fn missing_grants(
    sql: &Sql<'_>,
    role: &str,
    objects: &SchemaObjects,
) -> Result<Vec<String>, SqlFailure> {
    let query = "SELECT 'CONNECT ON DATABASE ' || quote_ident(current_database()) FROM pg_roles
        WHERE rolname::text = ?1::text AND NOT has_database_privilege(oid, current_database(), 'CONNECT')";
    let mut missing: Vec<String> = sql.many(query, &values![role], |row| row.take()).await?;
    missing.extend(missing_privileges(sql, role, objects).await?);
    Ok(missing)
}

/// Returns the privileges that a connected node needs and the role lacks, such as `DELETE ON TABLE
/// tasks`. CONNECT is left out, because PostgreSQL checks it against the role that logs in, which
/// may then switch to another role.
pub async fn missing_privileges(
    sql: &Sql<'_>,
    role: &str,
    objects: &SchemaObjects,
) -> Result<Vec<String>, SqlFailure> {
    // A trigger's own function runs without the privilege EXECUTE.
    let query = format!(
        "{WITH_NEEDED_PRIVILEGES}
        SELECT 'USAGE ON SCHEMA ' || relnamespace::regnamespace::text FROM grantee, relation
            WHERE NOT has_schema_privilege(role_id, relnamespace, 'USAGE')
        UNION SELECT privilege || ' ON ' || object FROM grantee, relation, unnest(needed) privilege
            WHERE NOT CASE relkind WHEN 'S' THEN has_sequence_privilege(role_id, id, privilege)
                ELSE has_table_privilege(role_id, id, privilege) END
        UNION SELECT 'EXECUTE ON FUNCTION ' || f.oid::regprocedure::text FROM grantee, pg_proc f
            WHERE f.proname = ANY(string_to_array(?3, ',')) AND pg_function_is_visible(f.oid)
                AND f.prorettype <> 'trigger'::regtype AND NOT has_function_privilege(role_id, f.oid, 'EXECUTE')
        ORDER BY 1"
    );
    let parameters = values![role, objects.relations.as_str(), objects.functions.as_str()];
    sql.many(&query, &parameters, |row| row.take()).await
}

/// Returns whether the role can alter Muster's tables, or create objects beside them.
pub async fn can_change_schema(
    sql: &Sql<'_>,
    role: &str,
    objects: &SchemaObjects,
) -> Result<bool, SqlFailure> {
    let query = format!(
        "{WITH_NEEDED_PRIVILEGES}
        SELECT 1 FROM grantee, relation
        WHERE pg_has_role(role_id, relowner, 'MEMBER') OR has_schema_privilege(role_id, relnamespace, 'CREATE')
            OR has_table_privilege(role_id, id, 'TRIGGER')
        LIMIT 1"
    );
    sql.exists(&query, &values![role, objects.relations.as_str()])
        .await
}
