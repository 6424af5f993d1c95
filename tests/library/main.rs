//! In-process tests of the library's public modules. They start neither the binary nor a database.
#![allow(clippy::disallowed_methods, reason = "tests own their files, sockets and clock")]

mod example;
mod golden;
mod wire_property;
