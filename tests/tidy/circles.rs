//! The compiler keeps crates from depending on each other in a circle; this does the same for the folders of a crate.

use std::collections::{BTreeMap, BTreeSet};

use crate::{CRATES, files, none, without_tests};

type Uses = BTreeMap<String, BTreeSet<String>>;

fn first_word(text: &str) -> &str {
    text.trim_start().split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap()
}

/// The top-level modules that a file names. `path` is relative to its crate's sources.
fn modules_named(path: &str, text: &str) -> BTreeSet<String> {
    let code: String =
        without_tests(text).lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let depth = path.trim_end_matches("/mod.rs").split('/').count();
    let code = code.replace(&"super::".repeat(depth), "crate::");
    let names = code.split("crate::").skip(1).flat_map(|rest| match rest.strip_prefix('{') {
        Some(group) => group.split(';').next().unwrap().split(',').map(first_word).collect(),
        None => vec![first_word(rest)],
    });
    names.map(str::to_owned).collect()
}

fn reaches(uses: &Uses, from: &str, to: &str) -> bool {
    let (mut seen, mut pending) = (BTreeSet::new(), vec![from]);
    while let Some(module) = pending.pop() {
        let next = uses.get(module).into_iter().flatten().map(String::as_str);
        pending.extend(next.filter(|next| seen.insert(*next)));
    }
    seen.contains(to)
}

/// Every use that is part of a circle.
fn circles<'a>(sources: impl IntoIterator<Item = (&'a str, &'a str)>) -> Vec<String> {
    let mut uses = Uses::new();
    for (path, text) in sources {
        uses.entry(first_word(path).to_owned()).or_default().extend(modules_named(path, text));
    }
    let edges = uses.iter().flat_map(|(from, used)| used.iter().map(move |to| (from, to)));
    edges
        .filter(|(from, to)| from != to && reaches(&uses, to, from))
        .map(|(from, to)| format!("{from} uses {to}"))
        .collect()
}

#[test]
fn no_folder_of_a_crate_depends_on_itself_through_others() {
    for folder in CRATES {
        let sources = files(&[folder], &[".rs"]);
        let sources = sources.iter().filter(|(path, _)| !path.contains("/tests"));
        none(folder, &circles(sources.map(|(path, text)| (&path[folder.len() + 1..], text.as_str()))));
    }
}

#[test]
fn a_circle_is_found_however_its_paths_are_written() {
    let sources = [
        ("a/mod.rs", "use super::b::B;"),
        ("b/x.rs", "use crate::{d, c};"),
        ("c.rs", "crate::a::f()"),
        ("d/x.rs", "use super::a;"),
    ];
    assert_eq!(circles(sources), ["a uses b", "b uses c", "c uses a"]);
}
