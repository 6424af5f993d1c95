//! The macros that define the reasons.

/// Lays out a cause and its remedies as a template of [`crate::status::advice`].
macro_rules! template {
    () => { "" };
    ("" => $only:literal) => { $only };
    ($cause:tt => $($remedy:literal),+) => { concat!($cause, "\n", $("\n", $remedy),+) };
}

/// Reasons by `[section]` of the manual. Each needs a comment that describes it there.
macro_rules! reasons {
    ($([$section:ident] $(
        $(#[doc = $doc:literal])+
        $name:ident = $status:ident $code:literal $(, $cause:tt => $($remedy:literal),+)?;
    )*)*) => {
        $($($(#[doc = $doc])+ pub const $name: Reason = Reason {
            code: $code,
            status: Status::$status,
            advice: template!($($cause => $($remedy),+)?),
        };)*)*
        /// All reason codes.
        pub const ALL: &[Reason] = &[$($($name,)*)*];
        #[cfg(test)]
        pub(crate) const NAMED: &[(&str, Reason)] = &[$($((stringify!($name), $name),)*)*];
        /// The reasons of each section of the manual, with their comments.
        #[cfg(test)]
        pub(crate) const SECTIONS: &[(&str, &[(Reason, &str)])] =
            &[$((stringify!($section), &[$(($name, concat!($($doc),+))),*])),*];
    };
}

/// Reasons with the code and status of another, and a cause and remedies of their own.
macro_rules! variants {
    ($($(#[$doc:meta])* $name:ident = $base:ident, $cause:tt => $($remedy:literal),+;)*) => {
        $($(#[$doc])* pub(crate) const $name: Reason =
            Reason { advice: template!($cause => $($remedy),+), ..$base };)*
        #[cfg(test)]
        pub(crate) const VARIANTS: &[(&str, Reason)] = &[$((stringify!($name), $name)),*];
    };
}
