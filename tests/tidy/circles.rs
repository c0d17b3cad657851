//! The compiler forbids dependency cycles between crates. This forbids them between the modules of
//! a crate.
//!
//! Only siblings are compared, so a module and its own submodules may use each other.

use std::collections::{BTreeMap, BTreeSet};

use crate::{CRATES, files, none, without_tests};

/// The task code has a folder for each of these subjects in each of `LAYERS`.
const SUBJECTS: [&str; 6] = [
    "tasks",
    "conversations",
    "rules",
    "usage",
    "schedules",
    "queues",
];
/// The sources of a crate, and the module in it that holds the subjects.
const LAYERS: [(&str, &[&str]); 4] = [
    ("protocol/src", &[]),
    ("actors/src", &[]),
    ("node/store/src", &["tables"]),
    ("node/src", &["rest"]),
];

/// A path from the root of its crate.
type Path = Vec<String>;

/// Expands the path or `use` tree at the start of `text` into `paths`, and returns the text after
/// it.
fn expand<'a>(mut prefix: Path, text: &'a str, paths: &mut Vec<Path>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = expand(prefix.clone(), rest, paths);
            let (skipped, after) = rest.split_at(rest.find([',', '}']).unwrap() + 1);
            if skipped.ends_with('}') {
                return after;
            }
            rest = after;
        }
    }

    let (word, rest) = text.split_at(
        text.find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap(),
    );
    match word {
        "crate" => prefix.clear(),
        "super" => _ = prefix.pop(),
        "self" | "" => {}
        name => prefix.push(name.to_owned()),
    }

    if let Some(rest) = rest.strip_prefix("::") {
        return expand(prefix, rest, paths);
    }

    paths.push(prefix);
    rest
}

/// The paths within its crate that the source of a module names.
fn paths_named(module: &Path, text: &str) -> Vec<Path> {
    let code: String = without_tests(text)
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    let mut paths = Vec::new();
    let mut rest = code.as_str();
    while let Some(at) = ["crate::", "super::", "self::"]
        .iter()
        .filter_map(|start| rest.find(start))
        .min()
    {
        rest = expand(module.clone(), &rest[at..], &mut paths);
    }

    paths
}

/// Each pair of sibling modules of which the first uses the second. File names are relative to the
/// crate's sources.
fn dependencies<'a>(
    sources: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> BTreeSet<(Path, Path)> {
    let mut uses = Vec::new();
    for (file, text) in sources {
        let module: Path = file
            .trim_end_matches(".rs")
            .trim_end_matches("/mod")
            .split('/')
            .map(str::to_owned)
            .collect();
        uses.extend(
            paths_named(&module, text)
                .into_iter()
                .map(|path| (module.clone(), path)),
        );
    }

    // A module may reach a sibling's item through an export of their parent.
    let exports: BTreeMap<Path, &Path> = uses
        .iter()
        .filter(|(module, path)| path.len() > module.len() + 1 && path.starts_with(module))
        .map(|(module, path)| ([module, &path[path.len() - 1..]].concat(), path))
        .collect();

    let siblings = |(module, path): &(Path, Path)| {
        let path = exports.get(path).copied().unwrap_or(path);
        let depth = module
            .iter()
            .zip(path)
            .position(|(own, used)| own != used)?;
        Some((module[..=depth].to_vec(), path[..=depth].to_vec()))
    };
    uses.iter().filter_map(siblings).collect()
}

fn dependencies_of(folder: &str) -> BTreeSet<(Path, Path)> {
    let sources = files(&[folder], &[".rs"]);
    let sources = sources.iter().filter(|(path, _)| !path.contains("/tests"));
    dependencies(sources.map(|(path, text)| (&path[folder.len() + 1..], text.as_str())))
}

/// Every dependency that is part of a cycle among the modules for which `is_checked` holds.
fn cycles(
    dependencies: &BTreeSet<(Path, Path)>,
    is_checked: impl Fn(&Path) -> bool,
) -> Vec<String> {
    let edges: Vec<_> = dependencies
        .iter()
        .filter(|(from, to)| is_checked(from) && is_checked(to))
        .collect();
    let reaches = |start: &Path, goal: &Path| {
        let mut seen = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(module) = pending.pop() {
            let next = edges
                .iter()
                .filter(|(from, _)| from == module)
                .map(|(_, to)| to);
            pending.extend(next.filter(|next| seen.insert(*next)));
        }
        seen.contains(goal)
    };

    let in_cycles = edges.iter().filter(|(from, to)| reaches(to, from));
    in_cycles
        .map(|(from, to)| format!("{} uses {}", from.join("::"), to.join("::")))
        .collect()
}

#[test]
fn the_top_level_modules_of_a_crate_have_no_cycle() {
    for folder in CRATES {
        none(
            folder,
            &cycles(&dependencies_of(folder), |module| module.len() == 1),
        );
    }
}

#[test]
fn the_task_code_has_no_cycle_at_any_depth() {
    let mut problems = Vec::new();
    for (folder, parent) in LAYERS {
        for subject in SUBJECTS {
            let path = muster_tests::root()
                .join(folder)
                .join(parent.join("/"))
                .join(subject);
            assert!(path.is_dir(), "{} is missing", path.display());
        }

        let is_task_code = |module: &Path| {
            module
                .get(parent.len())
                .is_some_and(|name| SUBJECTS.contains(&name.as_str()))
                && module[..parent.len()] == *parent
        };
        let found = cycles(&dependencies_of(folder), is_task_code);
        problems.extend(found.iter().map(|cycle| format!("{folder}: {cycle}")));
    }

    none("cycles", &problems);
}

#[test]
fn a_cycle_is_found_however_its_paths_are_written() {
    let sources = [
        ("a/mod.rs", "use super::b::B;"),
        ("b/x.rs", "use crate::{d::{self, D as E}, c,};"),
        ("c.rs", "crate::a::f()"),
        ("d/mod.rs", "pub use self::y::Y;"),
        ("d/x.rs", "use super::{a, Y};"),
        ("d/y/z.rs", "use super::super::x::*;"),
    ];

    let expected = [
        "a uses b",
        "b uses c",
        "c uses a",
        "d::x uses d::y",
        "d::y uses d::x",
    ];
    assert_eq!(cycles(&dependencies(sources), |_| true), expected);
}
