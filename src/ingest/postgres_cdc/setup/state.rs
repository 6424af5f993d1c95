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
            State::Server => "querying the server",
            State::Settings => "setting the session up",
            State::Identify => "IDENTIFY_SYSTEM",
            State::History => "TIMELINE_HISTORY",
            State::Slot => "querying the slot",
            State::Publications | State::Published => "querying the publication",
            State::Schemas | State::Tables | State::Columns => "querying the tables",
            State::CreatePublication => "creating the publication",
            State::CreateSlot => "creating the slot",
            State::EnableFailover => "enabling failover on the slot",
            State::Blockers | State::Abort | State::Done => "set-up",
        }
    }
}
