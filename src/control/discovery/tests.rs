//! Discovery against lists of names.
