//! A limit together with the name of its setting, so that an error can tell the operator which
//! setting to raise.

use std::fmt::Display;

use serde::Serialize;

use super::rate_limiter::Rate;
use crate::base::error_code::{ErrorCode, Refusal};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit<T = usize> {
    pub setting: &'static str,
    pub value: T,
}

/// `limit!(limits, name)` is the [`Limit`] of that field.
#[macro_export]
macro_rules! limit {
    ($limits:expr, $field:ident) => {
        $crate::limits::Limit {
            setting: concat!("limits.", stringify!($field)),
            value: $limits.$field,
        }
    };
}

impl<T: Display> Display for Limit<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} is {}", self.setting, self.value)
    }
}

impl<T: Display + Serialize> Limit<T> {
    #[must_use]
    pub fn refusal(&self, code: ErrorCode) -> Refusal {
        Refusal::new(code).with_limit(self)
    }
}

impl Limit<Rate> {
    #[must_use]
    pub fn exceeded(&self, retry_after_ms: u64) -> Refusal {
        Refusal::rate_limited(retry_after_ms).with_limit(self)
    }
}

impl Refusal {
    /// Adds the limit that was exceeded to the error, both in the message and as the fields
    /// `setting` and `limit`.
    #[must_use]
    pub fn with_limit<T: Display + Serialize>(self, limit: &Limit<T>) -> Self {
        let message = Some(format!(
            "{} ({limit})",
            self.message_or_default().trim_end_matches('.')
        ));
        Self { message, ..self }
            .with_detail("setting", limit.setting)
            .with_detail("limit", &limit.value)
    }
}

impl Limit {
    /// Builds the error for a field that exceeds this limit. `unit` says what is counted, such as
    /// "bytes".
    #[must_use]
    pub fn too_large_error(&self, code: ErrorCode, field: &'static str, unit: &str) -> Refusal {
        Refusal::field(
            code,
            field,
            format!("must have at most {} {unit}", self.value),
        )
        .with_limit(self)
    }

    /// Builds the error for a text field that is empty or longer than this limit.
    #[must_use]
    pub fn invalid_length_error(
        &self,
        code: ErrorCode,
        field: &'static str,
        unit: &str,
    ) -> Refusal {
        Refusal::field(code, field, format!("must have 1 to {} {unit}", self.value))
            .with_limit(self)
    }
}
