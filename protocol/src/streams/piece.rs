//! The text of one chunk of a stream, which may begin or end in the middle of a character.
//!
//! JavaScript slices strings between UTF-16 code units, so a client can split a surrogate pair
//! (usually an emoji) across two chunks. This module rejoins the two halves. A half that stays
//! unpaired becomes U+FFFD.
//!
//! If a chunk ends with the first half of a pair, that half is stored with the chunk, and is read
//! back when the next chunk arrives. A stream chunk stores the half in the field `half`. A task
//! channel's chunk stores it as three trailing bytes. The half therefore survives if another node
//! takes over the stream.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use crate::base::json::replace_surrogates;

/// The first half of a UTF-16 surrogate pair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HighSurrogate(u16);

impl HighSurrogate {
    /// The surrogate as four hex digits.
    #[must_use]
    pub fn digits(self) -> String {
        format!("{:04x}", self.0)
    }

    /// Parses the output of [`Self::digits`].
    #[must_use]
    pub fn parse(digits: &str) -> Option<Self> {
        let unit = u16::from_str_radix(digits, 16).ok()?;
        (0xD800..0xDC00).contains(&unit).then_some(Self(unit))
    }

    /// Splits a trailing high surrogate off otherwise valid UTF-8.
    #[must_use]
    pub fn split_from(bytes: &[u8]) -> Option<(&[u8], Self)> {
        match bytes {
            [before @ .., 0xED, second @ 0xA0..=0xAF, third] => {
                Some((before, Self(decode_surrogate(*second, *third))))
            }
            _ => None,
        }
    }

    /// The three-byte (WTF-8) encoding.
    #[must_use]
    pub fn bytes(self) -> [u8; 3] {
        let low = |shift: u16| u8::try_from(self.0 >> shift & 0x3F).unwrap_or(0);
        [0xED, 0x80 | low(6), 0x80 | low(0)]
    }
}

/// Decodes a three-byte surrogate, whose first byte is always 0xED.
fn decode_surrogate(second: u8, third: u8) -> u16 {
    0xD000 | u16::from(second & 0x3F) << 6 | u16::from(third & 0x3F)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TextPiece {
    /// The text without its leading and trailing surrogates.
    pub text: String,
    pub surrogates: UnpairedSurrogates,
}

/// Unpaired surrogates at the ends of a piece.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnpairedSurrogates {
    /// A leading low surrogate.
    #[serde(rename = "b", default, skip_serializing_if = "Option::is_none")]
    leading: Option<u16>,
    /// A trailing high surrogate.
    #[serde(rename = "e", default, skip_serializing_if = "Option::is_none")]
    trailing: Option<HighSurrogate>,
}

impl UnpairedSurrogates {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl From<String> for TextPiece {
    fn from(text: String) -> Self {
        Self {
            text,
            ..Self::default()
        }
    }
}

impl TextPiece {
    fn from_wtf8(bytes: &[u8]) -> Self {
        let (leading, rest) = match bytes {
            [0xED, second @ 0xB0..=0xBF, third, rest @ ..] => {
                (Some(decode_surrogate(*second, *third)), rest)
            }
            _ => (None, bytes),
        };
        let (text, trailing) = match HighSurrogate::split_from(rest) {
            Some((text, half)) => (text, Some(half)),
            None => (rest, None),
        };

        Self {
            text: replace_surrogates(text),
            surrogates: UnpairedSurrogates { leading, trailing },
        }
    }

    /// Whether the piece has neither text nor a surrogate.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.text.is_empty() && self.surrogates.is_empty()
    }

    /// Whether the piece starts with a low surrogate, which may pair with the end of the previous
    /// piece.
    #[must_use]
    pub fn starts_with_low_surrogate(&self) -> bool {
        self.surrogates.leading.is_some()
    }

    /// Joins the previous piece's trailing surrogate to the start of this piece. Returns the text
    /// and, separately, this piece's own trailing surrogate.
    #[must_use]
    pub fn join_after(self, previous: Option<HighSurrogate>) -> (String, Option<HighSurrogate>) {
        let Self {
            text,
            surrogates: UnpairedSurrogates { leading, trailing },
        } = self;
        let joined_character = match (previous, leading) {
            (None, None) => return (text, trailing),
            (Some(HighSurrogate(first)), Some(second)) => char::decode_utf16([first, second])
                .next()
                .and_then(Result::ok),
            _ => None,
        };

        (
            format!(
                "{}{text}",
                joined_character.unwrap_or(char::REPLACEMENT_CHARACTER)
            ),
            trailing,
        )
    }
}

/// Deserializes an optional string as a piece, for `#[serde(deserialize_with = …)]`.
pub fn from_json<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<TextPiece>, D::Error> {
    struct Text;
    impl serde::de::Visitor<'_> for Text {
        type Value = TextPiece;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a string")
        }

        fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<TextPiece, E> {
            Ok(text.to_owned().into())
        }

        // When a string is deserialized as bytes, serde_json accepts unpaired surrogates and passes
        // them in their three-byte (WTF-8) form.
        fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<TextPiece, E> {
            Ok(TextPiece::from_wtf8(bytes))
        }
    }

    struct RawPiece(TextPiece);
    impl<'de> Deserialize<'de> for RawPiece {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            deserializer.deserialize_bytes(Text).map(Self)
        }
    }
    Ok(Option::<RawPiece>::deserialize(deserializer)?.map(|sent| sent.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize)]
    struct TextField {
        #[serde(default, deserialize_with = "from_json")]
        text: Option<TextPiece>,
    }

    fn piece(json: &str) -> TextPiece {
        serde_json::from_str::<TextField>(&format!("{{\"text\":{json}}}"))
            .unwrap()
            .text
            .unwrap()
    }

    /// The text of pieces one after another, and the half that is left.
    fn joined(pieces: &[&str]) -> (String, Option<HighSurrogate>) {
        pieces
            .iter()
            .fold((String::new(), None), |(text, before), json| {
                let (more, ends) = piece(json).join_after(before);
                (text + &more, ends)
            })
    }

    #[test]
    fn halves_that_meet_are_put_together_and_others_replaced() {
        let high = HighSurrogate::parse("d83d");
        for (pieces, text, left) in [
            (
                &[r#""a""#, r#""\ud83d""#, r#""\ude00""#, r#""b""#][..],
                "a😀b",
                None,
            ),
            (&[r#""a\ud83d""#, r#""\ude00b""#], "a😀b", None),
            (
                &[r#""\ud83d""#, r#""\ude00\ud83d""#, r#""\ude80""#],
                "😀🚀",
                None,
            ),
            (&[r#""\ud83d\ude00""#], "😀", None),
            (&[r#""\ude00""#, r#""\ud83d""#], "\u{FFFD}", high),
            (&[r#""\ud83d""#, r#""\ud83d""#], "\u{FFFD}", high),
            (&[r#""\ud83d""#, r#""x""#], "\u{FFFD}x", None),
            (
                &[r#""a\ud83db""#, r#""\ude00""#],
                "a\u{FFFD}b\u{FFFD}",
                None,
            ),
            (&[r#""""#], "", None),
        ] {
            assert_eq!(joined(pieces), (text.to_owned(), left), "{pieces:?}");
        }

        assert!(piece(r#""""#).is_empty() && !piece(r#""\ud83d""#).is_empty());
        assert!(
            serde_json::from_str::<TextField>(r#"{"text":null}"#)
                .unwrap()
                .text
                .is_none()
        );
        assert!(serde_json::from_str::<TextField>(r#"{"text":7}"#).is_err());
    }

    #[test]
    fn halves_are_kept_as_digits_and_as_bytes() {
        for unit in 0xD800..0xDC00 {
            let half = HighSurrogate(unit);
            assert_eq!(HighSurrogate::parse(&half.digits()), Some(half));
            let bytes = [b"a".as_slice(), &half.bytes()].concat();
            assert_eq!(
                HighSurrogate::split_from(&bytes),
                Some((b"a".as_slice(), half))
            );
        }

        assert_eq!(HighSurrogate::parse("de00"), None);
        assert_eq!(HighSurrogate::split_from("😀".as_bytes()), None);
    }
}
