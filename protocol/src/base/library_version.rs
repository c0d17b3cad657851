//! Decides whether a library may talk to this server. This is the only comparison of their versions,
//! so neither side detects the other's features. Patch releases change no protocol, and are ignored.

use super::error_code::{ErrorCode, Refusal};

pub const SERVER_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Raise this when a release breaks the protocol as the libraries before it speak it.
const OLDEST_LIBRARY: &str = "0.2.0";

/// Returns the major and the minor number of a version such as `1.2.3`.
fn release_of(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

/// Checks the version that a library has sent in the header `Muster-Library`.
///
/// # Errors
/// Fails if the library is newer than this server or too old for it, or if the text is not a version.
pub fn check(library: &str) -> Result<(), Refusal> {
    let Some(release @ (major, minor)) = release_of(library) else {
        let message = "the header `Muster-Library` must be a version such as 1.2.3";
        return Err(Refusal::with_message(ErrorCode::MalformedRequest, message));
    };

    if Some(release) > release_of(SERVER_VERSION) {
        let message = format!(
            "the library has version {major}.{minor}, but the server is Muster {SERVER_VERSION}. Upgrade \
             the server to {major}.{minor} or later, or install version {SERVER_VERSION} of the library"
        );
        return Err(Refusal::with_message(ErrorCode::ServerTooOld, message));
    }
    if Some(release) < release_of(OLDEST_LIBRARY) {
        let message = format!(
            "the library has version {major}.{minor}, but Muster {SERVER_VERSION} needs {OLDEST_LIBRARY} \
             or later. Upgrade the library to {SERVER_VERSION}"
        );
        return Err(Refusal::with_message(ErrorCode::LibraryTooOld, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_fits_from_the_oldest_release_to_any_patch_of_the_servers() {
        let code = |library: &str| check(library).err().map(|refusal| refusal.code);
        let (major, minor) = release_of(SERVER_VERSION).unwrap();

        assert_eq!(code(OLDEST_LIBRARY), None);
        assert_eq!(code(&format!("{major}.{minor}.99-rc.1")), None);
        assert_eq!(code("0.1.9"), Some(ErrorCode::LibraryTooOld));
        for newer in [format!("{major}.{}.0", minor + 1), "100.0.0".into()] {
            assert_eq!(code(&newer), Some(ErrorCode::ServerTooOld), "{newer}");
        }
        for text in ["", "3", "v0.3.0", "0.-3.0", "99999999999.0.0"] {
            assert_eq!(code(text), Some(ErrorCode::MalformedRequest), "{text}");
        }
    }
}
