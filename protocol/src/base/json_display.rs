//! Shows JSON to people. It works on the text, which keeps digits and the order of fields, and
//! which may be cut short.

/// Deeper levels are not indented further, or the output could be many times the input.
const INDENTS_MAX: usize = 12;
/// The fields that usually hold what a person has written.
const TEXT_FIELDS: [&str; 6] = ["text", "prompt", "message", "content", "query", "question"];

/// Strings with their quotes, punctuation, and the runs of other characters.
fn tokens(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        text = text.trim_start();
        let length = if text.chars().next()? == '"' {
            let mut is_escaped = true;
            text.bytes()
                .position(|byte| {
                    let is_end = byte == b'"' && !is_escaped;
                    is_escaped = byte == b'\\' && !is_escaped;
                    is_end
                })
                .map(|end| end + 1)
        } else {
            text.find(|c: char| c.is_whitespace() || "{}[],:\"".contains(c))
                .map(|end| end.max(1))
        };

        let token;
        (token, text) = text.split_at(length.unwrap_or(text.len()));
        Some(token)
    })
}

/// A string's value, as far as it is there.
fn unquoted(token: &str) -> Option<String> {
    /// A surrogate pair, which is the longest escape.
    const ESCAPE_BYTES: usize = 12;
    let mut ends = (0..=token.strip_prefix('"')?.len() + 1)
        .rev()
        .take(ESCAPE_BYTES + 1);
    ends.find_map(|end| serde_json::from_str(&format!("{}\"", token.get(..end)?)).ok())
}

/// One value on each line, and no escapes for letters.
#[must_use]
pub fn indented(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut depth = 0_usize;
    let mut previous = "";
    for token in tokens(text) {
        let has_opened = matches!(previous, "{" | "[");
        let closes = matches!(token, "}" | "]");
        depth = (depth + usize::from(has_opened)).saturating_sub(closes.into());
        if previous == "," || has_opened != closes {
            out.push('\n');
            out.push_str(&"  ".repeat(depth.min(INDENTS_MAX)));
        } else if previous == ":" {
            out.push(' ');
        }

        let plain = token
            .contains("\\u")
            .then(|| serde_json::to_string(&serde_json::from_str::<String>(token).ok()?).ok());
        out.push_str(plain.flatten().as_deref().unwrap_or(token));
        previous = token;
    }

    out
}

/// The beginning of what a document says, on one line. Empty if it says nothing.
#[must_use]
pub fn first_words(text: &str, chars_max: usize) -> String {
    let tokens: Vec<&str> = tokens(text).collect();
    let written = |field: &[&str]| {
        let is_text = field[1] == ":" && TEXT_FIELDS.contains(&field[0].trim_matches('"'));
        unquoted(field[2]).filter(|value| is_text && !value.trim().is_empty())
    };
    let shown = match tokens[..] {
        ["null"] | ["{", "}"] => String::new(),
        [only] => unquoted(only).unwrap_or_else(|| only.into()),
        _ => tokens
            .windows(3)
            .find_map(written)
            .unwrap_or_else(|| indented(text)),
    };

    let mut line = shown.split_whitespace().collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = line.char_indices().nth(chars_max) {
        line.replace_range(end.., "…");
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indenting_keeps_digits_order_and_strings() {
        let sent = r#"{"z":1.10,"a":[ ],"s":"\u00fc,{\"\\","l":[{},null]}"#;
        let shown = "{\n  \"z\": 1.10,\n  \"a\": [],\n  \"s\": \"ü,{\\\"\\\\\",\n  \"l\": [\n    {},\n    null\n  ]\n}";
        assert_eq!(indented(sent), shown);
    }

    #[test]
    fn the_first_words_are_those_of_a_person() {
        for (sent, shown) in [
            (
                r#"{"model":"m","messages":[{"role":"user","content":"Hi\n there"}]}"#,
                "Hi there",
            ),
            (r#"{"text":"Gr\u00fc\u00dfe \ud83d\ud"#, "Grüße"),
            (r#""a rather long plain string""#, "a rather long pl…"),
            (r#"{"order":7}"#, r#"{ "order": 7 }"#),
            ("{}", ""),
        ] {
            assert_eq!(first_words(sent, 16), shown);
        }
    }
}
