//! Formats JSON for people to read. The functions work on the text instead of a parsed tree. This
//! preserves the digits of numbers and the order of fields, and also works for truncated JSON.

/// The maximum number of indentation levels. Without a limit, the output for deeply nested JSON
/// could be many times larger than the input.
const INDENTS_MAX: usize = 12;
/// The fields that usually contain text written by a person.
const TEXT_FIELDS: [&str; 6] = ["text", "prompt", "message", "content", "query", "question"];

/// Splits JSON text into tokens: quoted strings, punctuation marks, and runs of other characters.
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

/// Decodes a string token. If the token is truncated, returns the part that can be decoded.
fn unquoted(token: &str) -> Option<String> {
    /// The length of the longest JSON escape, which is a surrogate pair such as `\ud83d\ude00`.
    const ESCAPE_BYTES: usize = 12;
    let mut ends = (0..=token.strip_prefix('"')?.len() + 1)
        .rev()
        .take(ESCAPE_BYTES + 1);
    ends.find_map(|end| serde_json::from_str(&format!("{}\"", token.get(..end)?)).ok())
}

/// Pretty-prints JSON with one value on each line, and replaces `\u` escapes with the characters
/// themselves.
#[must_use]
pub fn indented(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut depth = 0_usize;
    let mut previous = "";
    for token in tokens(text) {
        let follows_opening_bracket = matches!(previous, "{" | "[");
        let is_closing_bracket = matches!(token, "}" | "]");
        depth = (depth + usize::from(follows_opening_bracket))
            .saturating_sub(is_closing_bracket.into());
        if previous == "," || follows_opening_bracket != is_closing_bracket {
            out.push('\n');
            out.push_str(&"  ".repeat(depth.min(INDENTS_MAX)));
        } else if previous == ":" {
            out.push(' ');
        }

        let unescaped = token
            .contains("\\u")
            .then(|| serde_json::to_string(&serde_json::from_str::<String>(token).ok()?).ok());
        out.push_str(unescaped.flatten().as_deref().unwrap_or(token));
        previous = token;
    }

    out
}

/// Returns a one-line preview of a JSON document, preferring a field that contains human-written
/// text. The preview is empty for `null` and `{}`.
#[must_use]
pub fn one_line_preview(text: &str, chars_max: usize) -> String {
    let tokens: Vec<&str> = tokens(text).collect();
    let text_field_value = |field: &[&str]| {
        let is_text = field[1] == ":" && TEXT_FIELDS.contains(&field[0].trim_matches('"'));
        unquoted(field[2]).filter(|value| is_text && !value.trim().is_empty())
    };
    let preview = match tokens[..] {
        ["null"] | ["{", "}"] => String::new(),
        [only] => unquoted(only).unwrap_or_else(|| only.into()),
        _ => tokens
            .windows(3)
            .find_map(text_field_value)
            .unwrap_or_else(|| indented(text)),
    };

    let mut line = preview.split_whitespace().collect::<Vec<_>>().join(" ");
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
            assert_eq!(one_line_preview(sent, 16), shown);
        }
    }
}
