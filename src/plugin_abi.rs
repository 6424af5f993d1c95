//! The requests and replies that Tidegate exchanges with a source plug-in.
//!
//! The crate `tidegate-source`, with which plug-ins are written, compiles this same file through a
//! symbolic link, so that neither crate depends on the other. The types are encoded with postcard,
//! which writes no field names. Any change to them is therefore incompatible, and must raise
//! [`VERSION`].

use std::marker::PhantomData;

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// The result of `tidegate_source_abi_version`.
pub const VERSION: u32 = 1;
/// The most messages in a batch, and the most headers in a message.
pub const MAX_ITEMS: usize = 100_000;

/// A call of a method of a plug-in. A configuration is JSON, and a state an `Envelope`.
#[derive(Deserialize, Serialize)]
#[non_exhaustive]
pub enum Request {
    /// Has the configuration. Answered by [`Reply::Mode`].
    Mode(String),
    /// Has the configuration and the saved state.
    Open(String, Option<Vec<u8>>),
    /// Answered by [`Reply::Batch`] or [`Reply::Done`].
    Poll,
    /// Has the saved state.
    Commit(Vec<u8>),
    /// Has the state at the end of the batch.
    Abandon(Vec<u8>),
    /// Drops the source.
    Close,
}

/// The outcome of a [`Request`].
#[derive(Debug, Deserialize, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub enum Reply {
    /// Success, without a value.
    Done,
    /// The declared mode.
    Mode(Mode),
    /// Messages, and the state after them unless it is unchanged.
    Batch(#[serde(deserialize_with = "bounded")] Vec<Message>, Option<Vec<u8>>),
    /// The method has failed, and may succeed later.
    Failed(String),
    /// The source cannot continue until an operator acts.
    Fatal(String),
    /// The plug-in cannot read a state of this version.
    UnknownState {
        /// The version that was saved.
        seen: u32,
        /// The plug-in's version.
        expected: u32,
    },
}

/// What a commit does upstream, which decides how a failed one is handled.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub enum Mode {
    /// Upstream retains all data until the commit. A failed one is retried with back-off.
    Cdc,
    /// Upstream can be asked again. A failed commit is retried every `retry_interval`.
    Polling {
        /// The commit deletes or marks data.
        destructive: bool,
    },
    /// Upstream cannot deliver the data again. A failed commit stops the source.
    Opaque,
}

/// One message for Iggy.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Message {
    /// `None`: Tidegate derives it from the payload and the number of messages before this one.
    pub id: Option<u128>,
    /// `None`: the source's configuration decides.
    pub destination: Option<Destination>,
    /// The user headers.
    #[serde(deserialize_with = "bounded")]
    pub headers: Vec<Header>,
    /// Not empty.
    pub payload: Vec<u8>,
}

impl Message {
    /// A message without id, destination or headers.
    pub fn new(payload: impl Into<Vec<u8>>) -> Message {
        Message { payload: payload.into(), ..Message::default() }
    }
}

/// Where a message goes, if the source's admission allows it.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Destination {
    /// The name of the stream.
    pub stream: String,
    /// The name of the topic.
    pub topic: String,
    /// Which of its partitions.
    pub partitioning: Partitioning,
}

/// How the partition is chosen.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub enum Partitioning {
    /// Any partition.
    Balanced,
    /// This partition, counted from 0.
    PartitionId(u32),
    /// The partition that Iggy's hash of this key selects.
    Key(Vec<u8>),
}

/// A user header. Its key and its value have 1 to 255 bytes each.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Header {
    /// The name.
    pub key: HeaderField,
    /// The value.
    pub value: HeaderField,
}

/// Iggy's code of a type (1 raw, 2 string, 3 bool, up to 15), and the bytes of a value of it.
pub type HeaderField = (u8, Vec<u8>);

/// Decodes a list of at most [`MAX_ITEMS`].
pub fn bounded<'d, D: Deserializer<'d>, T: Deserialize<'d>>(from: D) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);

    impl<'d, T: Deserialize<'d>> Visitor<'d> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(out, "at most {MAX_ITEMS} items")
        }

        fn visit_seq<A: SeqAccess<'d>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            while let Some(item) = items.next_element()? {
                if list.len() == MAX_ITEMS {
                    return Err(A::Error::invalid_length(MAX_ITEMS + 1, &self));
                }
                list.push(item);
            }
            Ok(list)
        }
    }

    from.deserialize_seq(List(PhantomData))
}
