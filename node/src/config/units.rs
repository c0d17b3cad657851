//! Warns about durations such as `6M`, which mean minutes but may have been meant as months.

use std::collections::BTreeMap;

use super::value::unquoted;

/// The advice that accompanies each of these warnings.
pub const UNIT_ADVICE: &str = "Write minutes as min, and months as days, such as 30d.";

/// Returns a warning for each duration with the unit `M`. `texts` has each setting's value as it was
/// written, by the setting's name.
pub(super) fn unit_warnings(texts: &BTreeMap<String, String>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (setting, text) in texts {
        let text = unquoted(text);
        let number = text.strip_suffix('M').map(str::trim_end);
        let has_unclear_unit =
            number.is_some_and(|number| number.ends_with(|c: char| c.is_ascii_digit()));
        if setting.ends_with("_ms") && has_unclear_unit {
            warnings.push(format!(
                "{setting} is {text}, and M means minutes, not months."
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::super::{ConfigSources, load_with_warnings};

    #[test]
    fn only_the_effective_value_of_a_duration_is_warned_of() {
        for (variable, flag, count) in [
            ("1M", None, 1),
            ("1m", None, 0),
            ("1M", Some("1 MIN"), 0),
            ("1s", Some("2 M"), 1),
        ] {
            let flag = flag.map(|text| ("tasks.deadline_default_ms".to_owned(), text.to_owned()));
            let sources = ConfigSources {
                file: None,
                environment: vec![
                    ("MUSTER_TASKS_DEADLINE_DEFAULT_MS".into(), variable.into()),
                    (
                        "MUSTER_LIMITS_STREAM_MEMORY_BYTES_MAX".into(),
                        "600M".into(),
                    ),
                ],
                flags: flag.into_iter().collect(),
            };
            assert_eq!(
                load_with_warnings(&sources).unwrap().1.len(),
                count,
                "{sources:?}"
            );
        }
    }
}
