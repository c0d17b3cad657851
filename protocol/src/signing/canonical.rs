//! Converts a JSON document to canonical JSON (RFC 8785), so that it can be hashed.
//!
//! Ambiguous documents are rejected, because two different documents could otherwise have the same
//! hash. A document is ambiguous if it has a duplicate key, or a number that loses precision as a
//! double (a 64-bit float). Canonical JSON represents every number as a double.

use std::collections::HashSet;
use std::fmt::Write;

use serde_json::value::RawValue;

use crate::base::error_code::{ErrorCode, Refusal, with_field_name};
use crate::base::json::{Json, RawFields};

/// Significant digits that a double always preserves.
const PRESERVED_DIGITS: usize = 15;
/// Significant digits needed to round-trip any double.
const ROUND_TRIP_DIGITS: usize = 17;
/// Significant digits in the longest exact expansion of a double.
const DIGITS_MAX: usize = 767;
/// The maximum length of a path in an error message. The sender's keys may be very long.
const PATH_CHARS_MAX: usize = 100;

/// Canonicalises a document. `name` is its field name, used in errors.
///
/// # Errors
/// Fails with [`ErrorCode::InvalidPayload`], which has the path of the ambiguous value.
pub fn canonical(name: &str, document: &Json) -> Result<Vec<u8>, Refusal> {
    let unreadable =
        |_| Refusal::invalid("the document cannot be converted to canonical JSON (RFC 8785)");
    let text: &RawValue = serde_json::from_str(document.as_str()).map_err(unreadable)?;
    check_unambiguous(text, &mut name.to_owned())?;
    let value: serde_json::Value = document.parse().map_err(unreadable)?;
    serde_json_canonicalizer::to_vec(&value).map_err(unreadable)
}

/// Rejects a value that has no canonical form, such as an object with a duplicate key. `path` is
/// the value's location, for error messages. The function extends `path` while it recurses, and
/// restores it before returning `Ok`.
fn check_unambiguous(value: &RawValue, path: &mut String) -> Result<(), Refusal> {
    let text = value.get();
    let parent_path_len = path.len();
    let unreadable = |_| invalid_value_error("", "is not valid JSON");
    match text.as_bytes().first() {
        Some(b'{') => {
            let RawFields(fields) = serde_json::from_str(text).map_err(unreadable)?;
            let mut names = HashSet::new();
            for (name, inner) in &fields {
                let _ = write!(
                    path,
                    "{}{name}",
                    if parent_path_len == 0 { "" } else { "." }
                );
                if !names.insert(name.as_str()) {
                    return Err(invalid_value_error(path, "is a duplicate key"));
                }
                check_unambiguous(inner, path)?;
                path.truncate(parent_path_len);
            }
        }
        Some(b'[') => {
            let items: Vec<&RawValue> = serde_json::from_str(text).map_err(unreadable)?;
            for (index, inner) in items.into_iter().enumerate() {
                let _ = write!(path, "[{index}]");
                check_unambiguous(inner, path)?;
                path.truncate(parent_path_len);
            }
        }
        Some(b'-' | b'0'..=b'9') if !is_lossless_as_double(text) => {
            return Err(invalid_value_error(
                path,
                "the number would lose precision as a 64-bit float, so write it as a string",
            ));
        }
        _ => {}
    }

    Ok(())
}

fn invalid_value_error(path: &str, problem: &str) -> Refusal {
    let message = format!(
        "{problem} (signed or hashed data must be convertible to canonical JSON, RFC 8785)"
    );
    if path.is_empty() {
        return Refusal::invalid(message);
    }

    let mut shortened_path: String = path.chars().take(PATH_CHARS_MAX).collect();
    if shortened_path.len() < path.len() {
        shortened_path.push('…');
    }

    let message = with_field_name(&shortened_path, &message);
    Refusal {
        field: Some(shortened_path.into()),
        message: Some(message),
        ..ErrorCode::InvalidPayload.into()
    }
}

/// A normalised decimal: 0.`digits` times ten to the power of `exponent`.
#[derive(PartialEq, Eq)]
struct Decimal {
    digits: String,
    exponent: i64,
}

impl Decimal {
    /// Parses a JSON number, ignoring its sign.
    fn parse(number: &str) -> Self {
        let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
        // If the exponent overflows, the number is zero or outside a double's range.
        let exponent: i64 = exponent.parse().unwrap_or_default();
        let mantissa = mantissa.trim_start_matches('-');
        let (integer_part, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all_digits = format!("{integer_part}{fraction}");
        let digits = all_digits.trim_start_matches('0');
        let integer_digits = i64::try_from(integer_part.len()).unwrap_or(i64::MAX);
        let leading_zeros = i64::try_from(all_digits.len() - digits.len()).unwrap_or(i64::MAX);
        let exponent = exponent
            .saturating_add(integer_digits)
            .saturating_sub(leading_zeros);
        Self {
            digits: digits.trim_end_matches('0').to_owned(),
            exponent,
        }
    }

    fn is_integer(&self) -> bool {
        usize::try_from(self.exponent).is_ok_and(|exponent| exponent >= self.digits.len())
    }
}

/// Whether a number converts to a double without loss.
///
/// The number is converted to a double, and counts as lossless if printing that double can give the
/// same number back. The double may be printed either in its shortest form, or rounded to any
/// number of digits.
///
/// A number with a fractional part is also accepted if it has at most 17 digits. Any difference in
/// its last digit is usually just rounding noise from a calculation. An integer must convert
/// exactly, because it may be an id.
fn is_lossless_as_double(number: &str) -> bool {
    let Ok(double) = number.parse::<f64>() else {
        return false;
    };

    let decimal = Decimal::parse(number);
    let count = decimal.digits.len();
    if count == 0 {
        return true;
    }
    if double == 0.0 || !double.is_finite() {
        return false;
    }

    let digits_max = if decimal.is_integer() {
        PRESERVED_DIGITS
    } else {
        ROUND_TRIP_DIGITS
    };
    count <= digits_max && double.is_normal()
        || Decimal::parse(&format!("{double:e}")) == decimal
        || count <= DIGITS_MAX && Decimal::parse(&format!("{double:.*e}", count - 1)) == decimal
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(text: &str) -> Result<String, Refusal> {
        let document: Json = serde_json::from_str(text).unwrap();
        canonical("terms", &document).map(|form| String::from_utf8(form).unwrap())
    }

    /// RFC 8785, §3.2.2 to §3.2.4, and numbers of its appendix B.
    #[test]
    fn the_examples_of_the_rfc_have_their_form() {
        let example = r#"{
            "numbers": [333333333.33333329, 1E30, 4.50, 2e-3, 0.000000000000000000000000001],
            "string": "\u20ac$\u000F\u000aA'\u0042\u0022\u005c\\\"\/",
            "literals": [null, true, false]
        }"#;
        let form = r#"{"literals":[null,true,false],"numbers":[333333333.3333333,1e+30,4.5,0.002,1e-27],"string":"€$\u000f\nA'B\"\\\\\"/"}"#;
        assert_eq!(of(example).unwrap(), form);

        for (bits, form) in [
            (0x0000_0000_0000_0000, "0"),
            (0x8000_0000_0000_0000, "0"),
            (0x0000_0000_0000_0001, "5e-324"),
            (0x8000_0000_0000_0001, "-5e-324"),
            (0x7fef_ffff_ffff_ffff, "1.7976931348623157e+308"),
            (0x4340_0000_0000_0000, "9007199254740992"),
            (0x4430_0000_0000_0000, "295147905179352830000"),
            (0x44b5_2d02_c7e1_4af5, "9.999999999999997e+22"),
            (0x44b5_2d02_c7e1_4af6, "1e+23"),
            (0x3eb0_c6f7_a0b5_ed8d, "0.000001"),
            (0x41b3_de43_5555_5553, "333333333.3333332"),
            (0xbecb_f647_612f_3696, "-0.0000033333333333333333"),
            (0x4314_3ff3_c1cb_0959, "1424953923781206.2"),
        ] {
            let double = f64::from_bits(bits);
            assert_eq!(of(form).unwrap(), form);

            // The double as Rust, C and Python write it, and its exact value.
            let exact = format!("{double:.1080}");
            let exact = exact.trim_end_matches('0').trim_end_matches('.').to_owned();
            for written in [
                format!("{double:e}"),
                format!("{double:.16e}"),
                format!("{double:.17e}"),
                exact,
            ] {
                assert_eq!(of(&written).unwrap(), form, "{written}");
            }
        }
    }

    #[test]
    fn what_would_lose_digits_is_refused_by_its_place() {
        for (document, place) in [
            (
                r#"{"order":{"ids":[1,9007199254740993]}}"#,
                "terms.order.ids[1]",
            ),
            (r#"{"n":12345678901234567}"#, "terms.n"),
            (r#"{"n":12345678901234567890}"#, "terms.n"),
            (r#"{"n":0.1234567890123456789}"#, "terms.n"),
            (r#"{"n":1.2345678901234567e-320}"#, "terms.n"),
            (r#"{"n":1e400}"#, "terms.n"),
            (r#"{"n":-1e400}"#, "terms.n"),
            (r#"{"n":1e-400}"#, "terms.n"),
            (r#"[{"a":1},{"a":1,"a":1}]"#, "terms[1].a"),
        ] {
            let refusal = of(document).unwrap_err();
            assert_eq!(refusal.field.as_deref(), Some(place), "{document}");
            let message = refusal.message.unwrap();
            let starts = [
                format!("`{place}` is a duplicate key"),
                format!("`{place}`: the number"),
            ];
            assert!(
                starts.iter().any(|start| message.starts_with(start)),
                "{message}"
            );
        }

        let long = format!(r#"{{"{}":1e400}}"#, "ü".repeat(1_000));
        assert!(of(&long).unwrap_err().message.unwrap().len() < 400);
    }

    proptest::proptest! {
        #[test]
        fn every_finite_double_has_a_form(bits: u64) {
            let double = f64::from_bits(bits);
            if double.is_finite() {
                let written = serde_json::to_string(&double).unwrap();
                let form = of(&written).unwrap();
                proptest::prop_assert_eq!(form.parse::<f64>().unwrap(), double);
                proptest::prop_assert_eq!(of(&format!("{double:.16e}")).unwrap(), form);
            }
        }
    }
}
