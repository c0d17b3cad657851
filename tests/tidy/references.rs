//! Comments, documents and messages cite only what a reader of the repository can look up.

use muster_tests::root;

use crate::{files, none};

const TEXTS: [&str; 13] = [
    ".rs",
    ".mjs",
    ".ts",
    ".py",
    ".sql",
    ".md",
    ".toml",
    ".yaml",
    ".cfg",
    ".conf",
    "api.json",
    "Dockerfile",
    ".html",
];
const FOLDERS: [&str; 9] = [
    "actors/",
    "deploy/",
    "docs/",
    "examples/",
    "node/",
    "protocol/",
    "scripts/",
    "sdk/",
    "tests/",
];
/// Made by builds or by users, so a fresh clone has none of them.
const GENERATED: [&str; 7] = [
    "node_modules",
    "/target",
    "/dist",
    "/artifacts",
    "/coverage",
    "compose.env",
    "overlays/own",
];

/// Each word of the repository's texts for which `is_wrong` holds, with its place.
fn words_that(is_wrong: impl Fn(&str) -> bool) -> Vec<String> {
    let mut texts = files(&["."], &TEXTS);
    texts.extend(
        files(&["scripts"], &[""])
            .into_iter()
            .filter(|(path, _)| !path.contains('.')),
    );

    let mut found = Vec::new();
    for (path, text) in texts
        .iter()
        .filter(|(path, _)| !path.contains("tests/tidy/"))
    {
        for (number, line) in text.lines().enumerate() {
            let words = line.split(|c: char| !c.is_alphanumeric() && !"_-./*{$".contains(c));
            let words = words
                .map(|word| word.trim_end_matches('.'))
                .filter(|word| is_wrong(word));
            found.extend(words.map(|word| format!("{path}:{}: {word}", number + 1)));
        }
    }

    found
}

#[test]
fn every_file_that_is_cited_exists() {
    let root = root();
    let known = files(&["."], &[".md", ".rs"]);
    let is_missing = |word: &str| {
        if word.contains(['*', '{', '$'])
            || word.starts_with('/')
            || GENERATED.iter().any(|made| word.contains(made))
        {
            return false;
        }

        let name = word.trim_start_matches(['.', '/']);
        if name.ends_with(".md") || name.ends_with(".rs") {
            return !known
                .iter()
                .any(|(path, _)| path == name || path.ends_with(&format!("/{name}")));
        }
        FOLDERS.iter().any(|folder| word.starts_with(folder)) && !root.join(word).exists()
    };

    assert!(
        ["design.md", "node/src/gone.rs", "scripts/gone"]
            .into_iter()
            .all(is_missing)
    );
    none(
        "references to files that do not exist",
        &words_that(is_missing),
    );
}

#[test]
fn no_requirement_is_cited_by_number() {
    let is_number = |word: &str| {
        word.strip_prefix(['R', 'Q', 'S'])
            .is_some_and(|digits| digits.parse::<u8>().is_ok())
    };
    // S3 is also the name of Amazon's storage service.
    none(
        "numbers of requirements",
        &words_that(|word| word != "S3" && is_number(word)),
    );
}
