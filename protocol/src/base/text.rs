//! Shortens long text, and writes bytes as text.

use std::borrow::Cow;

const GAP: &str = " […] ";

/// Cuts text to `chars_max` characters by leaving out its middle: a traceback says where it began
/// on its first lines, and why on its last.
#[must_use]
pub fn cut_middle(text: &str, chars_max: usize) -> Cow<'_, str> {
    let chars = text.chars().count();
    if chars <= chars_max {
        return Cow::Borrowed(text);
    }

    let gap = if chars_max > GAP.chars().count() {
        GAP
    } else {
        ""
    };
    let kept = chars_max - gap.chars().count();
    let head = text.chars().take(kept / 2);
    let tail = text.chars().skip(chars - kept.div_ceil(2));
    Cow::Owned(head.chain(gap.chars()).chain(tail).collect())
}

/// Two lowercase hexadecimal digits for each byte.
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
            cut_middle("Traceback é😀 and the cause", 26),
            "Traceback é😀 and the cause"
        );
        assert_eq!(
            cut_middle("Traceback é😀 and the cause", 15),
            "Trace […] cause"
        );
        assert_eq!(cut_middle("abcdef", 2), "af");
        assert_eq!(cut_middle("abcdef", 0), "");
    }
}
