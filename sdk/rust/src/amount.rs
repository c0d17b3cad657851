//! Exact amounts of money. Outside this crate they are decimal strings.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

const FRACTION_DIGITS: usize = 6;
const MICROS_PER_UNIT: i128 = 1_000_000;

/// An amount in millionths of a currency unit. This type has 128 bits, but a parsed amount needs at
/// most 64, so adding or doubling amounts cannot overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Amount(pub i128);

impl Amount {
    /// Parses a decimal string such as `1.50`. `what` describes the amount in the error message.
    pub fn parse(what: &str, text: &str) -> Result<Self> {
        let (integer, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let is_digits =
            |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        let significant = fraction.trim_end_matches('0');
        let is_decimal =
            is_digits(integer) && is_digits(fraction) && significant.len() <= FRACTION_DIGITS;
        match format!("{integer}{significant:0<FRACTION_DIGITS$}").parse::<i64>() {
            Ok(micros) if is_decimal => Ok(Self(micros.into())),
            _ => Err(invalid_amount(format!(
                "{what} must be a decimal number that is 0 or more and has at most six decimal places, \
                 such as \"2.50\", but it is {text:?}"
            ))),
        }
    }
}

pub fn invalid_amount(message: String) -> Error {
    Error::coded("invalid_amount", message).into_fatal()
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let padded = format!(
            "{}.{:0FRACTION_DIGITS$}",
            self.0 / MICROS_PER_UNIT,
            self.0 % MICROS_PER_UNIT
        );
        f.write_str(padded.trim_end_matches('0').trim_end_matches('.'))
    }
}

impl TryFrom<String> for Amount {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        Self::parse("the value", &text)
    }
}

impl From<Amount> for String {
    fn from(amount: Amount) -> Self {
        amount.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_exact_or_refused() {
        for (text, micros, shown) in [
            ("0", 0, "0"),
            ("100", 100_000_000, "100"),
            ("2.50", 2_500_000, "2.5"),
            ("2.50000000", 2_500_000, "2.5"),
            ("0.000001", 1, "0.000001"),
        ] {
            assert_eq!(Amount::parse("it", text), Ok(Amount(micros)));
            assert_eq!(Amount(micros).to_string(), shown);
        }

        for text in [
            "",
            "-1",
            "+1",
            "1.",
            ".5",
            "1e3",
            "0.0000001",
            "9223372036855",
        ] {
            assert!(Amount::parse("it", text).is_err(), "{text}");
        }
    }
}
