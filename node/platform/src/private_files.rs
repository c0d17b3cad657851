//! Creates private files for keys and user data. Only a file's owner can access it. The permissions
//! are set when the file is created, so there is no moment at which other users have access.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{Error, ErrorKind, Result, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Permission bits of group and others.
const GROUP_AND_OTHER_BITS: u32 = 0o077;
/// The sticky bit marks a folder that is shared on purpose.
const STICKY: u32 = 0o1000;

/// Opens or creates a file for writing, without truncating it.
pub fn open(path: &Path) -> Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)
}

/// Writes a new file; fails if it exists.
pub fn write_new(path: &Path, bytes: &[u8]) -> Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Creates a folder and any missing parent folders.
pub fn make_folder(path: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Removes the permissions of group and others from an existing file.
///
/// # Errors
/// Fails if the file has another owner, or if its file system does not support permissions. The
/// error message names the file and explains the fix.
pub fn protect(path: &Path) -> Result<()> {
    let mode = |path: &Path| Ok::<_, Error>(path.metadata()?.permissions().mode());
    if mode(path)? & GROUP_AND_OTHER_BITS == 0 {
        return Ok(());
    }

    let changed = std::fs::set_permissions(path, Permissions::from_mode(0o600));
    if changed.is_ok() && mode(path)? & GROUP_AND_OTHER_BITS == 0 {
        return Ok(());
    }

    let why = changed.err().map_or_else(
        || "the file system does not support permissions".to_owned(),
        |error| error.to_string(),
    );
    let name = path.display();
    Err(Error::new(
        ErrorKind::PermissionDenied,
        format!(
            "{name} is readable by other users, and its permissions cannot be changed ({why}). Use \
             `chown` and `chmod 600` to restrict access to the user that runs the node"
        ),
    ))
}

/// If this process runs as root, gives the file to the user who owns the file's folder. This is
/// needed because an operator may run a command such as `muster restore` as root. The node runs as
/// the folder's owner, so it could not open a private file that belongs to root.
pub fn give_to_owner_of_folder(path: &Path) -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let folder = path.parent().unwrap_or(Path::new("/")).metadata()?;
    std::os::unix::fs::chown(path, Some(folder.uid()), Some(folder.gid()))
}

/// Restricts a folder to its owner, provided that the current user owns the folder and it has no
/// subfolders. Returns whether the folder is now private.
pub fn make_folder_private(path: &Path) -> Result<bool> {
    let folder = path.metadata()?;
    if folder.mode() & GROUP_AND_OTHER_BITS == 0 {
        return Ok(true);
    }

    let is_own = folder.uid() == rustix::process::geteuid().as_raw() && folder.mode() & STICKY == 0;
    // A folder with subfolders is left unchanged, because it may be a home folder or `/`. Such a
    // folder contains more than the node's files, and other users may need access to it.
    let mut entries = std::fs::read_dir(path)?;
    let has_subfolders = entries.any(|entry| {
        entry.is_ok_and(|entry| {
            entry.file_type().is_ok_and(|kind| kind.is_dir()) && entry.file_name() != "lost+found"
        })
    });
    Ok(is_own
        && !has_subfolders
        && std::fs::set_permissions(path, Permissions::from_mode(0o700)).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        path.metadata().unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn a_folder_is_closed_where_it_is_the_nodes_own() {
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join("own");
        let shared = folder.path().join("shared");
        for path in [&own, &shared] {
            std::fs::create_dir(path).unwrap();
        }

        std::fs::write(own.join("muster.toml"), "").unwrap();
        std::fs::set_permissions(&own, Permissions::from_mode(0o755)).unwrap();
        assert!(make_folder_private(&own).unwrap());
        assert_eq!(mode(&own), 0o700);
        std::fs::set_permissions(&shared, Permissions::from_mode(0o1777)).unwrap();
        assert!(!make_folder_private(&shared).unwrap(), "one like /tmp");
        assert_eq!(mode(&shared), 0o1777);
        std::fs::set_permissions(folder.path(), Permissions::from_mode(0o755)).unwrap();
        assert!(
            !make_folder_private(folder.path()).unwrap(),
            "one like somebody's home"
        );
        assert_eq!(mode(folder.path()), 0o755);
    }

    #[test]
    fn files_are_private_from_the_start_and_made_so_later() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        write_new(&path, b"secret").unwrap();
        assert_eq!(mode(&path), 0o600);
        assert_eq!(
            write_new(&path, b"other").unwrap_err().kind(),
            ErrorKind::AlreadyExists
        );

        std::fs::set_permissions(&path, Permissions::from_mode(0o664)).unwrap();
        protect(&path).unwrap();
        assert_eq!(mode(&path), 0o600);
        drop(open(&path).unwrap());
        assert_eq!(
            std::fs::read(&path).unwrap(),
            b"secret",
            "what it holds stays"
        );

        drop(open(&folder.path().join("new")).unwrap());
        assert_eq!(mode(&folder.path().join("new")), 0o600);

        // Even root cannot change the permissions of the kernel's files.
        let error = protect(Path::new("/proc/self/mounts"))
            .unwrap_err()
            .to_string();
        assert!(error.contains("chmod 600"), "{error}");
    }
}
