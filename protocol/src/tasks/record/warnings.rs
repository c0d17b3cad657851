//! The warnings that are stored with a task. A warning is a diagnostic: it reports something that may
//! need attention, but that Muster could not have prevented. It has a stable code, a sentence and a
//! remedy.
//!
//! Either the server or a worker raises a warning. A worker's text is as private as its log, so
//! only the worker's owner and the operator see that text. Other readers see the code.

mod codes;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

pub use self::codes::known_codes;
use self::codes::{SERIOUS_CODES, text_for_worker};
use super::side::Side;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::LossyString;
use crate::base::text::truncate_middle;
use crate::base::time::Timestamp;

/// The error type of a task that a library has stopped before it could repeat an effect.
pub const STRICT_STOP: &str = "strict_stop";

/// The metric's label for the codes that a worker has made up.
pub const OTHER_CODE: &str = "other";

/// The workers and the server each have these allowances, so a worker cannot displace a warning of
/// the server. The limits are low because every change of a task rewrites its warnings.
const WARNINGS_MAX: usize = 16;
const WARNINGS_PER_CODE_MAX: usize = 3;
const CODE_BYTES_MAX: usize = 64;
const TEXT_CHARS_MAX: usize = 500;

const HIDDEN_MESSAGE: &str = "The task's worker reported a warning.";
const HIDDEN_REMEDY: &str = "The worker's owner can read the details with `muster task show`.";

/// A warning about a task, as its worker sends it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
pub struct NewWarning {
    /// A stable name of up to 64 lowercase letters, digits and underscores.
    code: String,
    /// The name of what the warning concerns, such as a step or a model.
    subject: Option<LossyString>,
    /// What happened. Muster has a text for each code that its libraries send. A warning with the same code and text as an
    /// earlier one is dropped.
    message: Option<LossyString>,
    /// What to do about it.
    remedy: Option<LossyString>,
}

impl NewWarning {
    /// Validates the warnings of a request, and drops those that no task could store.
    pub fn check_all(mut warnings: Vec<Self>) -> Result<Vec<Self>, Refusal> {
        warnings.truncate(WARNINGS_MAX);
        for warning in &warnings {
            if !is_valid_code(&warning.code) {
                let message = format!(
                    "each `code` must begin with a letter, and have at most {CODE_BYTES_MAX} lowercase \
                     letters, digits and underscores"
                );
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "warnings",
                    message,
                ));
            }
            if warning.message.is_none() && text_for_worker(&warning.code).is_none() {
                let message = "must have a `message`, unless Muster has a text for the `code`";
                return Err(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "warnings",
                    message,
                ));
            }
        }
        Ok(warnings)
    }

    #[must_use]
    pub fn to_stored(&self, author: Side, at: Timestamp) -> TaskWarning {
        let (usual_message, usual_remedy) = text_for_worker(&self.code).unwrap_or_default();
        let message = match (&self.message, &self.subject) {
            (Some(message), _) => message.0.clone(),
            (None, Some(subject)) => format!("'{}': {usual_message}", subject.0),
            (None, None) => usual_message.to_owned(),
        };
        let remedy = self.remedy.as_ref().map_or(usual_remedy, |text| &text.0);

        TaskWarning {
            code: self.code.clone(),
            message: to_short_line(&message),
            remedy: to_short_line(remedy),
            at,
            author: Some(author),
        }
    }
}

fn is_valid_code(code: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    code.len() <= CODE_BYTES_MAX
        && code.starts_with(|first: char| first.is_ascii_lowercase())
        && code.bytes().all(is_allowed)
}

/// Shortens a text and removes its control characters. The text may contain names that users have
/// chosen, and must not imitate other lines in a terminal or a log.
fn to_short_line(text: &str) -> String {
    truncate_middle(text, TEXT_CHARS_MAX).replace(char::is_control, " ")
}

/// A warning, as it is stored in its task's queue record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskWarning {
    code: String,
    message: String,
    remedy: String,
    at: Timestamp,
    /// `None` if the server raised the warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    author: Option<Side>,
}

impl TaskWarning {
    /// Creates a warning whose text every party to the task may read.
    #[must_use]
    pub fn from_server(
        code: &'static str,
        message: impl Into<String>,
        remedy: &str,
        at: Timestamp,
    ) -> Self {
        Self {
            code: code.to_owned(),
            message: to_short_line(&message.into()),
            remedy: to_short_line(remedy),
            at,
            author: None,
        }
    }

    /// Hides the warning's text from everybody who is not on this side.
    #[must_use]
    pub fn private_to(self, side: Side) -> Self {
        Self {
            author: Some(side),
            ..self
        }
    }

    /// Returns whether a task that has the `stored` warnings should store this one too. A repeat is
    /// not stored, so a replay may report its warnings again.
    #[must_use]
    pub fn fits_beside(&self, stored: &[Self]) -> bool {
        let mut count = 0;
        let mut same_code_count = 0;
        for other in stored {
            if other.author.is_some() != self.author.is_some() {
                continue;
            }
            if other.code == self.code && other.message == self.message {
                return false;
            }
            count += 1;
            same_code_count += usize::from(other.code == self.code);
        }

        if same_code_count == 0 && SERIOUS_CODES.contains(&self.code.as_str()) {
            return true;
        }
        count < WARNINGS_MAX && same_code_count < WARNINGS_PER_CODE_MAX
    }

    /// Returns whether this is the server's warning with this code. A worker may use any code.
    #[must_use]
    pub fn is_from_server(&self, code: &str) -> bool {
        self.author.is_none() && self.code == code
    }

    #[must_use]
    pub fn code(&self) -> &str {
        &self.code
    }

    /// Returns the warning's label in the metric. Workers choose their codes, but cannot add series.
    #[must_use]
    pub fn metric_label(&self) -> &'static str {
        let known_code = known_codes().find(|code| *code == self.code);
        known_code.unwrap_or(OTHER_CODE)
    }

    /// Returns the warning for a reader. `may_read` says whether the reader may see an author's text.
    #[must_use]
    pub fn view(&self, may_read: impl Fn(Side) -> bool) -> WarningView {
        let (message, remedy) = if self.author.is_none_or(may_read) {
            (self.message.as_str(), self.remedy.as_str())
        } else {
            (HIDDEN_MESSAGE, HIDDEN_REMEDY)
        };

        WarningView {
            code: self.code.clone(),
            message: message.to_owned(),
            remedy: remedy.to_owned(),
            at: self.at,
        }
    }
}

/// Something about a task that may need attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = TaskWarning)]
pub struct WarningView {
    /// A stable name, such as `step_input_changed`.
    pub code: String,
    /// What happened. If another owner's worker raised the warning, this is a generic sentence.
    pub message: String,
    /// What to do about it.
    pub remedy: String,
    /// When the warning was first raised.
    pub at: Timestamp,
}
