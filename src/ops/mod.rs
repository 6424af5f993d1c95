//! The operations that an operator starts from the command line.

pub(crate) mod rebuild;
