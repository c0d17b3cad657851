//! Users' text is embedded in stored JSON, so a text search in that JSON can match by accident. A
//! fact that a query needs is a column.

use crate::{none, sources, without_tests};

const SQL_SEARCHES: [&str; 9] = [
    "strpos(",
    "instr(",
    "POSITION(",
    " LIKE ",
    " ILIKE ",
    " GLOB ",
    " SIMILAR TO ",
    " ~ '",
    " ~ ?",
];

/// Rust code that looks for a quoted name in a text.
const RUST_SEARCHES: [&str; 4] = [
    ".contains(\"\\\"",
    ".contains(r#\"",
    ".starts_with(r#\"",
    ".find(r#\"",
];

/// Uses of those SQL functions that do not search JSON.
const PLAIN_TEXT_SEARCHES: [&str; 3] = [
    // The console's search box, which looks in names and URLs.
    "strpos(lower(",
    // SQLite's own table names.
    "tbl_name NOT LIKE",
    // The translation of statements for SQLite.
    "(\"strpos(\", \"instr(\")",
];

#[test]
fn no_query_searches_stored_json_as_text() {
    let mut problems = Vec::new();
    for (path, text) in &sources() {
        let is_test = path.contains("/tests") || path.contains("/conformance/");
        if is_test || !path.starts_with("node/store/") {
            continue;
        }

        for (index, line) in without_tests(text).lines().enumerate() {
            let has_any = |patterns: &[&str]| patterns.iter().any(|pattern| line.contains(pattern));
            let is_search = has_any(&SQL_SEARCHES) || has_any(&RUST_SEARCHES);
            if is_search && !has_any(&PLAIN_TEXT_SEARCHES) {
                problems.push(format!("{path}:{}: {}", index + 1, line.trim()));
            }
        }
    }

    none("searches in the text of stored JSON", &problems);
}
