//! Parses `log.level`, accepting common aliases. This module also catches typos, because the filter
//! library does not. That library would treat a misspelled level as a module name, and would turn
//! off logging for all other modules.

use muster_protocol::base::spelling::is_within_one_edit;

/// Each log level with its accepted aliases.
const LEVELS: [(&str, &[&str]); 6] = [
    ("off", &["none", "silent", "quiet", "disabled"]),
    (
        "error",
        &[
            "err",
            "fatal",
            "critical",
            "crit",
            "alert",
            "emergency",
            "emerg",
            "panic",
            "severe",
        ],
    ),
    ("warn", &["warning"]),
    (
        "info",
        &[
            "information",
            "informational",
            "notice",
            "default",
            "normal",
        ],
    ),
    ("debug", &["verbose", "fine"]),
    ("trace", &["all", "finest", "silly"]),
];

/// The prefixes of known crate names. A word in the filter that starts with one of these is
/// accepted as a module name, even if no `=level` follows it.
const KNOWN_MODULES: [&str; 13] = [
    "muster", "ractor", "rmcp", "hyper", "h2", "rustls", "tokio", "tower", "axum", "redis",
    "deadpool", "mio", "postgres",
];

/// A log filter in the syntax that the `tracing` filter library accepts.
#[derive(Debug, PartialEq, Eq)]
pub struct LogFilter {
    /// A comma-separated list with canonical level names, such as `info,muster_actors=debug`.
    pub directives: String,
    /// The words that are neither a level nor a known module. They may still be module names.
    pub unknown_words: Vec<String>,
}

/// Parses the value of `log.level`.
///
/// # Errors
/// Fails if a word looks like a misspelled level, or if the filter consists only of unknown words.
/// Such a filter would silently turn off most logging.
pub fn parse_filter(text: &str) -> Result<LogFilter, String> {
    let mut directives = Vec::new();
    let mut unknown = Vec::new();
    for text in split_directives(text)
        .into_iter()
        .map(str::trim)
        .filter(|directive| !directive.is_empty())
    {
        let directive = parse_directive(text)?;
        if let FilterDirective::Unknown(word) = &directive {
            unknown.push(word.clone());
        }
        directives.push(directive);
    }

    if let [word, ..] = unknown.as_slice()
        && unknown.len() == directives.len()
    {
        let advice = format!(
            "If it is a module name, write info,{word} so that the other modules keep logging."
        );
        return Err(format!("{}. {advice}", invalid_level_message(word)));
    }

    let directives: Vec<String> = directives
        .into_iter()
        .map(FilterDirective::into_text)
        .collect();
    Ok(LogFilter {
        directives: directives.join(","),
        unknown_words: unknown,
    })
}

enum FilterDirective {
    Known(String),
    /// A single word that is neither a level nor a known module.
    Unknown(String),
}

impl FilterDirective {
    fn into_text(self) -> String {
        match self {
            Self::Known(text) | Self::Unknown(text) => text,
        }
    }
}

/// Splits a filter at commas, except for commas inside the braces of a span's fields.
fn split_directives(text: &str) -> Vec<&str> {
    let mut depth = 0_i32;
    text.split(|c| {
        depth += match c {
            '{' => 1,
            '}' => -1,
            _ => 0,
        };
        c == ',' && depth <= 0
    })
    .collect()
}

fn invalid_level_message(word: &str) -> String {
    format!(
        "{word:?} is not a log level. Use off, error, warn, info, debug, trace, or a filter such as \
         info,muster_actors=debug"
    )
}

fn parse_directive(text: &str) -> Result<FilterDirective, String> {
    // A span's fields can also contain `=`, so the search starts after the closing bracket.
    let target_end = text.rfind(']').map_or(0, |at| at + 1);
    let Some(equals) = text[target_end..].find('=').map(|at| at + target_end) else {
        if let Some(level) = parse_level(text) {
            return Ok(FilterDirective::Known(level.to_owned()));
        }

        let is_module = text.contains("::")
            || target_end > 0
            || KNOWN_MODULES.iter().any(|module| text.starts_with(module));
        return match text {
            _ if is_module => Ok(FilterDirective::Known(text.to_owned())),
            _ if is_nearly_a_level(text) => Err(invalid_level_message(text)),
            _ => Ok(FilterDirective::Unknown(text.to_owned())),
        };
    };

    let target = &text[..equals];
    let word = text[equals + 1..].trim();
    let level = parse_level(word).ok_or_else(|| invalid_level_message(word))?;
    Ok(FilterDirective::Known(format!("{}={level}", target.trim())))
}

/// Returns whether a word is a level with one typo, or a number. A number cannot be a module name.
fn is_nearly_a_level(word: &str) -> bool {
    let word = word.to_lowercase();
    let mut names = LEVELS
        .iter()
        .map(|(level, _)| *level)
        .chain(["warning", "critical", "verbose"]);
    word.bytes().all(|byte| byte.is_ascii_digit())
        || names.any(|name| is_within_one_edit(&word, name))
}

fn parse_level(word: &str) -> Option<&'static str> {
    let word = word.to_lowercase();
    // The filter library also accepts the numbers 0 (off) to 5 (trace).
    if let Ok(number) = word.parse::<usize>() {
        return LEVELS.get(number).map(|(level, _)| *level);
    }
    LEVELS
        .iter()
        .find(|(level, aliases)| *level == word || aliases.contains(&word.as_str()))
        .map(|(level, _)| *level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_have_their_usual_names_in_any_case() {
        for (text, expected) in [
            ("warning", "warn"),
            ("WARNING", "warn"),
            ("Info", "info"),
            ("critical", "error"),
            ("none", "off"),
            ("3", "info"),
            ("info, muster_actors = DEBUG", "info,muster_actors=debug"),
            (
                "muster_node::http=Warning,err",
                "muster_node::http=warn,error",
            ),
            ("info,muster_actors", "info,muster_actors"),
            (
                "[request{id=1,path=2}]=Debug,info",
                "[request{id=1,path=2}]=debug,info",
            ),
            ("", ""),
        ] {
            let read = LogFilter {
                directives: expected.to_owned(),
                unknown_words: Vec::new(),
            };
            assert_eq!(parse_filter(text), Ok(read), "{text}");
        }
    }

    #[test]
    fn a_word_beside_a_level_may_be_a_module() {
        for (text, unknown) in [
            ("info,sqlx", vec!["sqlx"]),
            ("rusqlite, WARN", vec!["rusqlite"]),
            ("muster_actors=debug,sqlx,loud", vec!["sqlx", "loud"]),
        ] {
            assert_eq!(parse_filter(text).unwrap().unknown_words, unknown, "{text}");
        }

        assert_eq!(
            parse_filter("rusqlite, WARN").unwrap().directives,
            "rusqlite,warn"
        );
    }

    #[test]
    fn what_is_nearly_a_level_or_turns_everything_off_is_refused() {
        for text in [
            "loud",
            "rusqlite",
            "sqlx,rusqlite",
            "info,wran",
            "muster_actors=loud",
            "6",
            "info,7",
            "wrning",
        ] {
            let problem = parse_filter(text).unwrap_err();
            assert!(
                problem.contains("is not a log level. Use off, error, warn"),
                "{problem}"
            );
        }
    }
}
