//! Amounts of usage by meter. A meter is a named counter, such as `tokens` or `cost`. Amounts are
//! stored as integer millionths (micros).

use std::collections::BTreeMap;
use std::fmt;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use super::tags::text_of;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;

/// The meter that counts how many tasks have started. Only the server adds to it.
pub const TASKS: &str = "tasks";
/// The meter that sums the prices of tasks. Only the server adds to it, and no other meter's name
/// may contain `@`.
pub const PAID: &str = "@paid";
/// The number of micros in one unit.
pub const ONE: i64 = 1_000_000;

const EXPECTED: &str = "expected each value to be a non-negative decimal number such as 1020.50, without a comma or currency symbol";
const METERS_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 64;
/// The largest amount. It is low enough that a sum of many amounts does not overflow.
const UNITS_MAX: i64 = 100_000_000_000;

/// Amounts by meter, such as `{"tokens": 1840, "cost": "0.012"}`. Each amount is rounded to six decimal places. Responses
/// contain decimal strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = MeterAmounts, value_type = BTreeMap<String, Json>)]
pub struct Amounts(BTreeMap<String, Amount>);

/// Parses a decimal amount. Also accepts float notation such as `1.25e-05`, because workers often
/// calculate costs with floats.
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
        let mut amounts = BTreeMap::new();
        for (meter, value) in BTreeMap::<String, Json>::deserialize(deserializer)? {
            let amount = text_of(&value).and_then(|text| read_amount(text.trim()));
            amounts.insert(meter, amount.ok_or_else(|| D::Error::custom(EXPECTED))?);
        }
        Ok(Self(amounts))
    }
}

/// Collects pairs of a meter and micros. Amounts of the same meter are added up.
impl<Name: Into<String>> FromIterator<(Name, i64)> for Amounts {
    fn from_iter<I: IntoIterator<Item = (Name, i64)>>(pairs: I) -> Self {
        let mut amounts = Self::default();
        for (meter, micros) in pairs {
            amounts.add(meter.into(), micros);
        }
        amounts
    }
}

impl fmt::Display for Amounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<String> = self
            .0
            .iter()
            .map(|(meter, amount)| format!("{meter} {amount}"))
            .collect();
        f.write_str(&entries.join(", "))
    }
}

impl Amounts {
    /// Iterates over the meters and their amounts in micros.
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

    /// Validates the limits of a rule, which may include the [`TASKS`] meter.
    pub fn check_limits(&self, field: &'static str) -> Result<(), Refusal> {
        self.refuse_meter(
            field,
            PAID,
            "because that meter is reserved for payments. To limit payments, use a task's `budget`",
        )?;
        self.check_form(field)
    }

    fn check_form(&self, field: &'static str) -> Result<(), Refusal> {
        let is_valid_name = |name: &str| {
            let has_valid_characters = name
                .chars()
                .all(|letter| letter.is_alphanumeric() || "_-.:/".contains(letter));
            has_valid_characters && (1..=NAME_CHARS_MAX).contains(&name.chars().count())
        };

        let message = if self.0.len() > METERS_MAX {
            format!("must have at most {METERS_MAX} meters (measured quantities, such as cost)")
        } else if !self
            .iter()
            .all(|(meter, _)| meter == PAID || is_valid_name(meter))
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

    /// Validates a task's budget, which may include the [`PAID`] meter.
    pub fn check_budget(&self, field: &'static str) -> Result<(), Refusal> {
        self.refuse_meter(
            field,
            TASKS,
            "because that meter is reserved for rules. To limit how many tasks can start, create a rule",
        )?;
        self.check_form(field)
    }

    fn refuse_meter(
        &self,
        field: &'static str,
        meter: &str,
        explanation: &str,
    ) -> Result<(), Refusal> {
        match self.get(meter) {
            Some(_) => Err(Refusal::field(
                ErrorCode::InvalidPayload,
                field,
                format!("cannot include the meter `{meter}`, {explanation}"),
            )),
            None => Ok(()),
        }
    }

    /// Validates the usage that a worker reports, which may not include a reserved meter.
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
