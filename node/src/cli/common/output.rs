//! Formats command output: tables, JSON arrays, and user text that is safe to show in a terminal.

use std::io::Write;

use comfy_table::{ColumnConstraint, Table, presets};
use muster_protocol::base::time::Timestamp;
use serde_json::Value;

/// Characters of a table cell; `--json` has the whole value.
const CELL_CHARS_MAX: usize = 60;
/// The same in ever narrower terminals.
const NARROWER_CELLS: [usize; 3] = [40, 28, 18];
const GAP: u16 = 2;

/// A heading, a JSON pointer into the row, and how to show that value.
pub type Column = (&'static str, &'static str, Format);

#[derive(Clone, Copy)]
pub enum Format {
    Text,
    /// A timestamp, as the time since then.
    Age,
    With(fn(&Value) -> String),
}

/// Control characters, and the bidirectional overrides that would reorder the rest of a line.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes unsafe characters in JSON's notation, so it does not change the value of a JSON text.
fn escape(text: &str, keep: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unsafe(c) && !keep.contains(&c) {
            out.push_str(&format!("\\u{:04x}", u32::from(c)));
        } else {
            out.push(c);
        }
    }
    out
}

/// Text with its line feeds and tabs, and no other control character.
pub fn printable(text: &str) -> String {
    escape(&text.replace('\r', ""), &['\n', '\t'])
}

/// Writes a line to standard error, which keeps standard output usable in a pipe.
pub fn note(text: &str) {
    let _closed = writeln!(std::io::stderr(), "{}", printable(text));
}

/// Writes to standard output at once. Returns false if the reader has gone.
pub fn write(text: &str) -> bool {
    let mut out = std::io::stdout().lock();
    out.write_all(text.as_bytes())
        .and_then(|()| out.flush())
        .is_ok()
}

pub fn json_array(rows: Vec<Value>) -> String {
    printable(&format!("{:#}", Value::Array(rows)))
}

pub fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::Bool(true) => "yes".into(),
        Value::Bool(false) => "no".into(),
        Value::String(text) => text.clone(),
        Value::Array(items) if items.is_empty() => "-".into(),
        Value::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(", "),
        other => other.to_string(),
    }
}

pub fn timestamp(value: &Value) -> Option<Timestamp> {
    Timestamp::parse(value.as_str()?).ok()
}

pub fn duration(ms: i64) -> String {
    match ms.max(0) / 1_000 {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds @ 7_200..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

fn cell(row: &Value, (_, pointer, format): &Column, now: Timestamp, chars_max: usize) -> String {
    let value = row.pointer(pointer).unwrap_or(&Value::Null);
    let mut shown = match format {
        Format::Text => text(value),
        Format::Age => {
            timestamp(value).map_or_else(|| text(value), |then| duration(now.ms_since(then)))
        }
        Format::With(show) => show(value),
    };

    // Other commands need the whole of an id.
    if let Some((end, _)) = shown
        .char_indices()
        .nth(chars_max)
        .filter(|_| !pointer.ends_with("id"))
    {
        shown.replace_range(end.., "…");
    }

    escape(&shown, &[])
}

/// One line per row and no borders, so that `grep` and `cut` work on it.
///
/// A terminal gets shorter cells, and then fewer columns, until the table fits. The first two and
/// the last stay.
pub fn table(columns: &[Column], rows: &[Value], now: Timestamp) -> String {
    let size = rustix::termios::tcgetwinsize(std::io::stdout())
        .ok()
        .filter(|size| size.ws_col > 0);
    let fits = |widths: &[u16]| {
        size.is_none_or(|size| {
            widths.iter().map(|width| width + GAP).sum::<u16>() - GAP <= size.ws_col
        })
    };

    let mut table = build(columns, rows, now, CELL_CHARS_MAX);
    for chars_max in NARROWER_CELLS {
        if fits(&table.column_max_content_widths()) {
            return table.trim_fmt();
        }
        table = build(columns, rows, now, chars_max);
    }

    let mut widths = table.column_max_content_widths();
    while !fits(&widths) && widths.len() > 3 {
        let place = widths.len() - 2;
        widths.remove(place);
        if let Some(column) = table.column_mut(place) {
            column.set_constraint(ColumnConstraint::Hidden);
        }
    }

    table.trim_fmt()
}

fn build(columns: &[Column], rows: &[Value], now: Timestamp, chars_max: usize) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(columns.iter().map(|column| column.0).collect::<Vec<_>>());
    for row in rows {
        table.add_row(
            columns
                .iter()
                .map(|column| cell(row, column, now, chars_max))
                .collect::<Vec<_>>(),
        );
    }

    for column in table.column_iter_mut() {
        column.set_padding((0, GAP));
    }
    table
}
