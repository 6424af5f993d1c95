//! The macros that define the reasons.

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
    () => { Definition { cause: "", remedies: &[] } };
    ($cause:tt => $($(if $audience:ident)? $remedy:literal),+) => {
        Definition {
            cause: $cause,
            remedies: &[$((audience!($($audience)?), $remedy)),+],
        }
    };
}

/// Reasons by `[section]` of the manual. Each needs a comment that describes it there.
macro_rules! reasons {
    ($([$section:ident] $(
        $(#[doc = $doc:literal])+
        $(#[cfg($only:meta)])?
        $name:ident = $status:ident $code:literal
            $(, $cause:tt => $($(if $audience:ident)? $remedy:literal),+)?;
    )*)*) => {
        $($($(#[doc = $doc])+ $(#[cfg($only)])? pub const $name: Reason = Reason {
            code: $code,
            status: Status::$status,
            advice: &definition!($($cause => $($(if $audience)? $remedy),+)?),
        };)*)*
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
        $($(#[$doc])* pub(crate) const $name: Reason = Reason {
            advice: &definition!($cause => $($(if $audience)? $remedy),+),
            ..$base
        };)*
        #[cfg(test)]
        pub(crate) const VARIANTS: &[(&str, Reason)] = &[$((stringify!($name), $name)),*];
    };
}
