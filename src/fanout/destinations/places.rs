//! Counts the *places* under `max_destinations`. A live entry has one. An entry that is refused
//! with [`Reason::Cap`] has none, because it never got one, or because its topic was deleted.

use super::{DestId, Destination, Destinations, Standing};
use crate::batch::TopicName;
use crate::status::delivery::Reason;

/// This many names, or `max_destinations` if that is more, can wait for a place in an entry of
/// their own (I5). Further ones share an entry, whose messages cannot be sent in this run.
const MAX_WAITING_NAMES: u32 = 4096;
/// This many entries of deleted topics, or `max_destinations` if that is more, can be without a
/// place (I5). Further ones keep theirs until the next start.
const MAX_VACATED_ENTRIES: u32 = 16_384;
const WITHOUT_PLACE: Standing = Standing::Refused(Reason::Cap);

/// The counts and the special entries of the table.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub live: u32,
    /// The entries that are refused for good.
    pub refused: u32,
    /// The entries that have never had a place.
    pub waiting: u32,
    /// The entries that have given their place up.
    pub vacated: u32,
    /// The entry that refused destinations share when they cannot get one of their own.
    pub shared_refused_entry: Option<DestId>,
    /// The same for the destinations that lack only a place.
    pub shared_waiting_entry: Option<DestId>,
    /// Whether that entry may have messages. No new name then gets an entry, because its messages
    /// could overtake those.
    pub is_overflowing: bool,
    pub nowhere: Option<DestId>,
    pub unreadable_placeholder: Option<DestId>,
    /// The default destination, while it has had no message and so does not count toward
    /// `max_destinations`.
    pub unused_default_destination: Option<DestId>,
}

/// What is needed to undo the changes since [`Destinations::begin_claims`].
#[derive(Debug)]
pub(super) struct OpenClaims {
    entry_count: usize,
    tally: Tally,
    /// The earlier entries that have got a place since.
    placed: Vec<DestId>,
}

/// The entries and places that a list of messages needs, and that are not in the table.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    first_index: usize,
    entries: Vec<Destination>,
    tally: Tally,
    placed: Vec<DestId>,
}

impl Destination {
    /// Whether the entry has given its place up, because its topic was deleted.
    pub(in crate::fanout) fn is_vacated(&self) -> bool {
        self.was_vacated && !self.is_live()
    }

    /// Whether a free place would admit this entry.
    pub(in crate::fanout) fn lacks_place(&self) -> bool {
        self.standing == WITHOUT_PLACE && self.has_names
    }
}

impl Destinations {
    /// The number of places that are taken.
    pub(in crate::fanout) fn taken_places(&self) -> u32 {
        self.tally.live - u32::from(self.tally.unused_default_destination.is_some())
    }

    pub(in crate::fanout) fn is_full(&self) -> bool {
        self.taken_places() >= self.max_destinations
    }

    /// Exempts the default destination from `max_destinations` until its first message, when
    /// [`Destinations::count_toward_limit`] is called for it.
    pub(in crate::fanout) fn exempt_from_limit(&mut self, id: DestId) {
        self.tally.unused_default_destination = Some(id);
    }

    /// Records that a message goes to this entry, which then counts toward `max_destinations`. An
    /// entry without a place takes one if it can.
    #[inline]
    pub(in crate::fanout) fn count_toward_limit(&mut self, id: DestId) {
        self.tally.unused_default_destination.take_if(|unused_default| *unused_default == id);
        if self.at(id).lacks_place() && !self.is_full() {
            self.give_place(id);
        }
    }

    /// Admits an entry that [lacks a place](Destination::lacks_place), even at the limit.
    #[cold]
    pub(in crate::fanout) fn give_place(&mut self, id: DestId) {
        assert!(self.at(id).lacks_place(), "only a name without a place can get one");
        match self.at(id).was_vacated {
            true => self.tally.vacated -= 1,
            false => self.tally.waiting -= 1,
        }
        self.tally.live += 1;
        self.at_mut(id).standing = Standing::Live;
        if let Some(claims) = &mut self.open_claims {
            claims.placed.extend((id.index() < claims.entry_count).then_some(id));
        }
    }

    /// Frees the place of a live entry. Returns false if too many entries are vacated already.
    pub(in crate::fanout) fn vacate(&mut self, id: DestId) -> bool {
        assert!(self.at(id).is_live(), "only a live entry has a place");
        if self.tally.vacated >= self.max_destinations.max(MAX_VACATED_ENTRIES) {
            return false;
        }
        self.tally.live -= 1;
        self.tally.vacated += 1;
        let entry = self.at_mut(id);
        entry.standing = WITHOUT_PLACE;
        entry.was_vacated = true;
        true
    }

    /// Admits a topic of an earlier run that has no entry yet, even at the limit.
    pub(in crate::fanout) fn restore(&mut self, name: &TopicName) -> DestId {
        self.tally.live += 1;
        let id =
            self.insert_named_entry(Standing::Live, name.stream.as_bytes(), name.topic.as_bytes());
        self.at_mut(id).is_restored = true;
        id
    }

    /// Creates the entry in which the messages for new names wait for a place.
    pub(super) fn add_waiting_entry(&mut self, stream: &[u8], topic: &[u8]) -> DestId {
        let limit = self.max_destinations.max(MAX_WAITING_NAMES);
        if self.tally.waiting < limit && !self.tally.is_overflowing {
            self.tally.waiting += 1;
            return self.insert_named_entry(WITHOUT_PLACE, stream, topic);
        }
        self.tally.is_overflowing = true;
        let known = self.tally.shared_waiting_entry;
        let id = known.unwrap_or_else(|| self.push_shared_entry(Reason::Cap));
        *self.tally.shared_waiting_entry.insert(id)
    }

    /// The entry that waiting names share, while it may have messages.
    pub(in crate::fanout) fn overflow(&self) -> Option<DestId> {
        self.tally.shared_waiting_entry.filter(|_| self.tally.is_overflowing)
    }

    /// Records that the [overflow](Destinations::overflow) has no messages.
    pub(in crate::fanout) fn end_overflow(&mut self) {
        self.tally.is_overflowing = false;
    }

    /// Begins to route messages that may never be written.
    pub(in crate::fanout) fn begin_claims(&mut self) {
        let entry_count = self.entries.len();
        self.open_claims = Some(OpenClaims { entry_count, tally: self.tally, placed: Vec::new() });
    }

    /// Returns the table to its state at [`Destinations::begin_claims`]. The ids of the entries
    /// that were added since are invalid until [`Destinations::grant`].
    pub(in crate::fanout) fn withdraw_claims(&mut self) -> Claims {
        let open = self.open_claims.take().expect("the claims have begun");
        let OpenClaims { entry_count: first_index, tally, placed } = open;
        let entries = self.entries.split_off(first_index);
        if !entries.is_empty() {
            self.entry_index_by_name.retain(|index| (*index as usize) < first_index);
            self.recent_lookup_cache.clear();
        }
        placed.iter().for_each(|id| self.at_mut(*id).standing = WITHOUT_PLACE);
        Claims { first_index, entries, tally: std::mem::replace(&mut self.tally, tally), placed }
    }

    /// Puts withdrawn claims back into the table, which must not have changed meanwhile.
    pub(in crate::fanout) fn grant(&mut self, claims: Claims) {
        assert_eq!(claims.first_index, self.entries.len(), "the claimed ids are still free");
        self.tally = claims.tally;
        claims.placed.iter().for_each(|id| self.at_mut(*id).standing = Standing::Live);
        for entry in claims.entries {
            let id = self.next_id();
            let has_names = entry.has_names;
            self.entries.push(entry);
            if has_names {
                self.index_by_names(id);
            }
        }
    }
}
