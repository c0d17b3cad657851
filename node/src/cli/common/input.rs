//! Reads the values that several commands take: tags, amounts, JSON, and text from a file or a
//! pipe.

use std::io::{self, Read};

use muster_protocol::base::amount::{Amount, InvalidAmount};
use muster_protocol::base::charset;
use muster_protocol::tasks::record::tags::Tags;
use serde_json::{Map, Value};

/// Parses and merges the tags of a repeated option, such as `--tag a=1,b=2 --tag c=3`.
pub(crate) fn parse_tags(
    option: &'static str,
    lists: &[String],
) -> Result<Map<String, Value>, String> {
    let mut merged_tags = Map::new();
    for list in lists {
        let tags =
            Tags::parse(list, option).map_err(|refusal| refusal.message_or_default().to_owned())?;
        for (name, value) in tags.iter() {
            if merged_tags
                .insert(name.to_owned(), Value::from(value))
                .is_some()
            {
                return Err(format!(
                    "{option}: the same name appears twice. Specify each name only once."
                ));
            }
        }
    }

    Ok(merged_tags)
}

pub(crate) fn parse_amount(text: &str) -> Result<Amount, InvalidAmount> {
    Amount::parse(text.trim())
}

/// Parses JSON, ignoring a leading byte order mark.
pub(crate) fn parse_json(text: &str) -> Result<Value, serde_json::Error> {
    serde_json::from_str(charset::without_byte_order_mark(text))
}

/// Reads all of `source` as text, and detects the encoding. Fails if the data looks binary.
pub(crate) fn read_text(mut source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.read_to_end(&mut bytes)?;
    let text = charset::decode(&bytes, None).into_owned();
    if text.contains('\0') && std::str::from_utf8(&bytes).is_err() {
        return Err(io::Error::other(
            "the input is not text in a known encoding; save it as UTF-8",
        ));
    }
    Ok(text)
}

/// Returns the argument itself, or the contents of standard input if the argument is `-`.
pub(crate) fn text_or_stdin(text: &str) -> io::Result<String> {
    if text == "-" {
        read_text(io::stdin())
    } else {
        Ok(charset::without_byte_order_mark(text).to_owned())
    }
}
