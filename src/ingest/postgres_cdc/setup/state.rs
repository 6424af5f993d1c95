//! The states of set-up, each named after the query that it waits for.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Server,
    Settings,
    Identify,
    History,
    Slot,
    Publications,
    Published,
    Schemas,
    Tables,
    Columns,
    CreatePublication,
    CreateSlot,
    EnableFailover,
    /// The slot is being created, and the other session queries the transactions that block it.
    Blockers,
    /// The creation of the slot is being aborted.
    Abort,
    Done,
}

impl State {
    /// What set-up is doing, for status and errors.
    pub fn doing(self) -> &'static str {
        match self {
            State::Server => "asking about the server",
            State::Settings => "setting the session up",
            State::Identify => "IDENTIFY_SYSTEM",
            State::History => "TIMELINE_HISTORY",
            State::Slot => "asking about the slot",
            State::Publications | State::Published => "asking about the publication",
            State::Schemas | State::Tables | State::Columns => "asking about the tables",
            State::CreatePublication => "making the publication",
            State::CreateSlot => "making the slot",
            State::EnableFailover => "making the slot a failover slot",
            State::Blockers | State::Abort | State::Done => "set-up",
        }
    }
}
