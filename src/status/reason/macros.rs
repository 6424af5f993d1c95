//! The macros that define the reasons.

/// Lays out a cause and its remedies as the string in the field `advice` of a reason.
macro_rules! template {
    () => { "" };
    ("" => $only:literal) => { $only };
    ($cause:tt => $($remedy:literal),+) => { concat!($cause, "\n", $("\n", $remedy),+) };
}

/// The audience that is named after `if`, or else every source.
macro_rules! audience {
    () => {
        Audience::Every
    };
    ($audience:ident) => {
        Audience::$audience
    };
}

/// A cause and its remedies as a list.
macro_rules! definition {
    () => { Definition { key: "", cause: "", remedies: &[] } };
    ($cause:tt => $($(if $audience:ident)? $remedy:literal),+) => {
        Definition {
            key: template!($cause => $($remedy),+),
            cause: $cause,
            remedies: &[$((audience!($($audience)?), $remedy)),+],
        }
    };
}

/// Reasons by `[section]` of the manual. Each needs a comment that describes it there.
macro_rules! reasons {
    ($([$section:ident] $(
        $(#[doc = $doc:literal])+
        $name:ident = $status:ident $code:literal
            $(, $cause:tt => $($(if $audience:ident)? $remedy:literal),+)?;
    )*)*) => {
        $($($(#[doc = $doc])+ pub const $name: Reason = Reason {
            code: $code,
            status: Status::$status,
            advice: template!($($cause => $($remedy),+)?),
        };)*)*
        /// All reason codes.
        pub const ALL: &[Reason] = &[$($($name,)*)*];
        pub(crate) const DEFINITIONS: &[Definition] =
            &[$($(definition!($($cause => $($(if $audience)? $remedy),+)?),)*)*];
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
    ($(
        $(#[$doc:meta])*
        $name:ident = $base:ident, $cause:tt => $($(if $audience:ident)? $remedy:literal),+;
    )*) => {
        $($(#[$doc])* pub(crate) const $name: Reason =
            Reason { advice: template!($cause => $($remedy),+), ..$base };)*
        pub(crate) const VARIANT_DEFINITIONS: &[Definition] =
            &[$(definition!($cause => $($(if $audience)? $remedy),+)),*];
        #[cfg(test)]
        pub(crate) const VARIANTS: &[(&str, Reason)] = &[$((stringify!($name), $name)),*];
    };
}
