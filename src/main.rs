//! The `tidegate` program: arguments in, exit code out.

use std::process::ExitCode;

use tidegate::shard::driver::allocator::Allocator;

/// The allocator bounds the memory that stays resident after large buffers are freed.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    tidegate::cli::main()
}
