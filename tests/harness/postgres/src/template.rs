//! The data folder of an empty server. `initdb` takes longer than most tests, so it runs once and
//! servers copy its result.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{check, hand_over, program, server_folder, unprivileged, unprivileged_command};

const INITDB: [&str; 5] = [
    "--username=postgres",
    "--auth=scram-sha-256",
    "--encoding=UTF8",
    "--no-locale",
    "--no-sync",
];

/// The verifier of [`crate::PASSWORD`] with one iteration. An unoptimised client is slow at the
/// usual 4,096.
const VERIFIER: &str = "SCRAM-SHA-256$1:bXVzdGVyLXRlc3Rz$hQX18PGMOFYmM16Tz65EsmzNH8gOYksSSbNQx8MF/tw=:\
                        qrzezsoi1VLSulrmkLZHOYxBwT2SpkEAL9qxWY6V1KA=";

/// Makes `data` the folder of an empty server.
pub fn copy_to(data: &Path) {
    let template = path();
    if !template.exists() {
        create(&template);
    }
    copy(&template, data);
}

/// Beside the running program, in the build folder. Another version, user or set of options has
/// another template.
fn path() -> PathBuf {
    let version = check(Command::new(program("initdb")).arg("--version"));
    let mut hasher = DefaultHasher::new();
    (version, unprivileged(), INITDB, VERIFIER).hash(&mut hasher);
    std::env::current_exe()
        .unwrap()
        .with_file_name(format!("postgres-template-{:016x}", hasher.finish()))
}

/// The template appears whole, by a rename. Of several processes that create it at once, the first
/// wins.
fn create(template: &Path) {
    // The server's user may be unable to reach the build folder.
    let scratch = server_folder();
    let password = scratch.path().join("password");
    let data = scratch.path().join("data");
    std::fs::write(&password, VERIFIER).unwrap();
    hand_over(&password);
    let mut initdb = unprivileged_command(&program("initdb"));
    check(
        initdb
            .args(INITDB)
            .arg("--pwfile")
            .arg(&password)
            .arg("--pgdata")
            .arg(&data),
    );

    let staging = tempfile::tempdir_in(template.parent().unwrap()).unwrap();
    let staged = staging.path().join("data");
    copy(&data, &staged);
    if let Err(error) = std::fs::rename(&staged, template) {
        assert!(template.exists(), "{}: {error}", template.display());
    }
}

/// Keeps owners and modes, which the server checks.
fn copy(from: &Path, to: &Path) {
    check(Command::new("cp").arg("-a").arg(from).arg(to));
}
