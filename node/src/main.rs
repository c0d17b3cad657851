//! The `muster` binary.

use std::process::ExitCode;

// Of the allocators that were measured, jemalloc uses the least memory with many mostly idle
// connections. Its background threads, which return memory to the system, exist only on Linux.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    muster_node::cli::main()
}
