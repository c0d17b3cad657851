//! Lets a script declare a stored schedule or rule again with options that earlier releases read
//! differently.

use muster_protocol::base::duration;
use serde_json::{Map, Value};

use crate::cli::common::{input, output};

/// The value of an option, as this release reads it and as earlier ones did.
pub(crate) struct Reading {
    option: &'static str,
    /// Its place in the request, and in the stored schedule or rule.
    path: &'static [&'static str],
    current: Result<Value, String>,
    former: Option<Value>,
}

impl Reading {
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
            former: duration::former_ms(text).map(Value::from),
        }
    }

    /// `None` if the option was not given. Earlier releases read all that follows the first `=` as
    /// one value.
    pub(crate) fn tags(
        option: &'static str,
        path: &'static [&'static str],
        lists: &[String],
    ) -> Option<Self> {
        let pairs = lists.iter().map(|list| list.split_once('='));
        let former: Option<Map<String, Value>> = pairs
            .map(|pair| pair.map(|(name, value)| (name.to_owned(), Value::from(value))))
            .collect();
        let current = input::tags_of(option, lists).map(Value::Object);
        let reading = Self {
            option,
            path,
            current,
            former: former.map(Value::Object),
        };
        (!lists.is_empty()).then_some(reading)
    }

    /// Adds a sentence to the error, if there is one.
    pub(crate) fn advising(self, advice: &str) -> Self {
        Self {
            current: self
                .current
                .map_err(|problem| format!("{problem}. {advice}")),
            ..self
        }
    }

    /// Whether [`Self::write`] needs to know what is stored.
    pub(crate) fn has_changed(&self) -> bool {
        self.former.is_some() && self.former.as_ref() != self.current.as_ref().ok()
    }

    /// Adds the value to a request. If the former reading is stored, that stays, with a warning.
    pub(crate) fn write(self, request: &mut Value, stored: &Value) -> Result<(), String> {
        let stored = self.path.iter().fold(stored, |value, name| &value[*name]);
        let value = if self.has_changed() && self.former.as_ref() == Some(stored) {
            let option = self.option;
            let field = self.path.join(".");
            let advice = match self.current {
                Ok(current) => format!("To change the stored value, pass '{current}'"),
                Err(problem) => problem,
            };

            output::note(&format!(
                "Warning: an earlier release interpreted this value of {option} differently. The stored \
                 value was kept, so {field} is {stored}. {advice}"
            ));
            stored.clone()
        } else {
            self.current?
        };

        *self
            .path
            .iter()
            .fold(request, |value, name| &mut value[*name]) = value;
        Ok(())
    }
}

/// Prints the server's warnings about a schedule or a rule to standard error.
pub(crate) fn note_warnings(answer: &Value) {
    for warning in answer["warnings"].as_array().into_iter().flatten() {
        output::note(&format!("Warning: {}", output::text(warning)));
    }
}
