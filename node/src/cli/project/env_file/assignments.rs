//! Changes one variable in the text of a `.env` file. The assignment stays in its position, so that
//! later lines that refer to the variable still work.

use std::ops::Range;

use muster_agents::settings::value_in;

/// One entry of the file, split into its value and the text before and after the value. An entry is
/// one line, or several lines if a quoted value spans them. `name` is empty if the line is not an
/// assignment.
#[derive(Default)]
struct EnvEntry<'a> {
    name: &'a [u8],
    before: &'a [u8],
    value: &'a [u8],
    after: &'a [u8],
}

impl<'a> EnvEntry<'a> {
    fn parse_first(content: &'a [u8]) -> Self {
        let line = first_line(content);
        let Some((name, start)) = assigned_name(line) else {
            return Self {
                before: line,
                ..Self::default()
            };
        };

        let value = value_range(&content[start..]);
        let (before, rest) = content.split_at(start + value.start);
        let (value, rest) = rest.split_at(value.len());
        Self {
            name,
            before,
            value,
            after: first_line(rest),
        }
    }

    fn with_value(&self, value: &[u8]) -> Vec<u8> {
        [self.before, value, self.after].concat()
    }

    fn refers_to(&self, name: &str) -> bool {
        let value = String::from_utf8_lossy(self.value);
        value.contains(&format!("${name}")) || value.contains(&format!("${{{name}"))
    }
}

fn parse_entries(mut content: &[u8]) -> Vec<EnvEntry<'_>> {
    let mut entries = Vec::new();
    while !content.is_empty() {
        let entry = EnvEntry::parse_first(content);
        content = &content[entry.before.len() + entry.value.len() + entry.after.len()..];
        entries.push(entry);
    }
    entries
}

fn lines(content: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    content.split_inclusive(|byte| *byte == b'\n')
}

fn first_line(content: &[u8]) -> &[u8] {
    lines(content).next().unwrap_or_default()
}

/// Returns the name of the variable that a line assigns, and the offset just after the `=`.
fn assigned_name(line: &[u8]) -> Option<(&[u8], usize)> {
    let equals = line.iter().position(|byte| *byte == b'=')?;
    let name = match line[..equals].trim_ascii() {
        [b'e', b'x', b'p', b'o', b'r', b't', b' ' | b'\t', name @ ..] => name.trim_ascii(),
        name => name,
    };
    let is_name = !name.is_empty()
        && name
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    is_name.then_some((name, equals + 1))
}

/// Returns the range of the value within the text after an `=`. The range excludes quotes, and any
/// comment or command that follows the value.
fn value_range(text: &[u8]) -> Range<usize> {
    let start = text
        .iter()
        .take_while(|byte| matches!(**byte, b' ' | b'\t'))
        .count();
    if let Some(length) = quoted_length(&text[start..]) {
        return start + 1..start + 1 + length;
    }

    let line = first_line(&text[start..]).trim_ascii_end();
    let word_length = line
        .iter()
        .take_while(|byte| !byte.is_ascii_whitespace() && **byte != b';')
        .count();
    let (word, rest) = line.split_at(word_length);
    if word.is_empty() || start > 0 && word.starts_with(b"#") {
        return 0..0;
    }

    let has_trailing_comment_or_command =
        matches!(rest.trim_ascii(), [b'#' | b';', ..]) || assigned_name(rest).is_some();

    // In a command substitution, `$(…)`, the following words are part of the value.
    let length = if has_trailing_comment_or_command && !word.contains(&b'(') {
        word.len()
    } else {
        line.len()
    };
    start..start + length
}

/// Returns the number of bytes between the quotes, if `text` starts with a fully quoted value.
fn quoted_length(text: &[u8]) -> Option<usize> {
    let (&quote, inside) = text.split_first()?;
    if quote != b'"' && quote != b'\'' {
        return None;
    }

    let mut length = 0_usize;
    while *inside.get(length)? != quote {
        let is_escape = quote == b'"' && inside[length] == b'\\';
        length += if is_escape { 2 } else { 1 };
    }

    let quote_ends_value = inside
        .get(length + 1)
        .is_none_or(|next| b" \t\r\n#;".contains(next));
    quote_ends_value.then_some(length)
}

/// Returns `content` with `name` set to `value`. If the variable had a different value, the old
/// assignment is kept as a comment, because it may hold the only copy of a key.
pub(super) fn with_variable(content: &[u8], name: &str, value: &str) -> Vec<u8> {
    let has_value = |content: &[u8]| value_in(content, name).as_deref() == Some(value);
    if has_value(content) {
        return content.to_vec();
    }

    let is_crlf = lines(content)
        .rfind(|line| line.ends_with(b"\n"))
        .is_some_and(|line| line.ends_with(b"\r\n"));
    let line_end = if is_crlf { "\r\n" } else { "\n" };
    let end_line = |text: &mut Vec<u8>| {
        if !text.is_empty() && !text.ends_with(b"\n") {
            text.extend(line_end.bytes());
        }
    };

    let assignment = format!("{name}={value}{line_end}");
    let entries = parse_entries(content);
    let mut is_missing = entries.iter().all(|entry| entry.name != name.as_bytes());
    let mut updated = Vec::<u8>::new();
    for entry in entries {
        // A new variable must be assigned before the first line that refers to it.
        if is_missing && entry.refers_to(name) {
            updated.extend(assignment.bytes());
            is_missing = false;
        }

        let original = entry.with_value(entry.value);
        if entry.name != name.as_bytes() {
            updated.extend(original);
            continue;
        }

        if !entry.value.is_empty() && entry.value != value.as_bytes() {
            for line in lines(&original) {
                updated.extend_from_slice(b"# ");
                updated.extend_from_slice(line);
            }
            end_line(&mut updated);
        }

        updated.extend(entry.with_value(value.as_bytes()));
    }

    // The edit above parses the file as a shell would, but Muster's client libraries use a simpler
    // parser. That parser takes the last line that looks like an assignment, and ends the value at
    // whitespace. If the simpler parser would not find the new value, append a plain `NAME=value`
    // line too.
    if !has_value(&updated) {
        end_line(&mut updated);
        updated.extend(assignment.bytes());
    }
    updated
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_the_value_changes() {
        for (old, new) in [
            ("", "A=new\n"),
            ("B=1", "B=1\nA=new\n"),
            ("B=1\r\n#A=old\r\n", "B=1\r\n#A=old\r\nA=new\r\n"),
            ("A=old\nB=${A}/chat\n", "# A=old\nA=new\nB=${A}/chat\n"),
            ("C=1\nB=\"$A/chat\"\n", "C=1\nA=new\nB=\"$A/chat\"\n"),
            ("A=old", "# A=old\nA=new"),
            ("A=\r\nB=1\r\n", "A=new\r\nB=1\r\n"),
            ("A= # paste it\n", "A=new # paste it\n"),
            ("A=''\n", "A='new'\n"),
            (
                " export A = \"o\\\"d\" # why\n",
                "#  export A = \"o\\\"d\" # why\n export A = \"new\" # why\n",
            ),
            (
                "A=old; export A\n",
                "# A=old; export A\nA=new; export A\nA=new\n",
            ),
            (
                "export A=old B=1\n",
                "# export A=old B=1\nexport A=new B=1\n",
            ),
            ("A=your key here\n", "# A=your key here\nA=new\n"),
            ("A=$(env B=1 key)\n", "# A=$(env B=1 key)\nA=new\n"),
            ("A=1\nB=$A\nA=2\n", "# A=1\nA=new\nB=$A\n# A=2\nA=new\n"),
            ("A=\"o\nd\"\nB=1\n", "# A=\"o\n# d\"\nA=\"new\"\nB=1\n"),
            ("A=\nB=\"1\nA=2\n\"\n", "A=new\nB=\"1\nA=2\n\"\nA=new\n"),
            ("B=\"1\nA=old\n", "B=\"1\n# A=old\nA=new\n"),
            ("AA=1\nexportB=2\n", "AA=1\nexportB=2\nA=new\n"),
        ] {
            assert_eq!(
                String::from_utf8(with_variable(old.as_bytes(), "A", "new")).unwrap(),
                new,
                "{old:?}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_variable_is_read_back_and_no_line_is_lost(content in r#"(export |[AB]=|=|"|'|\\|#|;| |\r?\n|.){0,40}"#) {
            let changed = with_variable(content.as_bytes(), "A", "new");
            prop_assert_eq!(value_in(&changed, "A"), Some("new".into()));
            let changed = String::from_utf8(changed).unwrap();
            for line in content.lines().filter(|line| !line.contains('A')) {
                prop_assert!(changed.contains(line), "{:?} is not in {:?}", line, changed);
            }
        }
    }
}
