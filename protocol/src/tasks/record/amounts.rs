//! Amounts of usage by meter. Amounts are stored as integer millionths (micros).
//!
//! Both budgets and rules use these amounts.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use super::tags::scalar_to_text;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;

/// The meter that counts how many tasks have started. Only the server adds to it.
pub const TASKS_METER: &str = "tasks";
/// The meter that sums the prices of tasks. Only the server adds to it, and no other meter's name
/// may contain `@`.
pub const PAID_METER: &str = "@paid";
/// The number of micros in one unit.
pub const MICROS_PER_UNIT: i64 = 1_000_000;

const INVALID_AMOUNT_MESSAGE: &str = "expected each value to be a non-negative decimal number such as 1020.50, without a comma or currency symbol";
const METERS_MAX: usize = 16;
const NAME_CHARS_MAX: usize = 64;
/// The largest amount. It is low enough that a sum of many amounts does not overflow.
const UNITS_MAX: i64 = 100_000_000_000;

/// Amounts by meter, such as `{"tokens": 1840, "cost": "0.012"}`. Each amount is rounded to six decimal places. Responses
/// contain decimal strings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = MeterAmounts, value_type = BTreeMap<String, Json>)]
pub struct MeterAmounts(BTreeMap<String, Amount>);

/// Parses a decimal amount. Also accepts float notation such as `1.25e-05`, because workers often
/// calculate costs with floats.
fn parse_amount(text: &str) -> Option<Amount> {
    Amount::parse(text).ok().or_else(|| {
        let units = text
            .parse::<f64>()
            .ok()
            .filter(|units| units.is_finite() && *units >= 0.0)?;
        Amount::from_micros((units * MICROS_PER_UNIT as f64).round() as i64)
    })
}

impl<'de> Deserialize<'de> for MeterAmounts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut amounts = BTreeMap::new();
        for (meter, value) in BTreeMap::<String, Json>::deserialize(deserializer)? {
            let amount = scalar_to_text(&value).and_then(|text| parse_amount(text.trim()));
            amounts.insert(
                meter,
                amount.ok_or_else(|| D::Error::custom(INVALID_AMOUNT_MESSAGE))?,
            );
        }
        Ok(Self(amounts))
    }
}

/// Collects pairs of a meter and micros. Amounts of the same meter are added up.
impl<Name: Into<String>> FromIterator<(Name, i64)> for MeterAmounts {
    fn from_iter<I: IntoIterator<Item = (Name, i64)>>(pairs: I) -> Self {
        let mut amounts = Self::default();
        for (meter, micros) in pairs {
            amounts.add(meter.into(), micros);
        }
        amounts
    }
}

impl fmt::Display for MeterAmounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<String> = self
            .0
            .iter()
            .map(|(meter, amount)| format!("{meter} {amount}"))
            .collect();
        f.write_str(&entries.join(", "))
    }
}

impl MeterAmounts {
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

    /// Validates the limits of a rule, which may include the [`TASKS_METER`] meter.
    pub fn check_rule_limits(&self, field: &'static str) -> Result<(), Refusal> {
        self.reject_reserved_meter(
            field,
            PAID_METER,
            "because that meter is reserved for payments. To limit payments, use a task's `budget`",
        )?;
        self.check_format(field)
    }

    fn check_format(&self, field: &'static str) -> Result<(), Refusal> {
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
            .all(|(meter, _)| meter == PAID_METER || is_valid_name(meter))
        {
            format!("a meter name must have 1 to {NAME_CHARS_MAX} letters, digits or any of _-.:/")
        } else if self
            .iter()
            .any(|(_, micros)| micros > UNITS_MAX * MICROS_PER_UNIT)
        {
            format!("each amount must be at most {UNITS_MAX}")
        } else if self
            .get(TASKS_METER)
            .is_some_and(|micros| micros % MICROS_PER_UNIT != 0)
        {
            format!("{TASKS_METER} must be a whole number")
        } else {
            return Ok(());
        };
        Err(Refusal::field(ErrorCode::InvalidPayload, field, message))
    }

    /// Validates a task's budget, which may include the [`PAID_METER`] meter.
    pub fn check_budget(&self, field: &'static str) -> Result<(), Refusal> {
        self.reject_reserved_meter(
            field,
            TASKS_METER,
            "because that meter is reserved for rules. To limit how many tasks can start, create a rule",
        )?;
        self.check_format(field)
    }

    fn reject_reserved_meter(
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
    pub fn check_reported_usage(&self, field: &'static str) -> Result<(), Refusal> {
        self.reject_reserved_meter(
            field,
            TASKS_METER,
            "because that meter is reserved for rules. Choose another meter name",
        )?;
        self.check_rule_limits(field)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_read_as_programs_compute_them() {
        let read =
            |text| serde_json::from_str::<MeterAmounts>(text).map(|amounts| amounts.to_string());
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
