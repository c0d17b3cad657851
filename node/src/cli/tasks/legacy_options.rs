//! Keeps scripts that run `muster schedule set` or `muster rule set` working after an upgrade.
//!
//! Earlier releases parsed some durations and tags differently, so running the same script again
//! could silently change a stored schedule or rule. Each such option is therefore parsed both the
//! old way and the new way. If the results differ and the old result is already stored, the command
//! keeps the stored value and prints a warning.

use muster_protocol::base::duration;
use serde_json::{Map, Value};

use crate::cli::common::{input, output};

/// The value of a command line option, as parsed by this release and by earlier releases.
pub(crate) struct ParsedOption {
    option: &'static str,
    /// The path of the field in the request, and in the stored schedule or rule.
    path: &'static [&'static str],
    current: Result<Value, String>,
    /// The value according to earlier releases, or `None` if they rejected the option.
    legacy: Option<Value>,
}

impl ParsedOption {
    pub(crate) fn duration(
        option: &'static str,
        path: &'static [&'static str],
        text: &str,
    ) -> Self {
        let current =
            duration::parse_ms_or_seconds(text).map_err(|error| format!("{option}: {error}"));
        Self {
            option,
            path,
            current: current.map(Value::from),
            legacy: duration::parse_legacy_ms(text).map(Value::from),
        }
    }

    /// Parses a repeated tag option. Returns `None` if the option was not given. Earlier releases
    /// treated everything after the first `=` as one value, including commas.
    pub(crate) fn tags(
        option: &'static str,
        path: &'static [&'static str],
        lists: &[String],
    ) -> Option<Self> {
        if lists.is_empty() {
            return None;
        }

        let pairs = lists.iter().map(|list| list.split_once('='));
        let legacy: Option<Map<String, Value>> = pairs
            .map(|pair| pair.map(|(name, value)| (name.to_owned(), Value::from(value))))
            .collect();
        let current = input::parse_tags(option, lists).map(Value::Object);
        Some(Self {
            option,
            path,
            current,
            legacy: legacy.map(Value::Object),
        })
    }

    /// Appends `advice` to the parse error, if there is one.
    pub(crate) fn with_advice(self, advice: &str) -> Self {
        Self {
            current: self
                .current
                .map_err(|problem| format!("{problem}. {advice}")),
            ..self
        }
    }

    /// Returns whether earlier releases parsed this option to a different value. If they did, the
    /// caller must fetch the stored schedule or rule, and pass it to `write_to_request`. Otherwise
    /// the caller can skip that fetch.
    pub(crate) fn differs_from_legacy(&self) -> bool {
        self.legacy.is_some() && self.legacy.as_ref() != self.current.as_ref().ok()
    }

    /// Writes the option's value into `request`. `stored` is the schedule or rule that already
    /// exists on the server. If `stored` has the value that an earlier release would have parsed
    /// from this option, that old value is written instead, and a warning is printed. Running an
    /// old script again then changes nothing.
    pub(crate) fn write_to_request(
        self,
        request: &mut Value,
        stored: &Value,
    ) -> Result<(), String> {
        let stored = self.path.iter().fold(stored, |value, name| &value[*name]);
        let value = if self.differs_from_legacy() && self.legacy.as_ref() == Some(stored) {
            let option = self.option;
            let field = self.path.join(".");
            let advice = match self.current {
                Ok(current) => format!("To change the stored value, pass '{current}'"),
                Err(problem) => problem,
            };

            output::print_to_stderr(&format!(
                "Warning: an earlier release interpreted this value of {option} differently. The stored \
                 value was kept, so {field} is {stored}. {advice}"
            ));
            stored.clone()
        } else {
            self.current?
        };

        let request_field = self
            .path
            .iter()
            .fold(request, |value, name| &mut value[*name]);
        *request_field = value;
        Ok(())
    }
}

/// Prints the server's warnings about a schedule or a rule to standard error.
pub(crate) fn print_warnings(response: &Value) {
    for warning in response["warnings"].as_array().into_iter().flatten() {
        output::print_to_stderr(&format!("Warning: {}", output::format_value(warning)));
    }
}
