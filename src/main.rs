//! The `tidegate` program: arguments in, exit code out.

use std::process::ExitCode;

/// The allocator bounds the memory that stays resident after large buffers are freed.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    tidegate::cli::main()
}
