//! Amounts of money. An amount is an integer number of micro-units, so it has no floating-point
//! rounding errors.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

/// A non-negative amount in millionths of the currency unit. It is deserialized from a decimal
/// string or a JSON number, as [`Amount::parse`] describes, and is always serialized as a decimal
/// string.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Amount(i64);

const MICROS_PER_UNIT: i64 = 1_000_000;
const FRACTION_DIGITS_MAX: usize = 6;
/// How far a float may be from the amount that it stands for. The libraries use the same numbers.
const FLOAT_ERROR_MAX: f64 = 1e-9;
/// Large floats are less precise, so their error may also be this fraction of their value.
const FLOAT_RELATIVE_ERROR_MAX: f64 = 1e-14;
/// Zero allows a smaller error, so that a very low price is rejected instead of becoming free.
const FLOAT_ERROR_AT_ZERO_MAX: f64 = 1e-12;
/// Above this value, a float cannot tell neighbouring amounts apart.
const FLOAT_MAX: f64 = 1e9;

/// The text is not a valid amount. For example, it is negative or too large, or has more than
/// six fraction digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "an amount must be a non-negative decimal number such as 1020.50, with at most six decimal places \
     and no comma or currency symbol"
)]
pub struct InvalidAmount;

fn all_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

impl Amount {
    pub const ZERO: Self = Self(0);

    /// Returns the difference, or zero if `other` is larger.
    #[must_use]
    pub fn saturating_sub(self, other: Self) -> Self {
        Self((self.0 - other.0).max(0))
    }

    #[must_use]
    pub const fn saturating_add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }

    /// Creates an amount from micro-units. Returns `None` if `micros` is negative.
    #[must_use]
    pub fn from_micros(micros: i64) -> Option<Self> {
        (micros >= 0).then_some(Self(micros))
    }

    #[must_use]
    pub fn micros(self) -> i64 {
        self.0
    }

    /// Returns the mean of the two amounts, rounded down.
    #[must_use]
    pub const fn mean(self, other: Self) -> Self {
        Self(self.0.midpoint(other.0))
    }

    /// Returns twice the amount, saturating at the maximum.
    #[must_use]
    pub const fn doubled(self) -> Self {
        Self(self.0.saturating_mul(2))
    }

    /// Parses a plain decimal number such as `12`, `12.5` or `0.000001`. Also accepts a printed
    /// float that is within rounding error of an amount, such as `0.30000000000000004` or `5e-05`.
    ///
    /// # Errors
    /// Fails if the text has any other format, or if its value would have to be rounded.
    pub fn parse(text: &str) -> Result<Self, InvalidAmount> {
        Self::parse_exact(text).or_else(|error| Self::parse_float(text).ok_or(error))
    }

    fn parse_float(text: &str) -> Option<Self> {
        let is_decimal = text
            .split_once('.')
            .is_some_and(|(units, fraction)| all_digits(units) && all_digits(fraction));
        // Programs print small floats with a negative exponent.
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
        if value.abs() > FLOAT_MAX || error >= error_max {
            return None;
        }
        Self::from_micros(micros as i64)
    }

    fn parse_exact(text: &str) -> Result<Self, InvalidAmount> {
        let (units, fraction) = text.split_once('.').unwrap_or((text, "0"));
        if !all_digits(units) || !all_digits(fraction) || fraction.len() > FRACTION_DIGITS_MAX {
            return Err(InvalidAmount);
        }

        let units: i64 = units.parse().map_err(|_| InvalidAmount)?;
        let padded = format!("{fraction:0<FRACTION_DIGITS_MAX$}");
        let fraction: i64 = padded.parse().map_err(|_| InvalidAmount)?;
        units
            .checked_mul(MICROS_PER_UNIT)
            .and_then(|micros| micros.checked_add(fraction))
            .map(Self)
            .ok_or(InvalidAmount)
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = self.0 / MICROS_PER_UNIT;
        let fraction = self.0 % MICROS_PER_UNIT;
        if fraction == 0 {
            return write!(f, "{units}");
        }
        let digits = format!("{fraction:06}");
        write!(f, "{units}.{}", digits.trim_end_matches('0'))
    }
}

impl fmt::Debug for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Amount {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Amount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Parse the raw text, so that a JSON number is never rounded to a float.
        let raw = Box::<RawValue>::deserialize(deserializer)?;
        let text = raw.get();
        let inner = text
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'))
            .unwrap_or(text);
        Self::parse(inner).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_numbers_and_strings_exactly() {
        for (text, micros) in [
            ("0", 0),
            ("12", 12_000_000),
            ("12.5", 12_500_000),
            ("0.000001", 1),
            ("9223372036854.775807", i64::MAX),
        ] {
            assert_eq!(
                Amount::parse(text).map(Amount::micros),
                Ok(micros),
                "{text}"
            );
            assert_eq!(
                serde_json::from_str::<Amount>(text).unwrap().micros(),
                micros
            );

            assert_eq!(
                serde_json::from_str::<Amount>(&format!("\"{text}\""))
                    .unwrap()
                    .to_string(),
                text
            );
        }
    }

    #[test]
    fn a_float_within_rounding_error_is_that_amount() {
        let many_dimes: f64 = [0.1; 10_000].iter().sum();
        for (float, micros) in [
            (3.0 * 0.1, 300_000),
            (100.1 - 100.0, 100_000),
            (0.3 - 0.1 - 0.2, 0),
            (0.000_005, 5),
            (many_dimes, 1_000_000_000),
            (1e8 * 1.1, 110_000_000_000_000),
        ] {
            let json = serde_json::to_string(&float).unwrap();
            let parsed = serde_json::from_str::<Amount>(&json).ok();
            assert_eq!(parsed, Some(Amount(micros)), "{json}");
        }

        for text in [
            "0.3333333333333333",
            "1e-07",
            "1e-10",
            "-1e-05",
            "0.30000001",
        ] {
            assert_eq!(Amount::parse(text), Err(InvalidAmount), "{text}");
        }
    }

    #[test]
    fn means_are_rounded_down_and_never_overflow() {
        for (a, b, mean) in [
            (80, 100, 90),
            (1, 2, 1),
            (0, 1, 0),
            (i64::MAX, i64::MAX, i64::MAX),
            (i64::MAX, 0, i64::MAX / 2),
        ] {
            assert_eq!(Amount(a).mean(Amount(b)), Amount(mean));
            assert_eq!(Amount(b).mean(Amount(a)), Amount(mean));
        }

        assert_eq!(
            (Amount(21).doubled(), Amount(i64::MAX).doubled()),
            (Amount(42), Amount(i64::MAX))
        );
    }

    #[test]
    fn refuses_what_is_no_amount() {
        for text in [
            "",
            "-1",
            "1e3",
            "1.0000001",
            "NaN",
            "1.",
            ".5",
            "9223372036854.775808",
            "1 ",
            "+1",
            "0x1",
            "1,5",
        ] {
            assert_eq!(Amount::parse(text), Err(InvalidAmount), "{text}");
            assert!(
                serde_json::from_str::<Amount>(&format!("\"{text}\"")).is_err(),
                "{text}"
            );
        }

        for json in ["-1", "1e3", "true", "null", "[1]", "{}"] {
            assert!(serde_json::from_str::<Amount>(json).is_err(), "{json}");
        }
    }
}
