//! The table of sessions of a 0.10 cluster. Unlike on 0.9, a session outlives its connections, and
//! ends only with a logout or when its lease expires.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::micros;
use crate::loopback::session::{Bound, Replies};

/// Ids of ended sessions that are remembered, to refuse another login under them.
const ENDED_LIMIT: usize = 8192;

/// What a client draws at random and shows in every bind.
pub(super) type Secret = [u8; 32];

#[derive(Debug)]
pub(super) struct Session {
    pub identity: Bound,
    pub secret: Secret,
    pub replies: Replies,
    renewed: u64,
}

/// Sessions by client id.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    open: BTreeMap<u128, Session>,
    ended: VecDeque<u128>,
    /// No open session was last renewed before this.
    oldest_renewal: u64,
}

impl Sessions {
    pub fn len(&self) -> usize {
        self.open.len()
    }

    pub fn find(&mut self, client: u128) -> Option<&mut Session> {
        self.open.get_mut(&client)
    }

    pub fn is_open(&self, client: u128) -> bool {
        self.open.contains_key(&client)
    }

    pub fn has_ended(&self, client: u128) -> bool {
        self.ended.contains(&client)
    }

    pub fn clients(&self) -> Vec<u128> {
        self.open.keys().copied().collect()
    }

    pub fn open(&mut self, identity: Bound, secret: Secret, now: u64) {
        if self.open.is_empty() {
            self.oldest_renewal = now;
        }
        let session = Session { identity, secret, replies: Replies::default(), renewed: now };
        self.open.insert(identity.client, session);
    }

    /// Renews the lease; false if the session has ended.
    pub fn renew(&mut self, client: u128, now: u64) -> bool {
        self.find(client).map(|session| session.renewed = now).is_some()
    }

    /// Ends a session and returns its number.
    pub fn end(&mut self, client: u128) -> Option<u64> {
        let session = self.open.remove(&client)?;
        if self.ended.len() == ENDED_LIMIT {
            self.ended.pop_front();
        }
        self.ended.push_back(client);
        Some(session.identity.session)
    }

    /// No lease runs out before this time.
    pub fn next_expiry(&self, lease: Duration) -> Option<u64> {
        (!self.open.is_empty()).then(|| self.oldest_renewal.saturating_add(micros(lease)))
    }

    /// The clients whose lease has run out. The caller ends their sessions.
    pub fn expired(&mut self, lease: Duration, now: u64) -> Vec<u128> {
        if self.next_expiry(lease).is_none_or(|expiry| now < expiry) {
            return Vec::new();
        }
        let mut expired = Vec::new();
        self.oldest_renewal = now;
        for (&client, session) in &self.open {
            if session.renewed.saturating_add(micros(lease)) <= now {
                expired.push(client);
            } else {
                self.oldest_renewal = self.oldest_renewal.min(session.renewed);
            }
        }
        expired
    }
}
