//! Formats command output: tables, JSON arrays, and user text that is safe to show in a terminal.

use std::io::{ErrorKind, Write};
use std::sync::OnceLock;

use comfy_table::{ColumnConstraint, Table, presets};
use muster_protocol::base::time::Timestamp;
use serde_json::Value;

use crate::rest::accounts::erasure::describe_remainders;

/// The maximum number of characters in a table cell. `--json` prints the full value.
const CELL_CHARS_MAX: usize = 60;
/// Smaller limits for a cell, which are tried in order if the table is wider than the terminal.
const NARROWER_CELL_LIMITS: [usize; 3] = [40, 28, 18];
const COLUMN_GAP: u16 = 2;

/// A table column: its heading, a JSON pointer to its value in a row, and the value's format.
pub type TableColumn = (&'static str, &'static str, CellFormat);

#[derive(Clone, Copy)]
pub enum CellFormat {
    Text,
    /// Shows a timestamp as the time that has passed since then.
    Age,
    With(fn(&Value) -> String),
}

/// Returns whether `c` is a control character, a Unicode line separator, or a bidirectional
/// override that would reorder the rest of a line.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the unsafe characters that are not in `allowed`. The escapes use JSON's own
/// notation, so a JSON document still parses to the same value after it has been escaped.
fn escape(text: &str, allowed: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) && !allowed.contains(&c) {
            escaped.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Makes text safe to print in a terminal. Line feeds and tabs stay, carriage returns are removed,
/// and other control characters are escaped.
pub fn escape_for_terminal(text: &str) -> String {
    escape(&text.replace('\r', ""), &['\n', '\t'])
}

/// Writes a line to standard error, which keeps standard output usable in a pipe.
pub fn print_to_stderr(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", escape_for_terminal(text));
}

/// Writes a warning that ends with a response's list of ids, unless the list is absent.
pub fn warn_of_ids(warning: &str, ids: &Value) {
    let Some(ids) = ids.as_array() else {
        return;
    };

    let ids: Vec<&str> = ids.iter().filter_map(Value::as_str).collect();
    print_to_stderr(&format!("{warning}: {}", ids.join(", ")));
}

/// Names what may still have a copy of the data, according to an erasure's response.
pub fn warn_of_erasure_remainders(response: &Value) {
    for description in describe_remainders(response) {
        print_to_stderr(&description);
    }
}

/// The first error with which a write to standard output has failed.
static STDOUT_ERROR: OnceLock<std::io::Error> = OnceLock::new();

/// Writes to standard output and flushes it. Returns false if the write fails.
///
/// A closed pipe is harmless, because the reader has seen enough (`muster config | head`). After
/// any other error, [`check_stdout`] fails.
pub fn write_to_stdout(text: &str) -> bool {
    let mut out = std::io::stdout().lock();
    let Err(error) = out.write_all(text.as_bytes()).and_then(|()| out.flush()) else {
        return true;
    };

    // Node.js and some shells use a socket as the pipe. Closing that socket can cause a reset.
    let has_reader_left = matches!(
        error.kind(),
        ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
    );
    if !has_reader_left {
        STDOUT_ERROR.get_or_init(|| error);
    }
    false
}

/// Fails if some of the command's output could not be written, for example to a full disk.
pub fn check_stdout() -> Result<(), String> {
    match STDOUT_ERROR.get() {
        Some(error) => Err(format!(
            "the output is incomplete, because it could not be written: {error}"
        )),
        None => Ok(()),
    }
}

pub fn json_array(rows: Vec<Value>) -> String {
    escape_for_terminal(&format!("{:#}", Value::Array(rows)))
}

/// Formats a JSON value for a person to read. Null and an empty array become `-`.
pub fn format_value(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::Bool(true) => "yes".into(),
        Value::Bool(false) => "no".into(),
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => "-".into(),
        Value::Array(items) => items
            .iter()
            .map(format_value)
            .collect::<Vec<_>>()
            .join(", "),
        other => other.to_string(),
    }
}

pub fn parse_timestamp(value: &Value) -> Option<Timestamp> {
    Timestamp::parse(value.as_str()?).ok()
}

pub fn format_duration(ms: i64) -> String {
    match ms.max(0) / 1_000 {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds @ 7_200..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

fn format_cell(
    row: &Value,
    (_, pointer, format): &TableColumn,
    now: Timestamp,
    chars_max: usize,
) -> String {
    let value = row.pointer(pointer).unwrap_or(&Value::Null);
    let mut cell_text = match format {
        CellFormat::Text => format_value(value),
        CellFormat::Age => parse_timestamp(value).map_or_else(
            || format_value(value),
            |then| format_duration(now.ms_since(then)),
        ),
        CellFormat::With(format_value) => format_value(value),
    };

    // Ids are never truncated, because users copy them into other commands.
    let is_id = pointer.ends_with("id");
    if !is_id && let Some((end, _)) = cell_text.char_indices().nth(chars_max) {
        cell_text.replace_range(end.., "…");
    }

    escape(&cell_text, &[])
}

/// Formats a table with one line per row and no borders, so that `grep` and `cut` work on it.
///
/// If the table is wider than the terminal, the cells are shortened, and then columns are hidden
/// until the table fits. The first two columns and the last column are never hidden.
pub fn format_table(columns: &[TableColumn], rows: &[Value], now: Timestamp) -> String {
    let terminal_size = rustix::termios::tcgetwinsize(std::io::stdout())
        .ok()
        .filter(|terminal_size| terminal_size.ws_col > 0);
    let fits = |widths: &[u16]| {
        terminal_size.is_none_or(|terminal_size| {
            widths.iter().map(|width| width + COLUMN_GAP).sum::<u16>() - COLUMN_GAP
                <= terminal_size.ws_col
        })
    };

    let mut table = build_table(columns, rows, now, CELL_CHARS_MAX);
    for chars_max in NARROWER_CELL_LIMITS {
        if fits(&table.column_max_content_widths()) {
            return table.trim_fmt();
        }
        table = build_table(columns, rows, now, chars_max);
    }

    let mut widths = table.column_max_content_widths();
    while !fits(&widths) && widths.len() > 3 {
        let index = widths.len() - 2;
        widths.remove(index);
        if let Some(column) = table.column_mut(index) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }

    table.trim_fmt()
}

fn build_table(columns: &[TableColumn], rows: &[Value], now: Timestamp, chars_max: usize) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(columns.iter().map(|column| column.0).collect::<Vec<_>>());
    for row in rows {
        table.add_row(
            columns
                .iter()
                .map(|column| format_cell(row, column, now, chars_max))
                .collect::<Vec<_>>(),
        );
    }

    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }
    table
}

/// Prints the server's warnings about a schedule or a rule to standard error.
pub(crate) fn print_warnings(response: &Value) {
    for warning in response["warnings"].as_array().into_iter().flatten() {
        print_to_stderr(&format!("Warning: {}", format_value(warning)));
    }
}
