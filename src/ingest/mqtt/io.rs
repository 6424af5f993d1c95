//! The requests and events that an MQTT source and its worker threads exchange. They are the
//! same for MQTT 3.1.1 and MQTT 5.

use bytes::Bytes;

use crate::status::reason::Reason;

/// The bytes that one read takes from the socket. A larger packet is booked after it has arrived,
/// so the budget is exceeded by one packet at most.
pub(crate) const READ_BYTES: usize = 128 << 10;

/// Counts a source's connections. A packet id means nothing on a later one.
pub(crate) type ConnectionId = u64;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MqttRequest {
    /// Opens a connection, to which all further requests refer.
    Dial(ConnectionId),
    /// Reads the first packet, within the plan's `timeout`.
    ReadFirst,
    /// Reads at least one packet.
    Read,
    /// As `Read`, and first has TCP acknowledge what has arrived. Under Nagle's algorithm, a broker
    /// would otherwise hold the rest of its window back until the spool's next sync has ended.
    ReadForSpool,
    Send(Vec<Outgoing>),
    /// Writes what is queued, and gives the broker a moment to close the connection.
    Close,
}

#[derive(Debug)]
pub(crate) enum MqttEvent {
    Dialed,
    Packets(Vec<Incoming>),
    /// The last event of a connection.
    Ended(Reason, String),
}

/// Work on the spool. The positions are those of the source's backlog.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SpoolRequest {
    Open,
    /// Stores these entries at this position, and syncs them.
    Append(u64, Vec<Bytes>),
    Read(u64),
    /// Iggy has every message before this position.
    Release(u64),
}

/// The answer to a [`SpoolRequest`], or its error.
#[derive(Debug)]
pub(crate) enum SpoolEvent {
    /// The position after the entries that an earlier run has left, which begin at 0.
    Opened(Result<u64, String>),
    Appended(Result<(), String>),
    Read(Result<Box<SpoolRead>, String>),
    Released(Result<(), String>),
}

/// The part of the spool from `start` to `end`.
#[derive(Debug)]
pub(crate) struct SpoolRead {
    pub start: u64,
    pub end: u64,
    /// Intact entries. There are none if the part is torn or damaged.
    pub entries: Bytes,
    pub damaged_file: Option<String>,
}

/// A packet for the broker.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outgoing {
    Connect,
    /// A CONNECT that neither erases a session nor lets it expire, whatever the plan says.
    ConnectKeepingSession,
    /// With the packet id, and the position of the subscription in the plan.
    Subscribe(u16, usize),
    Unsubscribe(u16, String),
    /// PUBACK or PUBREC for each.
    Acks(Vec<Ack>),
    PubComp(u16),
    Ping,
    Disconnect,
}

/// The acknowledgement that a message is owed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ack {
    pub id: u16,
    pub qos: u8,
}

/// A packet from the broker.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Incoming {
    Accepted(Accepted),
    /// A CONNACK that refuses the client, or a DISCONNECT.
    Refused(Reason, String),
    Publish(Publish),
    /// The granted QoS, or why there is none.
    SubAck(u16, Result<u8, String>),
    UnsubAck(u16, Result<(), String>),
    PubRel(u16),
    Pong,
}

/// A CONNACK that accepts the client. The times, in seconds, replace those that it asked for.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Accepted {
    pub has_session: bool,
    pub session_expiry: Option<u32>,
    pub keep_alive: Option<u16>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Publish {
    pub topic: Bytes,
    /// Empty if the packet has a defect.
    pub payload: Bytes,
    /// 0 if no acknowledgement is owed.
    pub id: u16,
    pub qos: u8,
    pub is_duplicate: bool,
    pub is_retained: bool,
    /// The source acknowledges this retained message without delivering it.
    pub is_unwanted: bool,
    /// A hash of the topic and the payload, which tells a copy from another message with its id.
    pub digest: u64,
    /// The properties of MQTT 5, encoded as user headers.
    pub property_headers: Bytes,
    pub defect: Option<Box<Defect>>,
}

/// Why only the topic and the id of a PUBLISH are known.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// The packet has this many bytes.
    TooLarge(usize),
    Malformed(String),
}
