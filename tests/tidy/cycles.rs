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
/// The sources of a crate, and a module in it that has no cycle at any depth.
const FULLY_LAYERED: [(&str, &[&str]); 4] = [
    ("node/store/src", &["tables"]),
    ("actors/src", &["realtime"]),
    ("actors/src", &["hosted"]),
    ("sdk/rust/src", &[]),
];

/// A path from the root of its crate.
type Path = Vec<String>;

/// A path that appears in the source of a module.
struct Mention {
    path: Path,
    /// The last segment of the path, or the name after `as`.
    local_name: String,
}

fn is_identifier_part(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Splits `text` after the identifier at its start.
fn split_identifier(text: &str) -> (&str, &str) {
    let end = text.find(|character| !is_identifier_part(character));
    text.split_at(end.unwrap_or(text.len()))
}

/// Expands the path or `use` tree at the start of `text` into `mentions`, and returns the text
/// after it.
fn expand<'a>(mut prefix: Path, text: &'a str, mentions: &mut Vec<Mention>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = expand(prefix.clone(), rest, mentions);
            let (skipped, after) = rest.split_at(rest.find([',', '}']).unwrap() + 1);
            if skipped.ends_with('}') {
                return after;
            }
            rest = after;
        }
    }

    let (word, rest) = split_identifier(text);
    match word {
        "crate" => prefix.clear(),
        "super" => _ = prefix.pop(),
        "self" | "" => {}
        name => prefix.push(name.to_owned()),
    }

    if let Some(rest) = rest.strip_prefix("::") {
        return expand(prefix, rest, mentions);
    }

    let local_name = match rest.strip_prefix(" as ") {
        Some(alias) => split_identifier(alias).0,
        None if word.is_empty() => "",
        None => prefix.last().map_or("", String::as_str),
    };
    mentions.push(Mention {
        local_name: local_name.to_owned(),
        path: prefix,
    });
    rest
}

/// The paths in the source of one module, resolved as if each began with `self::`.
#[derive(Default)]
struct ModulePaths {
    in_use_declarations: Vec<Mention>,
    in_code: Vec<Mention>,
}

fn paths_in(module: &Path, source: &str) -> ModulePaths {
    let lines: Vec<&str> = without_tests(source)
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    let code = lines.join("\n");

    let mut paths = ModulePaths::default();
    let mut previous_word = "";
    let mut rest = code.as_str();
    while let Some(start) = rest.find(is_identifier_part) {
        let (word, after_word) = split_identifier(&rest[start..]);
        if !after_word.starts_with("::") {
            rest = after_word;
        } else if previous_word == "use" {
            let mentions = &mut paths.in_use_declarations;
            rest = expand(module.clone(), &rest[start..], mentions);
        } else {
            rest = expand(module.clone(), &rest[start..], &mut paths.in_code);
        }
        previous_word = word;
    }

    paths
}

/// Returns the module that a file defines. The file name is relative to the crate's sources.
fn module_of_file(file: &str) -> Path {
    if file == "lib.rs" {
        return Path::new();
    }

    let name = file.trim_end_matches(".rs").trim_end_matches("/mod");
    name.split('/').map(str::to_owned).collect()
}

/// Follows imports and re-exports to the module that defines the item at `path`.
fn resolve(path: &Path, imports: &BTreeMap<Path, &Path>) -> Path {
    let mut resolved = path.clone();

    // Following each import only once ends the loop for a declaration such as `use retry::retry`.
    let mut followed = BTreeSet::new();
    while let Some((alias, target)) = (1..=resolved.len())
        .filter_map(|length| imports.get_key_value(&resolved[..length]))
        .find(|(alias, _)| !followed.contains(alias))
    {
        followed.insert(alias);
        resolved = [target, &resolved[alias.len()..]].concat();
    }

    resolved
}

/// Each pair of sibling modules of which the first uses the second. File names are relative to the
/// crate's sources.
fn dependencies<'a>(
    sources: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> BTreeSet<(Path, Path)> {
    let mut modules = BTreeMap::new();
    for (file, source) in sources {
        let module = module_of_file(file);
        let paths = paths_in(&module, source);
        modules.insert(module, paths);
    }

    let mut imports = BTreeMap::new();
    for (module, paths) in &modules {
        for import in &paths.in_use_declarations {
            let mut alias = module.clone();
            alias.push(import.local_name.clone());

            // A function may be imported under the name of a submodule, which it does not hide.
            if !modules.contains_key(&alias) {
                imports.insert(alias, &import.path);
            }
        }
    }

    let mut sibling_pairs = BTreeSet::new();
    for (module, paths) in &modules {
        for mention in paths.in_use_declarations.iter().chain(&paths.in_code) {
            // A module depends both on the module that it names and on the item's real home.
            for used in [&mention.path, &resolve(&mention.path, &imports)] {
                let first_difference = module.iter().zip(used).position(|(a, b)| a != b);
                if let Some(depth) = first_difference {
                    sibling_pairs.insert((module[..=depth].to_vec(), used[..=depth].to_vec()));
                }
            }
        }
    }

    sibling_pairs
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
fn the_fully_layered_folders_have_no_cycle_at_any_depth() {
    let mut problems = Vec::new();
    for (folder, parent) in FULLY_LAYERED {
        let is_inside =
            |module: &Path| module.len() > parent.len() && module[..parent.len()] == *parent;

        let dependencies = dependencies_of(folder);
        assert!(
            dependencies.iter().any(|(from, _)| is_inside(from)),
            "{folder} has no modules in {parent:?}"
        );

        let found = cycles(&dependencies, is_inside);
        problems.extend(found.iter().map(|cycle| format!("{folder}: {cycle}")));
    }

    none("cycles", &problems);
}

#[test]
fn a_cycle_is_found_through_reexports_and_imported_modules() {
    let sources = [
        ("lib.rs", "pub use crate::a::A; pub use b::Inner as B;"),
        ("a.rs", "fn f() { crate::B::new() }"),
        ("b/mod.rs", "pub use x::Inner;"),
        ("b/x.rs", "use crate::{A, b}; fn f() { b::y::g() }"),
        ("b/y.rs", "use crate::B;"),
    ];

    let expected = ["a uses b", "b uses a", "b::x uses b::y", "b::y uses b::x"];
    assert_eq!(cycles(&dependencies(sources), |_| true), expected);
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
