//! Parses `log.level`. The filter library would read a misspelled level as the name of a module, and
//! turn off logging for all other modules. So every entry must end in a level.

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Returns the filter in the syntax of the `tracing` filter library, such as
/// `info,muster_actors=debug`.
///
/// # Errors
/// Fails if an entry is neither a level nor `module=level`.
pub fn parse_filter(text: &str) -> Result<String, String> {
    let mut directives = Vec::new();
    for entry in text.split(',').filter(|entry| !entry.trim().is_empty()) {
        directives.push(match entry.rsplit_once('=') {
            Some((module, level)) => format!("{}={}", module.trim(), parse_level(level)?),
            None => parse_level(entry)?.to_owned(),
        });
    }
    Ok(directives.join(","))
}

fn parse_level(word: &str) -> Result<&'static str, String> {
    let word = word.trim();
    let level = LEVELS
        .into_iter()
        .find(|level| level.eq_ignore_ascii_case(word));
    level.ok_or_else(|| {
        format!(
            "{word:?} is not a log level. Use off, error, warn, info, debug or trace. Give each module \
             its level, as in info,muster_actors=debug"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_read_in_any_case() {
        for (text, expected) in [
            ("Info", "info"),
            ("info, muster_actors = DEBUG", "info,muster_actors=debug"),
            (
                "muster_node::http=warn,error,",
                "muster_node::http=warn,error",
            ),
            ("", ""),
        ] {
            assert_eq!(parse_filter(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn an_entry_without_a_level_is_rejected() {
        for text in [
            "loud",
            "warning",
            "3",
            "info,wran",
            "info,muster_actors",
            "muster_actors=loud",
        ] {
            let problem = parse_filter(text).unwrap_err();
            assert!(problem.contains("is not a log level. Use off"), "{problem}");
        }
    }
}
