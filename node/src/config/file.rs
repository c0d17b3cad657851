//! Reads the configuration file, tolerating UTF-16, byte-order marks and any line ending.

use std::path::Path;

use muster_platform::error::ConfigError;

/// Reads the file, and returns its text with Unix line endings.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    let name = path.display();
    let bytes =
        std::fs::read(path).map_err(|error| ConfigError(format!("cannot read {name}: {error}")))?;
    decode(&bytes).map_err(|problem| ConfigError(format!("{name}: {problem}")))
}

/// Decodes UTF-8, or the UTF-16 that Windows editors save. The byte order mark is dropped, and line
/// endings are normalized.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest)?,
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        // Detect UTF-16 that has no byte order mark. A configuration file starts with an ASCII
        // character, and in UTF-16 one of that character's two bytes is zero.
        [first, 0, ..] if *first != 0 => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, second, ..] if *second != 0 => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
}

fn decode_utf8(bytes: &[u8]) -> Result<String, String> {
    std::str::from_utf8(bytes)
        .map(str::to_owned)
        .map_err(|error| {
            let before = bytes.get(..error.valid_up_to()).unwrap_or_default();
            let line = before.split(|byte| *byte == b'\n').count();
            format!("line {line}: a character is not in UTF-8; save the file as UTF-8")
        })
}

fn decode_utf16(bytes: &[u8], decode_unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().map(|pair| decode_unit(*pair)).collect();
    match String::from_utf16(&units) {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err("the file is neither UTF-8 nor UTF-16; save the file as UTF-8".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_may_come_from_any_editor() {
        let text = "[ledger]\ncurrency = \"€\"\n";
        let utf16 = |mark: &[u8], bytes: fn(u16) -> [u8; 2]| {
            [mark.to_vec(), text.encode_utf16().flat_map(bytes).collect()].concat()
        };

        for (what, bytes) in [
            ("plain", text.as_bytes().to_vec()),
            ("a mark", [b"\xef\xbb\xbf", text.as_bytes()].concat()),
            ("CRLF", text.replace('\n', "\r\n").into_bytes()),
            ("CR", text.replace('\n', "\r").into_bytes()),
            ("UTF-16", utf16(b"\xff\xfe", u16::to_le_bytes)),
            (
                "UTF-16, the other way round",
                utf16(b"\xfe\xff", u16::to_be_bytes),
            ),
            ("UTF-16 without a mark", utf16(b"", u16::to_le_bytes)),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{what}");
        }

        assert_eq!(decode(b"").as_deref(), Ok(""));
        let problem = decode(b"[ledger]\ncurrency = \"\x80\"\n").unwrap_err();
        assert_eq!(
            problem,
            "line 2: a character is not in UTF-8; save the file as UTF-8"
        );
        assert!(decode(b"\xff\xfe[\0x").is_err());
    }
}
