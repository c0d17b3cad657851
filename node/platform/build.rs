//! Stops the build with a clear message if the build folder's path would make jemalloc fail to
//! build. This crate is built early, so the message appears before jemalloc's own error.

#[allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "this is how a build script talks to Cargo"
)]
fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let variable = |name| std::env::var(name).unwrap_or_default();
    if variable("CARGO_CFG_TARGET_OS") == "linux"
        && variable("OUT_DIR").contains(char::is_whitespace)
    {
        println!(
            "cargo::error=the build folder's path has a space, and jemalloc does not build in such a folder. \
             Set CARGO_TARGET_DIR to a path without one, or move the checkout."
        );
    }
}
