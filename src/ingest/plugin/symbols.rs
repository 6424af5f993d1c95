//! Finds out which plug-in interface a shared library implements, by reading its ELF symbol table.
//! The library is not loaded for this, because loading it would run its code.

use std::fmt;

use object::read::elf::ElfFile64;
use object::{Endianness, Object, ObjectSymbol, ReadRef};

use crate::config::Abi;
use crate::plugin_abi::VERSION;

/// The exports of the generation of Iggy's plug-ins that acknowledges batches.
const IGGY: [&str; 4] =
    ["iggy_source_open", "iggy_source_handle_v2", "iggy_source_batch_result", "iggy_source_close"];

/// An interface of plug-ins, in one version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interface {
    /// The number is known only once the library is loaded.
    Tidegate(Option<u32>),
    Iggy,
    /// Iggy's 0.7 and earlier, whose exports have the names of the C library.
    IggyUnprefixed,
    IggyWithoutAcks,
    IggyVersioned,
    None,
}

impl fmt::Display for Interface {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Tidegate(Some(version)) => return write!(out, "Tidegate's version {version}"),
            Self::Tidegate(None) => "Tidegate's (abi = \"tidegate\")",
            Self::Iggy => "Iggy's with iggy_source_handle_v2 and batch results (abi = \"iggy\")",
            Self::IggyUnprefixed => "Iggy's of 0.7 or earlier",
            Self::IggyWithoutAcks => "Iggy's of 0.8, without iggy_source_batch_result",
            Self::IggyVersioned => "a later one of Iggy's, with iggy_source_abi_version",
            Self::None => "none (no tidegate_source_abi_version with tidegate_source_call)",
        })
    }
}

/// A library does not implement the interface that its source is configured for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("IncompatibleAbi: the library's ABI is {seen}, expected {expected}")]
pub(crate) struct IncompatibleAbi {
    pub seen: Interface,
    pub expected: Interface,
}

/// The interface that the exported symbols show.
pub(crate) fn interface<'d>(file: impl ReadRef<'d>) -> Result<Interface, object::Error> {
    let elf = ElfFile64::<Endianness, _>::parse(file)?;
    let defined = elf.dynamic_symbols().filter(|symbol| !symbol.is_undefined());
    let names: Vec<&[u8]> = defined.filter_map(|symbol| symbol.name_bytes().ok()).collect();
    let has = |all: &[&str]| all.iter().all(|name| names.contains(&name.as_bytes()));
    let generations: [(&[&str], Interface); 5] = [
        (&["tidegate_source_abi_version", "tidegate_source_call"], Interface::Tidegate(None)),
        (&["iggy_source_abi_version"], Interface::IggyVersioned),
        (&IGGY, Interface::Iggy),
        (&["iggy_source_handle"], Interface::IggyWithoutAcks),
        (&["open", "handle", "close"], Interface::IggyUnprefixed),
    ];
    Ok(generations.into_iter().find(|(names, _)| has(names)).map_or(Interface::None, |it| it.1))
}

/// Refuses an interface other than the one that `abi` names.
pub(crate) fn require(abi: Abi, seen: Interface) -> Result<(), IncompatibleAbi> {
    let expected = match (abi, seen) {
        (Abi::Tidegate, Interface::Tidegate(None)) => seen,
        (Abi::Tidegate, _) => Interface::Tidegate(Some(VERSION)),
        (Abi::Iggy, _) => Interface::Iggy,
    };
    if seen == expected { Ok(()) } else { Err(IncompatibleAbi { seen, expected }) }
}
