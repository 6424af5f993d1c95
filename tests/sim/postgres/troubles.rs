//! The faults of a simulated database server and its connections. Each function returns whether its
//! fault had an effect, or which replication slot it affected.

use crate::ingest::pg_io::{PgConnError, PgEvent};
use crate::ingest::postgres_cdc::setup::fixture::SYSTEM;
use crate::ingest::postgres_cdc::wire;
use crate::pg_wire::Lsn;

use super::{Due, Postgres, State, USER_TIMEOUT, fatal, frame};
use crate::sim::agenda::{Agenda, Due as Agendum};

impl Postgres {
    /// Sessions that a client knows of.
    fn known(&self) -> Vec<u64> {
        let known = self.sessions.iter().filter(|(_, session)| session.client.is_some());
        known.map(|(number, _)| *number).collect()
    }

    /// One connection is lost, at any message; the server may not hear of it for a while.
    pub fn lose_one(&mut self, agenda: &mut Agenda) -> bool {
        let known = self.known();
        let Some(number) = self.rng.choice(known) else { return false };
        self.say(agenda, number, PgEvent::Down(PgConnError::Lost("reset".into())));
        if let Some(session) = self.sessions.get_mut(&number) {
            session.cut = self.rng.bool();
        }
        self.lose_client(agenda, number);
        true
    }

    /// Silently drops all further packets of one connection.
    pub fn cut_one(&mut self, agenda: &mut Agenda) -> bool {
        let known = self.known();
        let Some(number) = self.rng.choice(known) else { return false };
        let Some(session) = self.sessions.get_mut(&number) else { return false };
        session.cut = true;
        // A copy that reads counts the silence itself.
        let silence = session.copy.as_ref().and(session.watch).unwrap_or(USER_TIMEOUT);
        agenda.later(silence, Agendum::Postgres(Due::Silence(number)));
        true
    }

    pub(super) fn fall_silent(&mut self, agenda: &mut Agenda, number: u64) {
        let Some(session) = self.sessions.get(&number).filter(|s| s.client.is_some()) else {
            return;
        };
        let silence = std::time::Duration::from_millis(session.watch.unwrap_or(USER_TIMEOUT));
        self.say(agenda, number, PgEvent::Down(PgConnError::Silent(silence)));
        self.lose_client(agenda, number);
    }

    /// An administrator ends one session.
    pub fn terminate_one(&mut self, agenda: &mut Agenda) -> bool {
        let known = self.known();
        let Some(number) = self.rng.choice(known) else { return false };
        let text = "terminating connection due to administrator command";
        self.end(agenda, number, PgConnError::Ended(fatal("57P01", text)));
        true
    }

    /// Stops in order: every walsender delivers what there is first.
    pub fn stop(&mut self, agenda: &mut Agenda) -> bool {
        if self.state != State::Up {
            return false;
        }
        self.state = State::Stopping;
        self.log.abort_all();
        for number in self.sessions.keys().copied().collect::<Vec<_>>() {
            if self.sessions.get(&number).is_some_and(|session| session.copy.is_some()) {
                self.feed(agenda, number);
            } else {
                let text = "terminating connection due to administrator command";
                self.end(agenda, number, PgConnError::Ended(fatal("57P01", text)));
            }
        }
        if self.sessions.is_empty() && self.state == State::Stopping {
            self.go_down(agenda);
        }
        true
    }

    /// In a server that stops: ends a copy that is delivered, else asks for that again.
    pub(super) fn deliver_last(&mut self, agenda: &mut Agenda, number: u64) {
        if self.state != State::Stopping {
            return;
        }
        let Some(session) = self.sessions.get_mut(&number) else { return };
        let Some(copy) = &mut session.copy else { return };
        if copy.sender.read(&self.log) {
            return;
        }
        let sent = copy.sender.sent();
        if copy.flushed >= sent {
            session.copy = None;
            self.say(agenda, number, PgEvent::CopyEnded(None));
            return self.end(agenda, number, PgConnError::Lost("closed by peer".into()));
        }
        if !std::mem::replace(&mut copy.asked, true) {
            frame(&mut copy.urgent, &wire::keepalive(Lsn(sent), true));
            self.feed(agenda, number);
        }
    }

    /// Dies at once, and comes back.
    pub fn crash(&mut self, agenda: &mut Agenda) -> bool {
        if self.state == State::Down {
            return false;
        }
        for number in self.sessions.keys().copied().collect::<Vec<_>>() {
            self.say(agenda, number, PgEvent::Down(PgConnError::Lost("closed by peer".into())));
        }
        self.sessions.clear();
        self.log.abort_all();
        for slot in self.slots.values_mut() {
            slot.forget_readers();
            slot.confirmed = slot.saved;
        }
        self.go_down(agenda);
        true
    }

    pub(super) fn go_down(&mut self, agenda: &mut Agenda) {
        self.state = State::Down;
        let after = [10, 300, 5_000][self.rng.usize(0..3)];
        agenda.later(after, Agendum::Postgres(Due::Up));
    }

    /// A checkpoint: what was confirmed survives a crash.
    pub fn checkpoint(&mut self) {
        self.slots.values_mut().for_each(|slot| slot.saved = slot.confirmed);
    }

    /// Another client reads the slots for a while.
    pub fn take_slots(&mut self, agenda: &mut Agenda) -> bool {
        let is_free = self.slots.values().any(|slot| !slot.is_busy());
        for slot in self.slots.values_mut().filter(|slot| !slot.is_busy()) {
            slot.is_taken = true;
        }
        let after = self.rng.u64(100..3_000);
        agenda.later(after, Agendum::Postgres(Due::Free));
        is_free
    }

    /// Promotes a lagging standby, and returns the end of its WAL.
    pub fn promote(&mut self, agenda: &mut Agenda) -> u64 {
        self.crash(agenda);
        let behind = self.rng.usize(0..12);
        let entries = &self.log.entries;
        let heard_of = entries[entries.len().saturating_sub(1 + behind)].0;
        // It was on this timeline already, and the slots were copied to it.
        let forks = self.log.forks.iter().map(|(_, at)| *at);
        let known = self.slots.values().map(|slot| slot.made_at).chain(forks);
        let fork = known.fold(heard_of, u64::max);
        self.log.promote(fork);
        for slot in self.slots.values_mut() {
            slot.saved = slot.saved.min(fork);
            slot.told = slot.told.min(fork);
            slot.confirmed = slot.saved;
        }
        self.excuses.insert("timeline_forked");
        fork
    }

    /// Invalidates a slot, as if it had retained too much WAL.
    pub fn lose_slot(&mut self, agenda: &mut Agenda) -> Option<String> {
        let (name, slot) = self.rng.choice(&mut self.slots)?;
        let lost = (!std::mem::replace(&mut slot.is_lost, true)).then(|| name.clone());
        let reader = slot.reader();
        // It is dropped for that, and may be missed until a new one is made.
        self.excuses.extend(["slot_lost", "slot_missing"]);
        if let Some(reader) = reader {
            let text = "terminating process to release replication slot";
            self.end(agenda, reader, PgConnError::Ended(fatal("57P01", text)));
        }
        lost
    }

    /// Somebody drops a slot that nobody reads.
    pub fn drop_slot(&mut self) -> Option<String> {
        let free = self.slots.iter().find(|(_, slot)| !slot.is_busy());
        let name = free?.0.clone();
        self.slots.remove(&name);
        self.excuses.insert("slot_missing");
        Some(name)
    }

    /// Points the host name at another cluster, or back.
    pub fn be_another(&mut self, agenda: &mut Agenda, is_other: bool) -> bool {
        let system_id = SYSTEM + u64::from(is_other);
        if std::mem::replace(&mut self.fake.system_id, system_id) == system_id {
            return false;
        }
        self.excuses.insert("other_system");
        self.crash(agenda);
        true
    }
}
