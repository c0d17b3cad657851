//! Shortens long text, and writes bytes as text.

use std::borrow::Cow;

pub(crate) const GAP: &str = " […] ";

/// Truncates text to `chars_max` characters by removing its middle. Both ends are retained, because
/// the text may be a traceback, whose first and last lines are the most useful.
#[must_use]
pub fn truncate_middle(text: &str, chars_max: usize) -> Cow<'_, str> {
    let chars = text.chars().count();
    if chars <= chars_max {
        return Cow::Borrowed(text);
    }

    let gap = if chars_max > GAP.chars().count() {
        GAP
    } else {
        ""
    };
    let retained_chars = chars_max - gap.chars().count();
    let head = text.chars().take(retained_chars / 2);
    let tail = text.chars().skip(chars - retained_chars.div_ceil(2));
    Cow::Owned(head.chain(gap.chars()).chain(tail).collect())
}

/// Encodes bytes as lowercase hexadecimal.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xF]);
    digits
        .map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_stay() {
        assert_eq!(
            truncate_middle("Traceback é😀 and the cause", 26),
            "Traceback é😀 and the cause"
        );
        assert_eq!(
            truncate_middle("Traceback é😀 and the cause", 15),
            "Trace […] cause"
        );
        assert_eq!(truncate_middle("abcdef", 2), "af");
        assert_eq!(truncate_middle("abcdef", 0), "");
    }
}
