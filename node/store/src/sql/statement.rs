//! Translates SQL statements into the syntax of each database.
//!
//! Statements are written for PostgreSQL, with `?1` for the first parameter. For SQLite, casts and
//! lock clauses are removed, functions are renamed and lists become `rarray`. For PostgreSQL,
//! `INDEXED BY` hints are removed.

use std::fmt::Write;
use std::sync::{Arc, LazyLock};

use muster_platform::cache::Cache;
use tokio_postgres::types::Type;

/// The capacity of each translation cache. It exceeds the number of statements in the store.
const CACHE_CAPACITY: usize = 4_096;

type Translations = LazyLock<Cache<String, Arc<str>>>;

static SQLITE: Translations = LazyLock::new(|| Cache::new(CACHE_CAPACITY));
static POSTGRES: Translations = LazyLock::new(|| Cache::new(CACHE_CAPACITY));
static MULTI_ROW: Translations = LazyLock::new(|| Cache::new(CACHE_CAPACITY));

fn translate_cached(
    cache: &Translations,
    sql: &str,
    translate: impl FnOnce(&str) -> String,
) -> Arc<str> {
    cache.get(sql).unwrap_or_else(|| {
        let translated: Arc<str> = translate(sql).into();
        cache.insert(sql.to_owned(), translated.clone());
        translated
    })
}

pub fn for_sqlite(sql: &str) -> Arc<str> {
    translate_cached(&SQLITE, sql, translate_to_sqlite)
}

pub fn for_postgres(sql: &str) -> Arc<str> {
    translate_cached(&POSTGRES, sql, |sql| {
        with_parameter_prefix(&without_hints(&on_one_line(sql)), "$")
    })
}

/// Rewrites a single-row statement into a PostgreSQL statement that handles many rows. Each
/// parameter becomes an array of the corresponding type in `types`.
///
/// In the single-row statement, write `key IN (?1)` rather than `key = ?1`. With `=`, PostgreSQL
/// may scan the entire index if its statistics say that the table is empty. This function turns
/// `IN` into a condition that cannot be evaluated with a hash join or a merge join. On a connection
/// with `PlanningMode::ByKey`, PostgreSQL then has to look up each row by its key.
pub fn for_many_rows(sql: &str, types: &[Type]) -> Arc<str> {
    translate_cached(&MULTI_ROW, sql, |sql| translate_to_multi_row(sql, types))
}

/// Raises the numbers of a PostgreSQL statement's parameters by `offset`.
pub fn renumbered(sql: &str, offset: usize) -> String {
    let mut parts = sql.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|character: char| character.is_ascii_digit());
        let number: usize = part[..part.len() - rest.len()].parse().unwrap_or(0);
        // Writing into a String cannot fail.
        let _ = write!(text, "${}{rest}", number + offset);
    }
    text
}

/// Replacements from PostgreSQL to SQLite syntax.
const SQLITE_REPLACEMENTS: &[(&str, &str)] = &[
    ("greatest(", "max("),
    ("least(", "min("),
    ("strpos(", "instr("),
    ("ctid", "rowid"),
    ("= ANY(", "IN rarray("),
    ("<> ALL(", "NOT IN rarray("),
    // SQLite uses a partial index only if the query spells the condition exactly as the index does.
    ("= true", "= 1"),
    ("= false", "= 0"),
    // Write `LIMIT 0 + ?` instead of `LIMIT ?`. If the limit is a plain parameter, SQLite uses its
    // value to plan the query, and therefore recompiles the statement on every call.
    ("LIMIT ?", "LIMIT 0 + ?"),
];

fn translate_to_sqlite(sql: &str) -> String {
    let text = without_arrays(&without_locks(&without_casts(&on_one_line(sql))));
    SQLITE_REPLACEMENTS
        .iter()
        .fold(text, |text, (postgres, sqlite)| {
            text.replace(postgres, sqlite)
        })
}

/// Collapses whitespace to single spaces.
fn on_one_line(sql: &str) -> String {
    sql.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn is_identifier_char(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// Removes casts such as `::bigint` and `::uuid[]`.
fn without_casts(sql: &str) -> String {
    let mut parts = sql.split("::");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(is_identifier_char);
        text.push_str(rest.strip_prefix("[]").unwrap_or(rest));
    }
    text
}

/// Removes row-locking clauses such as `FOR UPDATE`.
fn without_locks(sql: &str) -> String {
    let mut parts = sql.split(" FOR ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let modes = ["NO KEY UPDATE", "KEY SHARE", "UPDATE", "SHARE"];
        let Some(mut rest) = modes.iter().find_map(|mode| part.strip_prefix(mode)) else {
            text.push_str(" FOR ");
            text.push_str(part);
            continue;
        };
        if let Some(table_onward) = rest.strip_prefix(" OF ") {
            rest = table_onward.trim_start_matches(is_identifier_char);
        }
        text.push_str(rest.strip_prefix(" SKIP LOCKED").unwrap_or(rest));
    }

    text
}

/// Rewrites `= ANY(ARRAY(query))`, which makes PostgreSQL run the subquery once, to `IN (query)`.
fn without_arrays(sql: &str) -> String {
    let Some((before, rest)) = sql.split_once("= ANY(ARRAY(") else {
        return sql.to_owned();
    };
    let (query, after) = rest.split_at(closing_parenthesis_offset(rest));
    format!(
        "{before}IN ({}{}",
        without_arrays(query),
        without_arrays(&after[1..])
    )
}

/// Removes `INDEXED BY` hints.
fn without_hints(sql: &str) -> String {
    let mut parts = sql.split(" INDEXED BY ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        text.push_str(part.trim_start_matches(is_identifier_char));
    }
    text
}

/// Replaces the `?` prefix of parameters.
fn with_parameter_prefix(sql: &str, mark: &str) -> String {
    sql.replace('?', mark)
}

fn translate_to_multi_row(sql: &str, types: &[Type]) -> String {
    let mut arrays = String::new();
    let mut names = String::new();
    for (index, kind) in types.iter().enumerate() {
        let comma = if index == 0 { "" } else { ", " };
        let number = index + 1;
        // Writing into a String cannot fail.
        let _ = write!(arrays, "{comma}${number}::{}[]", kind.name());
        let _ = write!(names, "{comma}c{number}");
    }

    let sql = with_parameter_prefix(&without_hints(&on_one_line(sql)), "x.c");
    if let Some((into, rest)) = sql.split_once(" VALUES (") {
        let (values, after) = rest.split_at(closing_parenthesis_offset(rest));
        return format!(
            "{into} SELECT {values} FROM unnest({arrays}) AS x ({names}){}",
            &after[1..]
        );
    }

    let from = match sql.split(' ').next() {
        Some("DELETE") => "USING",
        Some("SELECT") => "CROSS JOIN",
        _ => "FROM",
    };
    let (before, condition) = sql.split_at(where_clause_offset(&sql));
    let condition = condition.replace(" IN (x.c1)", " = ANY(ARRAY[x.c1])");
    format!("{before} {from} unnest({arrays}) AS x ({names}){condition}")
}

/// Returns the offset of the closing parenthesis that matches an opening parenthesis just before
/// `text`.
fn closing_parenthesis_offset(text: &str) -> usize {
    let mut depth = 1;
    let end = text.char_indices().find(|(_, character)| {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        depth == 0
    });
    end.map_or(text.len() - 1, |(at, _)| at)
}

/// Returns the offset of the top-level `WHERE` clause, or the length of `sql` if there is none.
fn where_clause_offset(sql: &str) -> usize {
    let is_top_level = |at: usize| {
        let before = &sql[..at];
        before.matches('(').count() == before.matches(')').count()
    };
    sql.match_indices(" WHERE ")
        .map(|(at, _)| at)
        .find(|at| is_top_level(*at))
        .unwrap_or(sql.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_database_gets_what_it_takes() {
        let sql = "SELECT sum(x)::bigint FROM t INDEXED BY t_open
                   WHERE open = true AND id = ANY(?1) AND at < greatest(?2, ?3::bigint) FOR NO KEY UPDATE OF t SKIP LOCKED";
        assert_eq!(
            &*for_sqlite(sql),
            "SELECT sum(x) FROM t INDEXED BY t_open WHERE open = 1 AND id IN rarray(?1) AND at < max(?2, ?3)"
        );

        assert_eq!(
            &*for_postgres(sql),
            "SELECT sum(x)::bigint FROM t WHERE open = true AND id = ANY($1) AND at < greatest($2, $3::bigint) \
             FOR NO KEY UPDATE OF t SKIP LOCKED"
        );
        let once = "DELETE FROM t WHERE id = ANY(ARRAY(SELECT id FROM t WHERE (a = ?1) FOR UPDATE)) AND b = true";
        assert_eq!(
            &*for_sqlite(once),
            "DELETE FROM t WHERE id IN (SELECT id FROM t WHERE (a = ?1)) AND b = 1"
        );

        let inner = "DELETE FROM t WHERE id IN (SELECT id FROM t LIMIT ?1 FOR UPDATE SKIP LOCKED) RETURNING id";
        assert_eq!(
            &*for_sqlite(inner),
            "DELETE FROM t WHERE id IN (SELECT id FROM t LIMIT 0 + ?1) RETURNING id"
        );
    }

    #[test]
    fn sqlite_compiles_a_query_with_a_limit_once() {
        let connection = rusqlite::Connection::open_in_memory().unwrap();
        connection
            .execute_batch("CREATE TABLE t (id INTEGER); INSERT INTO t VALUES (1), (2), (3)")
            .unwrap();
        let mut query = connection
            .prepare(&for_sqlite("SELECT id FROM t ORDER BY id LIMIT ?1"))
            .unwrap();

        for limit in 0..3_usize {
            assert_eq!(query.query_map([limit], |_| Ok(())).unwrap().count(), limit);
        }
        assert_eq!(query.get_status(rusqlite::StatementStatus::RePrepare), 0);
    }

    #[test]
    fn a_statement_for_one_row_becomes_one_for_many() {
        let types = [Type::UUID, Type::INT8];
        assert_eq!(
            &*for_many_rows(
                "INSERT INTO t (a, b, c) VALUES (?1, (SELECT max(n) FROM t WHERE a = ?1), ?2) ON CONFLICT DO NOTHING",
                &types
            ),
            "INSERT INTO t (a, b, c) SELECT x.c1, (SELECT max(n) FROM t WHERE a = x.c1), x.c2 \
             FROM unnest($1::uuid[], $2::int8[]) AS x (c1, c2) ON CONFLICT DO NOTHING"
        );

        assert_eq!(
            &*for_many_rows(
                "UPDATE t SET b = (SELECT 1 FROM u WHERE v = 1) WHERE a = ?1 AND b < ?2 RETURNING a",
                &types
            ),
            "UPDATE t SET b = (SELECT 1 FROM u WHERE v = 1) FROM unnest($1::uuid[], $2::int8[]) AS x (c1, c2) \
             WHERE a = x.c1 AND b < x.c2 RETURNING a"
        );

        assert_eq!(
            &*for_many_rows("SELECT b FROM t WHERE a = ?1 AND b = ?2", &types),
            "SELECT b FROM t CROSS JOIN unnest($1::uuid[], $2::int8[]) AS x (c1, c2) WHERE a = x.c1 AND b = x.c2"
        );
        assert!(
            for_many_rows("DELETE FROM t WHERE a = ?1", &types[..1])
                .contains("DELETE FROM t USING unnest($1::uuid[]) AS x (c1) WHERE")
        );
    }
}
