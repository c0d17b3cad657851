//! The house rules that no compiler checks: sizes, layers, leftovers, and documents that follow the
//! code.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on ends"
)]
#![allow(clippy::disallowed_methods, reason = "tests read the environment")]

mod cycles;
mod json_searches;
mod references;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use muster_tests::root;

/// A generous backstop for the lines of a file, not counting its tests.
const FILE_LINES_MAX: usize = 900;
const CRATES: [&str; 7] = [
    "protocol/src",
    "actors/src",
    "node/platform/src",
    "node/store/src",
    "node/cluster/src",
    "node/http/src",
    "node/src",
];

fn files(folders: &[&str], endings: &[&str]) -> Vec<(String, String)> {
    let root = root();
    let mut found = Vec::new();
    let mut pending: Vec<PathBuf> = folders.iter().map(|folder| root.join(folder)).collect();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            // The fuzzer's corpora are anything at all.
            if ![
                "node_modules",
                "target",
                ".git",
                "corpus",
                "artifacts",
                "dist",
            ]
            .contains(&name.as_str())
            {
                pending.extend(
                    std::fs::read_dir(&path)
                        .unwrap()
                        .map(|entry| entry.unwrap().path()),
                );
            }

            continue;
        }

        let relative = path.strip_prefix(&root).unwrap().display().to_string();
        if endings.iter().any(|ending| relative.ends_with(ending)) {
            found.push((relative, std::fs::read_to_string(&path).unwrap_or_default()));
        }
    }

    found.sort();
    assert!(!found.is_empty());
    found
}

fn sources() -> Vec<(String, String)> {
    files(&[&CRATES[..], &["tests/fuzzing/src"]].concat(), &[".rs"])
}

fn none(what: &str, problems: &[String]) {
    assert!(problems.is_empty(), "{what}:\n  {}", problems.join("\n  "));
}

/// A file without the tests at its end.
fn without_tests(text: &str) -> &str {
    // `mod tests;` may stand anywhere, and is followed by source.
    let starts = [
        "#[cfg(test)]\nmod tests {",
        "#[cfg(test)]\npub(crate) mod tests {",
    ];
    &text[..starts
        .iter()
        .filter_map(|start| text.find(start))
        .min()
        .unwrap_or(text.len())]
}

#[test]
fn files_are_of_readable_size_and_say_what_they_are() {
    let mut problems = Vec::new();
    for (path, text) in sources() {
        let lines = without_tests(&text).lines().count();
        let is_test = path.contains("/conformance/") || path.ends_with("/tests.rs");
        if lines > FILE_LINES_MAX && !is_test {
            problems.push(format!("{path} has {lines} lines"));
        }
        if !text.starts_with("//!") {
            problems.push(format!("{path} does not begin with what it is"));
        }
    }

    none("files", &problems);
}

/// One file reads the clocks; everywhere else time is an argument, which a test can choose.
#[test]
fn time_is_an_argument() {
    let clocks = [
        "SystemTime::now",
        "Instant::now",
        "Timestamp::now",
        "Zoned::now",
    ];

    let mut problems = Vec::new();
    for (path, text) in sources() {
        let reads = clocks
            .iter()
            .any(|clock| without_tests(&text).contains(clock));
        // Tests measure how long something takes.
        if reads && path != "node/platform/src/system_clock.rs" && !path.ends_with("/tests.rs") {
            problems.push(format!("{path} reads a clock"));
        }
    }

    none("clocks", &problems);
}

#[test]
fn nothing_is_left_over() {
    // Put together, so that this file does not find itself.
    let leftovers: Vec<String> = [
        ("TO", "DO"),
        ("FIX", "ME"),
        ("XX", "X"),
        ("HA", "CK"),
        ("for ", "now"),
        ("db", "g!("),
    ]
    .iter()
    .map(|(a, b)| format!("{a}{b}"))
    .collect();

    let mut problems = Vec::new();
    for (path, text) in files(
        &[
            "protocol", "actors", "node", "sdk", "examples", "tests", "scripts", "deploy", ".ci",
        ],
        &[".rs", ".mjs", ".sql", ".toml", "test", "run", "fuzz"],
    ) {
        for (number, line) in text.lines().enumerate() {
            if leftovers
                .iter()
                .any(|leftover| line.contains(leftover.as_str()))
            {
                problems.push(format!("{path}:{}: {}", number + 1, line.trim()));
            }
        }
    }

    none("leftovers", &problems);
}

/// The lines of `cargo tree`, one for each crate.
fn cargo_tree(arguments: &[&str]) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--offline", "--prefix", "none"])
        .args(arguments)
        .current_dir(root())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let text = String::from_utf8(output.stdout).unwrap();
    text.lines()
        .map(|line| line.trim_end_matches("(*)").trim().to_owned())
        .collect()
}

fn dependencies(package: &str) -> BTreeSet<String> {
    let mut arguments = vec!["--package", package, "--edges", "normal"];
    // These are above the store, and may reach the database drivers only through it.
    if ["muster-actors", "muster-cluster"].contains(&package) {
        arguments.extend(["--prune", "muster-store"]);
    }
    let crates = cargo_tree(&arguments);
    crates
        .iter()
        .filter_map(|line| line.split_whitespace().next())
        .map(str::to_owned)
        .collect()
}

#[test]
fn layers_know_only_what_is_below_them() {
    let below = [
        (
            "muster-protocol",
            vec![
                "tokio",
                "ractor",
                "hyper",
                "axum",
                "rusqlite",
                "redis",
                "tokio-postgres",
                "muster-actors",
            ],
        ),
        (
            "muster-actors",
            vec![
                "hyper",
                "axum",
                "rusqlite",
                "redis",
                "tokio-postgres",
                "fastwebsockets",
                "rmcp",
                "muster",
            ],
        ),
        (
            "muster-store",
            vec![
                "hyper",
                "axum",
                "redis",
                "fastwebsockets",
                "rmcp",
                "ractor",
                "muster-actors",
                "muster-cluster",
            ],
        ),
        (
            "muster-cluster",
            vec!["hyper", "axum", "rusqlite", "tokio-postgres", "rmcp"],
        ),
        (
            "muster-http",
            vec!["rmcp", "muster-actors", "muster-store", "muster-cluster"],
        ),
    ];

    let mut problems = Vec::new();
    for (package, forbidden) in below {
        let known = dependencies(package);
        problems.extend(
            forbidden
                .iter()
                .filter(|name| known.contains(**name))
                .map(|name| format!("{package} knows {name}")),
        );
    }

    none("layers", &problems);
}

/// Otherwise the tests would build again what the README's first command has built.
#[test]
fn tests_add_no_feature_to_what_the_node_is_built_from() {
    let tree = |selection: &[&str]| cargo_tree(&[selection, &["--format", "{p} {f}"]].concat());
    let with_tests = tree(&["--workspace"]);
    let node = tree(&["--package", "muster", "--edges", "no-dev"]);
    let changed: Vec<String> = node.difference(&with_tests).cloned().collect();
    none(
        "crates that have more features in tests; add those to node/Cargo.toml",
        &changed,
    );
}

/// Replacing one of these libraries must not touch the rest of the node.
#[test]
fn protocol_libraries_stay_in_their_folders() {
    let homes: [(&str, &[&str]); 3] = [
        ("rmcp::", &["mcp/"]),
        ("fastwebsockets::", &["http/"]),
        (
            "hyper::",
            &[
                "http/",
                "outbound/",
                "server/",
                "hosted/",
                "rest/realtime/mod.rs",
            ],
        ),
    ];

    let mut problems = Vec::new();
    for (path, text) in files(&["node/src"], &[".rs"]) {
        for (library, folders) in homes {
            if text.contains(library)
                && !folders
                    .iter()
                    .any(|folder| path.starts_with(&format!("node/src/{folder}")))
            {
                problems.push(format!("{path} uses {library}"));
            }
        }
    }

    none("libraries", &problems);
}

#[test]
fn metrics_are_named_in_one_file_per_crate() {
    let mut problems = Vec::new();
    for (path, text) in sources() {
        if (text.contains(".register(\"") || text.contains("metrics! {"))
            && !path.ends_with("metric_definitions.rs")
        {
            problems.push(format!("{path} registers a metric"));
        }
    }
    none("metrics", &problems);
}

#[test]
fn the_project_stands_alone() {
    let foreign: Vec<String> = [
        ("/wor", "k/"),
        ("/ro", "ot/"),
        (".libr", "ary"),
        ("../sha", "red"),
    ]
    .iter()
    .map(|(a, b)| format!("{a}{b}"))
    .collect();

    let mut problems = Vec::new();
    let endings = [
        ".rs", ".mjs", ".md", ".toml", ".sql", ".json", ".yaml", ".yml", "test", "run", "bench",
        "chaos", "fuzz",
    ];

    for (path, text) in files(&["."], &endings) {
        if path.ends_with("package-lock.json") {
            continue;
        }
        for name in &foreign {
            if text.contains(name.as_str()) {
                problems.push(format!("{path} names {name}"));
            }
        }
    }

    none("what lies outside", &problems);
}

/// A block that is not closed turns the rest of a document into code.
#[test]
fn blocks_of_code_are_closed_and_links_lead_somewhere() {
    let root = root();
    let mut problems = Vec::new();
    for (path, text) in files(&["."], &[".md"]) {
        let mut opened = None;
        for (number, line) in text.lines().enumerate() {
            let line = line.trim_start();
            let Some(after) = line.strip_prefix("```") else {
                // Text that begins a paragraph or heading inside of a block is one that was meant
                // to stand behind it.
                if let (Some(at), true) = (opened, line.starts_with("## ")) {
                    problems.push(format!(
                        "{path}:{}: a heading inside the block of line {at}",
                        number + 1
                    ));
                }
                continue;
            };

            match opened {
                None => opened = Some(number + 1),
                Some(_) if after.trim().is_empty() => opened = None,
                Some(at) => problems.push(format!(
                    "{path}:{}: the block of line {at} is open",
                    number + 1
                )),
            }
        }

        problems.extend(opened.map(|at| format!("{path}:{at}: the block is not closed")));
        let folder = root.join(&path).parent().unwrap().to_owned();
        for link in text
            .split("](")
            .skip(1)
            .filter_map(|rest| rest.split(')').next())
        {
            let target = link.split('#').next().unwrap();
            let is_file = !target.is_empty()
                && !target.contains(':')
                && !target.contains(char::is_whitespace);
            if is_file && !folder.join(target).exists() {
                problems.push(format!("{path}: {link} leads nowhere"));
            }
        }
    }

    none("documents", &problems);
}

/// Two types of one name would take each other's place in the OpenAPI document.
#[test]
fn every_type_has_a_schema_name_of_its_own() {
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (path, text) in sources() {
        let lines: Vec<&str> = without_tests(&text).lines().map(str::trim).collect();
        for (at, line) in lines.iter().enumerate() {
            if !(line.starts_with("#[derive(") && line.contains("ToSchema")) {
                continue;
            }

            let after = lines[at..].iter();
            let declared = after
                .clone()
                .position(|line| line.starts_with("pub struct ") || line.starts_with("pub enum "));
            let declared =
                declared.unwrap_or_else(|| panic!("{path}:{}: derives of nothing", at + 1));
            let given = after
                .clone()
                .take(declared)
                .find_map(|line| line.strip_prefix("#[schema(as = "));
            let name = given
                .and_then(|rest| rest.split([')', ',']).next())
                .unwrap_or_else(|| {
                    let declared = lines[at + declared].split(' ').nth(2).unwrap();
                    declared.split(['<', '(', ';']).next().unwrap()
                });
            names.entry(name.to_owned()).or_default().push(path.clone());
        }
    }

    assert!(names.len() > 100, "{}", names.len());
    let twice = names.iter().filter(|(_, paths)| paths.len() > 1);
    let problems: Vec<String> = twice
        .map(|(name, paths)| format!("{name}: {}", paths.join(", ")))
        .collect();
    none("types of one name in the OpenAPI document", &problems);
}

#[test]
fn the_expected_files_are_there() {
    for name in [
        "README.md",
        "ARCHITECTURE.md",
        "CHANGELOG.md",
        "deny.toml",
        "rust-toolchain.toml",
        "scripts/test",
        ".ci/run",
    ] {
        assert!(Path::new(&root()).join(name).exists(), "{name} is missing");
    }
}
