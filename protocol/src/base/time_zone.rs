//! Parses the time zone of a schedule or a rule.

use jiff::tz::TimeZone;

use super::error_code::{ErrorCode, Refusal};

/// Maps common abbreviations to the zones that people usually mean by them. Zones named `EST` and
/// `MST` do exist, but they have no daylight saving time, so they are rarely what the user wants.
const ABBREVIATIONS: [([&str; 3], &str); 4] = [
    (["est", "edt", "et"], "America/New_York"),
    (["cst", "cdt", "ct"], "America/Chicago"),
    (["mst", "mdt", "mt"], "America/Denver"),
    (["pst", "pdt", "pt"], "America/Los_Angeles"),
];

/// Converts an offset in whole hours, such as `gmt+2` or `-05:00`, to the name of a time zone. The
/// tz database reverses the sign in these names, so `gmt+2` becomes `Etc/GMT-2`.
fn fixed_zone(typed: &str) -> Option<String> {
    let typed = typed.replace('_', "").replace(['−', '–'], "-");
    let offset = typed.trim_start_matches("gmt").trim_start_matches("utc");
    if !offset.starts_with(['+', '-']) {
        return None;
    }

    let hours: i8 = offset
        .strip_suffix(":00")
        .or(offset.strip_suffix("00"))
        .unwrap_or(offset)
        .parse()
        .ok()?;
    (-12..=14)
        .contains(&hours)
        .then(|| format!("Etc/GMT{:+}", -hours))
}

/// Returns the zone whose name ends with the given city, such as `Europe/Berlin` for `berlin`.
fn similar_zone(typed: &str) -> Option<String> {
    let suffix = format!("/{typed}");
    let mut names = jiff::tz::db()
        .available()
        .map(|known| known.as_str().to_owned());
    names.find(|known| !known.starts_with("Etc/") && known.to_lowercase().ends_with(&suffix))
}

/// Parses a zone's name, ignoring case and accepting spaces for underscores. The error suggests the
/// zone that was probably meant.
pub fn parse(name: &str) -> Result<TimeZone, Refusal> {
    let name = name.trim().replace(' ', "_");
    let typed = name.to_lowercase();
    let abbreviation = ABBREVIATIONS
        .into_iter()
        .find(|(names, _)| names.contains(&typed.as_str()));
    if let Ok(zone) = TimeZone::get(&name)
        && abbreviation.is_none()
        && !zone.is_unknown()
    {
        return Ok(zone);
    }

    let example = abbreviation
        .map(|(_, zone)| zone.to_owned())
        .or_else(|| similar_zone(&typed));
    let example = example.as_deref().unwrap_or("Europe/Berlin");
    let mut message = format!(
        "must be a full time zone name, such as {example}, not an abbreviation or an offset"
    );
    if let Some(zone) = fixed_zone(&typed) {
        message = format!(
            "{message}. For a fixed offset without daylight saving time, use {zone} (the sign is \
                reversed on purpose)"
        );
    }

    Err(Refusal::field(
        ErrorCode::InvalidPayload,
        "time_zone",
        message,
    ))
}
