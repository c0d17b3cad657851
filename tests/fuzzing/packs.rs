//! Reads a pack, the file that holds one target's corpus. tests/fuzz/README.md describes the
//! format.

use std::path::Path;

/// The name and the bytes of each input.
pub fn read(pack: &Path) -> Vec<(String, Vec<u8>)> {
    let text =
        std::fs::read_to_string(pack).unwrap_or_else(|error| panic!("{}: {error}", pack.display()));
    let input = |line: &str| {
        let (name, encoded) = line.split_once(' ').unwrap_or((line, ""));
        let bytes = decode(encoded)
            .unwrap_or_else(|| panic!("{}: {name} has a bad escape", pack.display()));
        (name.to_owned(), bytes)
    };
    text.lines().map(input).collect()
}

fn decode(encoded: &str) -> Option<Vec<u8>> {
    let mut pieces = encoded.split('%');
    let mut bytes = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let (digits, literal) = piece.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(literal.as_bytes());
    }
    Some(bytes)
}

#[test]
fn corpora_keep_every_byte_when_the_script_packs_and_unpacks_them() {
    let inputs = [
        ("empty".to_owned(), Vec::new()),
        ("every-byte".to_owned(), (0..=u8::MAX).collect()),
        ("spaces_and_escapes".to_owned(), b" %41 \\n\r\n ".to_vec()),
        ("zero".to_owned(), b"0".to_vec()),
    ];

    let home = tempfile::tempdir().unwrap();
    let [before, pack, after] = ["before", "pack", "after"].map(|name| home.path().join(name));
    std::fs::create_dir(&before).unwrap();
    for (name, bytes) in &inputs {
        std::fs::write(before.join(name), bytes).unwrap();
    }

    let status = std::process::Command::new("bash")
        .args([
            "-ec",
            r#"source "$0"; pack_corpus before pack; unpack_corpus pack after"#,
        ])
        .arg(muster_tests::root().join("tests/fuzz/packs.sh"))
        .current_dir(home.path())
        .status()
        .unwrap();
    assert!(status.success());
    assert_eq!(read(&pack), inputs);

    for (name, bytes) in inputs {
        assert_eq!(std::fs::read(after.join(name)).unwrap(), bytes);
    }
}
