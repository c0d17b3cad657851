//! Uses an embedded SQLite store as the source or the target of `muster store copy`.

use std::path::Path;
use std::time::Duration;

use muster_actors::ports::store::StoreResult;
use muster_platform::private_files;
use rusqlite::Connection;
use rusqlite::backup::Backup;

use super::{Connections, Copied, refused, require_empty};
use crate::migrations;
use crate::sql::sqlite::{Embedded, sql_error};
use crate::sql::{Dialect, Failure, Sql};
use crate::sqlite::backup::{self, Partial, is_full, problem};
use crate::sqlite::folder::{self, COPIED, FIGURES, STORE};
use crate::sqlite::inspect::open_untouched;
use crate::sqlite::journal::Journal;
use crate::sqlite::{configure, vacuum};
use crate::tables::tasks::writes::begin_streaming;

fn open(file: &Path) -> Result<Embedded, Failure> {
    let opened = open_untouched(file)
        .and_then(|connection| migrations::check(&connection).map(|()| connection));
    opened
        .map(Embedded::new)
        .map_err(|error| refused(format!("{}: {}", file.display(), problem(error))))
}

pub async fn read(
    folder: &Path,
    run: impl AsyncFnOnce(Connections<'_>) -> Result<Copied, Failure>,
) -> Result<Copied, Failure> {
    if !is_full(&folder.join(STORE)) {
        return Err(refused(format!(
            "there is no store in {}. Specify the folder that contains {STORE}",
            folder.display()
        )));
    }

    let _lock = folder::lock_for_reading(folder)?;
    let mut main = open(&folder.join(STORE))?;
    migrations::check_copyable(&Sql::Sqlite(&main)).await?;
    let up_to_date_query = format!(
        "SELECT 1 FROM pragma_user_version WHERE user_version = {} AND NOT EXISTS (SELECT 1 FROM chunk_journal)",
        migrations::newest(Dialect::Sqlite)
    );
    if !Sql::Sqlite(&main).exists(&up_to_date_query, &[]).await? {
        main = migrated(&main).map_err(|error| {
            refused(format!(
                "cannot make a temporary copy of the source store: {}. Set `TMPDIR` to use a different folder",
                problem(error)
            ))
        })?;
    }

    let analytics = if is_full(&folder.join(FIGURES)) {
        temporary_copy(&open_untouched(&folder.join(FIGURES))?)?
    } else {
        Embedded::new(Connection::open_in_memory().map_err(sql_error)?)
    };
    migrations::figures(&analytics)?;

    let copied = run(Connections {
        main: Sql::Sqlite(&main),
        figures: Sql::Sqlite(&analytics),
    })
    .await?;
    Ok(Copied {
        is_source_marked: private_files::open(&folder.join(COPIED)).is_ok(),
        ..copied
    })
}

/// Copies a database into an anonymous temporary file, which disappears when the process ends.
fn temporary_copy(source: &Connection) -> StoreResult<Embedded> {
    let mut connection = Connection::open("").map_err(sql_error)?;
    configure(&connection)?;
    Backup::new(source, &mut connection)
        .and_then(|backup| backup.run_to_completion(i32::MAX, Duration::from_millis(10), None))
        .map_err(sql_error)?;
    Ok(Embedded::new(connection))
}

/// Returns a migrated temporary copy of the store, in which all stream chunks have been moved from
/// the journal to their permanent tables.
fn migrated(store: &Embedded) -> StoreResult<Embedded> {
    let database = temporary_copy(&store.lock())?;
    migrations::sqlite(&database)?;
    let mut journal = Journal::load(&database.lock(), usize::MAX, begin_streaming)?;
    let tasks = journal.memtable().lock().tasks();
    for task in tasks {
        journal.settle(&database, task)?;
    }
    Ok(database)
}

pub async fn write(
    folder: &Path,
    run: impl AsyncFnOnce(Connections<'_>) -> Result<Copied, Failure>,
) -> Result<Copied, Failure> {
    if is_full(&folder.join(STORE)) {
        require_empty(&Sql::Sqlite(&open(&folder.join(STORE))?)).await?;
    }

    let _lock = folder::lock(folder)?;
    let main_file = Partial::of(&folder.join(STORE))?;
    let analytics_file = Partial::of(&folder.join(FIGURES))?;
    let main = create(&main_file, migrations::sqlite)?;
    let analytics = create(&analytics_file, migrations::figures)?;
    let target = Connections {
        main: Sql::Sqlite(&main),
        figures: Sql::Sqlite(&analytics),
    };

    let recreate_sql = drop_derived(&target.main).await?;
    let copied = run(target).await?;
    target.main.batch(&format!("{recreate_sql} COMMIT")).await?;
    target.figures.batch("COMMIT").await?;

    drop((main, analytics));
    backup::install(folder, main_file, analytics_file)?;
    Ok(copied)
}

fn create(file: &Partial, migrate: fn(&Embedded) -> StoreResult<()>) -> StoreResult<Embedded> {
    let connection = backup::scratch(&file.path)?;
    vacuum::configure(&connection)?;
    configure(&connection)?;
    let database = Embedded::new(connection);
    migrate(&database)?;
    database.lock().execute_batch("BEGIN").map_err(sql_error)?;
    Ok(database)
}

/// Drops the triggers, because the source's rows already include their effects, and the indexes,
/// because they are faster to build afterwards. Returns the SQL that creates them again.
async fn drop_derived(sql: &Sql<'_>) -> Result<String, Failure> {
    // The audit needs the ledger's indexes.
    let list = "SELECT 'DROP ' || type || ' ' || name || ';', sql || ';' FROM sqlite_schema
        WHERE type = 'trigger' OR type = 'index' AND sql IS NOT NULL AND tbl_name NOT LIKE 'ledger%'";
    let derived: Vec<(String, String)> = sql
        .many(list, &[], |row| Ok((row.take()?, row.take()?)))
        .await?;
    let (drops, creates): (String, String) = derived.into_iter().unzip();
    sql.batch(&drops).await?;
    Ok(creates)
}
