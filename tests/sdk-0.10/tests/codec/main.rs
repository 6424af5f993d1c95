//! Tidegate's codec for protocol 0.12.2 against the SDK's encoders and the byte vectors in its
//! crates. The files of the codec are compiled here as they are, without the rest of Tidegate.

mod iggy_wire;
#[allow(dead_code, unused_imports, reason = "the codec needs only its timestamps")]
#[path = "../../../../src/time/mod.rs"]
mod time;

/// A request can hold a password, which this codec does not encode.
mod secret {
    #[derive(Clone, Debug)]
    pub struct Secret;
}
