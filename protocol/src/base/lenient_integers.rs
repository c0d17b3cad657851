//! Accepts integers that are written with a decimal point or an exponent. For example, Python
//! writes the result of a division as `1500.0`.

/// Above this value (2^53), a float cannot represent every integer.
const EXACT_MAX: f64 = 9_007_199_254_740_992.0;

/// Rewrites an integer such as `1500.0` or `1.5e3` as plain digits. Returns `None` for any other
/// text, including text that is already plain digits.
#[must_use]
pub fn to_plain_digits(text: &str) -> Option<String> {
    if !text.contains(['.', 'e', 'E']) {
        return None;
    }

    let number: f64 = text.parse().ok()?;
    // Adding zero turns -0 into 0.
    (number.fract() == 0.0 && number.abs() < EXACT_MAX).then(|| format!("{:.0}", number + 0.0))
}

/// Parses an integer, even if it is written with a decimal point or an exponent.
#[must_use]
pub fn parse<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.parse()
        .ok()
        .or_else(|| to_plain_digits(text)?.parse().ok())
}

/// If `error` was caused by an integer that is written as a float, returns the JSON with that
/// number rewritten as plain digits. Other numbers are left unchanged, because they may belong to a
/// document that the server passes on.
pub(super) fn rewrite_rejected_integer(json: &str, error: &serde_json::Error) -> Option<String> {
    let line_offset: usize = json
        .split_inclusive('\n')
        .take(error.line().checked_sub(1)?)
        .map(str::len)
        .sum();
    let is_number_char =
        |character: char| character.is_ascii_digit() || ".eE+-".contains(character);

    let (before, after) = json.split_at_checked(line_offset + error.column())?;
    let start = before.trim_end_matches(is_number_char);
    let rest = after.trim_start_matches(is_number_char);
    let digits = to_plain_digits(&json[start.len()..json.len() - rest.len()])?;
    Some([start, &digits, rest].concat())
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::base::json::{Json, parse_object};

    #[test]
    fn a_whole_number_is_one_however_it_is_spelt() {
        assert_eq!(
            ["7", "7.0", "0.7e1", "70E-1"].map(parse::<u8>),
            [Some(7); 4]
        );
        assert_eq!(
            ["7.5", "-1.0", "1e400", "inf", "e", ""].map(parse::<u8>),
            [None; 6]
        );
        assert_eq!(parse::<u8>("-0.0"), Some(0));
    }

    #[test]
    fn only_the_numbers_that_must_be_whole_are_respelt() {
        #[derive(Debug, Deserialize)]
        struct Request {
            input: Json,
            delay_ms: Option<i64>,
            seqs: Vec<u32>,
        }

        let read: Request =
            parse_object("{\"input\":[\"é\",1.0],\n\"delay_ms\": 1.5e3,\"seqs\":[1.0,2]}").unwrap();
        assert_eq!(
            (read.input.as_str(), read.delay_ms, read.seqs),
            ("[\"é\",1.0]", Some(1500), vec![1, 2])
        );

        let refusal =
            parse_object::<Request>(r#"{"input":1,"delay_ms":1.5,"seqs":[]}"#).unwrap_err();
        assert_eq!(
            refusal.message_or_default(),
            "`delay_ms`: expected a whole number"
        );
    }
}
