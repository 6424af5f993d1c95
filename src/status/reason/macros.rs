//! The macros that define the reasons.

/// Reasons by `[section]` of the manual. Each needs a comment that gives its cause.
macro_rules! reasons {
    ($([$section:ident] $(
        $(#[doc = $doc:literal])+ $name:ident = $status:ident $code:literal, $advice:literal;
    )*)*) => {
        $($($(#[doc = $doc])+ pub const $name: Reason =
            Reason { code: $code, status: Status::$status, advice: $advice };)*)*
        /// All reason codes.
        pub const ALL: &[Reason] = &[$($($name,)*)*];
        #[cfg(test)]
        pub(crate) const NAMED: &[(&str, Reason)] = &[$($((stringify!($name), $name),)*)*];
        /// The reasons of each section of the manual, with their comments.
        #[cfg(test)]
        pub(super) const SECTIONS: &[(&str, &[(Reason, &str)])] =
            &[$((stringify!($section), &[$(($name, concat!($($doc),+))),*])),*];
    };
}

/// Reasons with the code and status of another, and advice of their own.
macro_rules! variants {
    ($($(#[$doc:meta])* $name:ident = $base:ident, $advice:literal;)*) => {
        $($(#[$doc])* pub(crate) const $name: Reason = Reason { advice: $advice, ..$base };)*
        #[cfg(test)]
        pub(crate) const VARIANTS: &[(&str, Reason)] = &[$((stringify!($name), $name)),*];
    };
}
