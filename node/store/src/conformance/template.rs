//! An empty embedded store. Migrating takes longer than most tests, so it is done once and tests
//! copy its result.

use std::path::{Path, PathBuf};

use rusqlite::backup::Progress;
use rusqlite::{Connection, MAIN_DB};

use crate::migrations;
use crate::sql::sqlite::SqliteConnection;
use crate::sqlite::{folder, vacuum};

/// Makes `target` the folder of an empty store.
pub fn copy_to(target: &Path) {
    std::fs::copy(up_to_date(), target.join(folder::STORE_FILE)).unwrap();
}

pub fn in_memory() -> SqliteConnection {
    let mut connection = Connection::open_in_memory().unwrap();
    connection
        .restore(MAIN_DB, up_to_date(), None::<fn(Progress)>)
        .unwrap();
    SqliteConnection::new(connection)
}

/// Returns the template's path, which is next to the test binary. The template is created again if
/// the binary is newer, because the migrations may have changed.
fn up_to_date() -> PathBuf {
    let program = std::env::current_exe().unwrap();
    let template = program.with_extension("db");
    let modified = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    if modified(&template) <= modified(&program) {
        create(&template);
    }
    template
}

/// Creates the template under a temporary name, and then renames it. Other test processes therefore
/// never see an incomplete file.
fn create(template: &Path) {
    let draft = tempfile::NamedTempFile::new_in(template.parent().unwrap()).unwrap();
    let connection = Connection::open(draft.path()).unwrap();
    vacuum::configure(&connection).unwrap();
    crate::sqlite::configure(&connection).unwrap();
    migrations::migrate_sqlite(&SqliteConnection::new(connection)).unwrap();
    draft.persist(template).unwrap();
}
