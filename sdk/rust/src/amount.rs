//! Exact amounts of money. Outside this crate they are decimal strings.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

const FRACTION_DIGITS: usize = 6;
const MICROS_PER_UNIT: i128 = 1_000_000;
/// How far a float may be from the amount that it stands for. The server uses the same numbers.
const FLOAT_ERROR_MAX: f64 = 1e-9;
/// Large floats are less precise, so their error may also be this fraction of their value.
const FLOAT_RELATIVE_ERROR_MAX: f64 = 1e-14;
/// Zero allows a smaller error, so that a very low price is rejected instead of becoming free.
const FLOAT_ERROR_AT_ZERO_MAX: f64 = 1e-12;
/// Above this value, a float cannot tell neighbouring amounts apart.
const FLOAT_MAX: f64 = 1e9;

/// An amount in millionths of a currency unit. This type has 128 bits, but a parsed amount needs at
/// most 64, so adding or doubling amounts cannot overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Amount(pub i128);

impl Amount {
    /// Parses a decimal string such as `1.50`, or a printed float that is within rounding error of
    /// an amount. `what` describes the amount in the error message.
    pub fn parse(what: &str, text: &str) -> Result<Self> {
        let amount = Self::parse_exact(text).or_else(|| Self::parse_float(text));
        amount.ok_or_else(|| {
            invalid_amount(format!(
                "{what} must be a decimal number that is 0 or more and has at most six decimal places, \
                 such as \"2.50\", but it is {text:?}"
            ))
        })
    }

    fn parse_exact(text: &str) -> Option<Self> {
        let (integer, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let significant = fraction.trim_end_matches('0');
        if !is_digits(integer) || !is_digits(fraction) || significant.len() > FRACTION_DIGITS {
            return None;
        }
        let micros = format!("{integer}{significant:0<FRACTION_DIGITS$}").parse::<i64>();
        Some(Self(micros.ok()?.into()))
    }

    fn parse_float(text: &str) -> Option<Self> {
        // The result of a subtraction can be just below zero.
        let is_decimal = text
            .trim_start_matches('-')
            .split_once('.')
            .is_some_and(|(integer, fraction)| is_digits(integer) && is_digits(fraction));
        if !is_decimal && !text.contains("e-") {
            return None;
        }

        let value: f64 = text.parse().ok()?;
        let micros = (value * MICROS_PER_UNIT as f64).round();
        let error = (value - micros / MICROS_PER_UNIT as f64).abs();
        let error_max = if micros == 0.0 {
            FLOAT_ERROR_AT_ZERO_MAX
        } else {
            FLOAT_ERROR_MAX.max(value * FLOAT_RELATIVE_ERROR_MAX)
        };
        (micros >= 0.0 && value <= FLOAT_MAX && error < error_max).then_some(Self(micros as i128))
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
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
            ("0.30000000000000004", 300_000, "0.3"),
            ("0.09999999999999432", 100_000, "0.1"),
            ("-0.000000000000000027755575615628914", 0, "0"),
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
            "0.3333333333333333",
            "-0.5",
            "9223372036855",
        ] {
            assert!(Amount::parse("it", text).is_err(), "{text}");
        }
    }
}
