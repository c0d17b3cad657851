//! The warnings that a worker stores with a task. The server has the text for each code.

use std::collections::HashMap;

/// The server stores no more warnings with one code.
const PER_CODE_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum WarningCode {
    ChildBlocked,
    HistoryShortened,
    MessageUnread,
    NoProgress,
    StepInputChanged,
}

impl WarningCode {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ChildBlocked => "child_blocked",
            Self::HistoryShortened => "history_shortened",
            Self::MessageUnread => "message_unread",
            Self::NoProgress => "no_progress",
            Self::StepInputChanged => "step_input_changed",
        }
    }
}

/// The subjects of the warnings that an attempt has reported, by code.
#[derive(Default)]
pub struct ReportedWarnings(HashMap<WarningCode, Vec<Option<String>>>);

impl ReportedWarnings {
    /// Returns false if the server would drop the warning.
    pub fn add(&mut self, code: WarningCode, subject: Option<&str>) -> bool {
        let subject = subject.map(str::to_owned);
        let subjects = self.0.entry(code).or_default();
        let is_new = subjects.len() < PER_CODE_MAX && !subjects.contains(&subject);
        if is_new {
            subjects.push(subject);
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_reports_each_warning_once_and_three_of_a_code() {
        let mut reported = ReportedWarnings::default();
        let added = ["a", "a", "b", "c", "d"]
            .map(|step| reported.add(WarningCode::StepInputChanged, Some(step)));
        assert_eq!(added, [true, false, true, true, false]);
        assert!(reported.add(WarningCode::NoProgress, None));
    }
}
