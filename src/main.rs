//! The entry point of the `tidegate` program. It only passes the command-line arguments to the
//! library, and returns the library's exit code.

use std::process::ExitCode;

use tidegate::internals::Allocator;

/// The allocator bounds the memory that stays resident after large buffers are freed.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    tidegate::cli::main()
}
