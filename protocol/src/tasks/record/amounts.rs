//! Decimal amounts by the names of their meters.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use super::tags::text_of;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;

/// The meter that counts the starts of tasks. Only the server adds to it.
pub const TASKS: &str = "tasks";
/// The meter that counts the prices of tasks. Only the server adds to it, and no other meter's name may have an `@`.
pub const PAID: &str = "@paid";
/// One whole unit, in the millionths that amounts have.
pub const ONE: i64 = 1_000_000;

const EXPECTED: &str = "expected each value to be a non-negative decimal number such as 1020.50, without a comma or currency symbol";
const METERS_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 64;
/// Low enough for sums of many.
const UNITS_MAX: i64 = 100_000_000_000;

/// Amounts by meter, such as `{"tokens": 1840, "cost": "0.012"}`. Each amount is rounded to six decimal places. Responses
/// contain decimal strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = MeterAmounts, value_type = BTreeMap<String, Json>)]
pub struct Amounts(BTreeMap<String, Amount>);

/// A cost is often the product of floats, such as `1.25e-05`.
fn read_amount(text: &str) -> Option<Amount> {
    Amount::parse(text).ok().or_else(|| {
        let units = text
            .parse::<f64>()
            .ok()
            .filter(|units| units.is_finite() && *units >= 0.0)?;
        Amount::from_micros((units * ONE as f64).round() as i64)
    })
}

impl<'de> Deserialize<'de> for Amounts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let read = |(name, value): (String, Json)| {
            let amount = text_of(&value).and_then(|text| read_amount(text.trim()));
            Ok((name, amount.ok_or_else(|| D::Error::custom(EXPECTED))?))
        };
        BTreeMap::deserialize(deserializer)?
            .into_iter()
            .map(read)
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

/// Adds up the millionths of each meter.
impl<Name: Into<String>> FromIterator<(Name, i64)> for Amounts {
    fn from_iter<I: IntoIterator<Item = (Name, i64)>>(pairs: I) -> Self {
        let mut amounts = Self::default();
        pairs
            .into_iter()
            .for_each(|(meter, micros)| amounts.add(meter.into(), micros));
        amounts
    }
}

impl fmt::Display for Amounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> = self
            .0
            .iter()
            .map(|(meter, amount)| format!("{meter} {amount}"))
            .collect();
        f.write_str(&all.join(", "))
    }
}

impl Amounts {
    /// Each meter with its millionths.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        self.0
            .iter()
            .map(|(meter, amount)| (meter.as_str(), amount.micros()))
    }

    #[must_use]
    pub fn get(&self, meter: &str) -> Option<i64> {
        self.0.get(meter).map(|amount| amount.micros())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn add(&mut self, meter: String, micros: i64) {
        let sum = self.0.entry(meter).or_default();
        *sum = Amount::from_micros(sum.micros().saturating_add(micros)).unwrap_or_default();
    }

    /// Checks the amounts of a rule, which may have [`TASKS`].
    pub fn check_limits(&self, field: &'static str) -> Result<(), Refusal> {
        self.refuse_meter(
            field,
            PAID,
            "because that meter is reserved for payments. To limit payments, use a task's `budget`",
        )?;
        self.check_form(field)
    }

    fn check_form(&self, field: &'static str) -> Result<(), Refusal> {
        let is_name = |name: &str| {
            let is_plain = name
                .chars()
                .all(|letter| letter.is_alphanumeric() || "_-.:/".contains(letter));
            is_plain && (1..=NAME_CHARS_MAX).contains(&name.chars().count())
        };

        let message = if self.0.len() > METERS_MAX {
            format!("must have at most {METERS_MAX} meters (measured quantities, such as cost)")
        } else if !self
            .iter()
            .all(|(meter, _)| meter == PAID || is_name(meter))
        {
            format!("a meter name must have 1 to {NAME_CHARS_MAX} letters, digits or any of _-.:/")
        } else if self.iter().any(|(_, micros)| micros > UNITS_MAX * ONE) {
            format!("each amount must be at most {UNITS_MAX}")
        } else if self.get(TASKS).is_some_and(|micros| micros % ONE != 0) {
            format!("{TASKS} must be a whole number")
        } else {
            return Ok(());
        };
        Err(Refusal::field(ErrorCode::InvalidPayload, field, message))
    }

    /// Checks the amounts of a task's budget, which may have [`PAID`].
    pub fn check_budget(&self, field: &'static str) -> Result<(), Refusal> {
        self.refuse_meter(
            field,
            TASKS,
            "because that meter is reserved for rules. To limit how many tasks can start, create a rule",
        )?;
        self.check_form(field)
    }

    fn refuse_meter(&self, field: &'static str, meter: &str, why: &str) -> Result<(), Refusal> {
        match self.get(meter) {
            Some(_) => Err(Refusal::field(
                ErrorCode::InvalidPayload,
                field,
                format!("cannot include the meter `{meter}`, {why}"),
            )),
            None => Ok(()),
        }
    }

    /// Checks the amounts that a worker reports.
    pub fn check(&self, field: &'static str) -> Result<(), Refusal> {
        self.refuse_meter(
            field,
            TASKS,
            "because that meter is reserved for rules. Choose another meter name",
        )?;
        self.check_limits(field)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_read_as_programs_compute_them() {
        let read = |text| serde_json::from_str::<Amounts>(text).map(|amounts| amounts.to_string());
        let text = r#"{"a":1840,"b":"0.012","c":1.26e-05,"d":0.30000000000000004,"e":"1E-7","f":" 20.00"}"#;
        assert_eq!(
            read(text).unwrap(),
            "a 1840, b 0.012, c 0.000013, d 0.3, e 0, f 20"
        );

        for text in [
            r#"{"a":-1}"#,
            r#"{"a":null}"#,
            r#"{"a":"NaN"}"#,
            r#"{"a":true}"#,
            r#"{"a":"1,5"}"#,
            "[1]",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
