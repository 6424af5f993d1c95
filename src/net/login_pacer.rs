//! Limits how many password logins of this process are at one node at a time.
//!
//! A server hashes a password for about 60 ms, and answers nobody meanwhile. Only
//! [`MAX_LOGINS_IN_FLIGHT`] logins are therefore sent at a time, and the others wait in the order
//! of their arrival. The wait has no timeout of its own. If that many logins in a row time out, all
//! waiting ones fail too, so a silent node costs the whole queue only one `connect_timeout`.

use std::collections::VecDeque;

/// The most logins at a node at once. With two, one lost login does not hold up the queue, and the
/// server can hash one password while the other reply travels.
const MAX_LOGINS_IN_FLIGHT: usize = 2;

/// How a login has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PacedLoginOutcome {
    /// The node has accepted or refused the login. A closed port counts as a refusal.
    Answered,
    TimedOut,
    /// The login was abandoned, because its connection is no longer needed.
    Cancelled,
}

/// How the wait of a queued login ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LoginWaitResult {
    Granted,
    NodeIsSilent,
}

/// The waiting and running password logins to one node. The queue is bounded (I5), because each
/// connection has at most one login.
pub(crate) struct LoginPacer<T> {
    waiting_logins: VecDeque<T>,
    logins_in_flight: Vec<T>,
    /// The number of logins that have timed out since the node last answered one.
    consecutive_timeouts: usize,
}

impl<T> LoginPacer<T> {
    pub fn new() -> LoginPacer<T> {
        LoginPacer {
            waiting_logins: VecDeque::new(),
            logins_in_flight: Vec::new(),
            consecutive_timeouts: 0,
        }
    }

    pub fn push(&mut self, login: T) {
        self.waiting_logins.push_back(login);
    }

    pub fn is_empty(&self) -> bool {
        self.waiting_logins.is_empty() && self.logins_in_flight.is_empty()
    }

    /// Removes the logins for which `end` returns a result, and calls `tell` for each waiting login
    /// that may now start or has to fail.
    pub fn advance(
        &mut self,
        end: impl Fn(&T) -> Option<PacedLoginOutcome>,
        mut tell: impl FnMut(&mut T, LoginWaitResult),
    ) {
        self.waiting_logins.retain(|login| end(login).is_none());
        self.logins_in_flight.retain(|login| {
            match end(login) {
                None => return true,
                Some(PacedLoginOutcome::Answered) => self.consecutive_timeouts = 0,
                Some(PacedLoginOutcome::TimedOut) => self.consecutive_timeouts += 1,
                Some(PacedLoginOutcome::Cancelled) => {}
            }
            false
        });
        if self.consecutive_timeouts >= MAX_LOGINS_IN_FLIGHT {
            self.consecutive_timeouts = 0;
            self.waiting_logins
                .drain(..)
                .for_each(|mut login| tell(&mut login, LoginWaitResult::NodeIsSilent));
        }
        while self.logins_in_flight.len() < MAX_LOGINS_IN_FLIGHT
            && let Some(mut login) = self.waiting_logins.pop_front()
        {
            tell(&mut login, LoginWaitResult::Granted);
            self.logins_in_flight.push(login);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LoginWaitResult::*;
    use super::PacedLoginOutcome::*;
    use super::*;

    /// Logins 0 and 1 are in flight, and the others wait.
    fn queue_of(count: u32) -> LoginPacer<u32> {
        let mut pacer = LoginPacer::new();
        (0..count).for_each(|login| pacer.push(login));
        assert_eq!(after(&mut pacer, 0, None), [(0, Granted), (1, Granted)]);
        pacer
    }

    fn after(
        pacer: &mut LoginPacer<u32>,
        login: u32,
        end: Option<PacedLoginOutcome>,
    ) -> Vec<(u32, LoginWaitResult)> {
        let mut told = Vec::new();
        pacer.advance(|it| end.filter(|_| *it == login), |it, turn| told.push((*it, turn)));
        told
    }

    #[test]
    fn each_end_admits_the_oldest_login_that_is_still_wanted() {
        let mut pacer = queue_of(5);
        assert_eq!(after(&mut pacer, 2, Some(Cancelled)), []);
        assert_eq!(after(&mut pacer, 1, Some(Answered)), [(3, Granted)]);
        assert_eq!(after(&mut pacer, 0, Some(Cancelled)), [(4, Granted)]);
        assert_eq!(after(&mut pacer, 3, Some(Answered)), []);
        assert!(!pacer.is_empty());
        assert_eq!(after(&mut pacer, 4, Some(Answered)), []);
        assert!(pacer.is_empty());
    }

    #[test]
    fn only_timeouts_in_a_row_end_the_wait_of_the_others() {
        let mut pacer = queue_of(7);
        assert_eq!(after(&mut pacer, 0, Some(TimedOut)), [(2, Granted)]);
        assert_eq!(after(&mut pacer, 2, Some(Answered)), [(3, Granted)]);
        assert_eq!(after(&mut pacer, 1, Some(TimedOut)), [(4, Granted)]);
        assert_eq!(after(&mut pacer, 3, Some(TimedOut)), [(5, NodeIsSilent), (6, NodeIsSilent)]);
        pacer.push(7);
        assert_eq!(after(&mut pacer, 7, None), [(7, Granted)], "the node is tried again");
    }
}
