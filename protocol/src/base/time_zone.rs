//! Reads the time zone of a schedule or a rule.

use jiff::tz::TimeZone;

use super::error_code::{ErrorCode, Refusal};

/// What people usually mean by an abbreviation. The zones `EST` and `MST` exist, but have no summer
/// time, which nobody who types them expects.
const ABBREVIATIONS: [([&str; 3], &str); 4] = [
    (["est", "edt", "et"], "America/New_York"),
    (["cst", "cdt", "ct"], "America/Chicago"),
    (["mst", "mdt", "mt"], "America/Denver"),
    (["pst", "pdt", "pt"], "America/Los_Angeles"),
];

/// The zone for an offset in whole hours, such as `gmt+2` or `-05:00`. Its name has the opposite
/// sign.
fn fixed_zone(typed: &str) -> Option<String> {
    let typed = typed.replace('_', "").replace(['−', '–'], "-");
    let offset = typed.trim_start_matches("gmt").trim_start_matches("utc");
    let offset = Some(offset).filter(|offset| offset.starts_with(['+', '-']))?;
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

fn similar_zone(typed: &str) -> Option<String> {
    let ending = format!("/{typed}");
    let mut names = jiff::tz::db()
        .available()
        .map(|known| known.as_str().to_owned());
    names.find(|known| !known.starts_with("Etc/") && known.to_lowercase().ends_with(&ending))
}

/// Reads a zone's name in any case, and with blanks for its underscores. The error suggests the
/// zone that was meant.
pub fn parse(name: &str) -> Result<TimeZone, Refusal> {
    let name = name.trim().replace(' ', "_");
    let typed = name.to_lowercase();
    let meant = ABBREVIATIONS
        .into_iter()
        .find(|(names, _)| names.contains(&typed.as_str()));
    if let Some(zone) = TimeZone::get(&name)
        .ok()
        .filter(|zone| meant.is_none() && !zone.is_unknown())
    {
        return Ok(zone);
    }

    let example = meant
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
