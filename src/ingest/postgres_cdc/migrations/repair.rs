//! Whether the repair of a table's copies waits for an operator, or has been requested.

/// The decision about the repair of one table's stale copies.
///
/// The step that a requested repair has reached is not a part of this, because a migration can
/// make another TRUNCATE necessary during a refill. `WatchedTable::repair_step` derives that step.
///
/// A checkpoint says only whether a repair is requested, so a restart loses the report and the
/// consent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Repair {
    /// The copies are not stale, or nothing has been decided about them yet.
    #[default]
    None,
    /// The capture may not or cannot repair the copies by itself.
    Reported {
        /// Whether an operator had requested a TRUNCATE that could not be sent.
        has_consent: bool,
    },
    /// The copies are to be repaired.
    Requested {
        /// Whether an operator has requested the TRUNCATE.
        has_consent: bool,
        /// Whether a report stands nevertheless. It has either preceded an automatic request, or
        /// arisen during the repair.
        is_reported: bool,
    },
}

impl Repair {
    pub(super) fn from_saved(is_requested: bool) -> Repair {
        match is_requested {
            true => Repair::Requested { has_consent: false, is_reported: false },
            false => Repair::None,
        }
    }

    pub(super) fn is_requested(self) -> bool {
        matches!(self, Repair::Requested { .. })
    }

    pub(super) fn needs_operator(self) -> bool {
        matches!(self, Repair::Reported { .. } | Repair::Requested { is_reported: true, .. })
    }

    pub(super) fn has_consent(self) -> bool {
        match self {
            Repair::None => false,
            Repair::Reported { has_consent } | Repair::Requested { has_consent, .. } => has_consent,
        }
    }

    /// Leaves a finding to an operator. A requested repair continues.
    pub(super) fn report(&mut self) {
        match self {
            Repair::None => *self = Repair::Reported { has_consent: false },
            Repair::Reported { .. } => {}
            Repair::Requested { is_reported, .. } => *is_reported = true,
        }
    }

    /// Requests the repair of a small table, and reports any other unless its repair is requested.
    pub(super) fn decide_by_size(&mut self, is_small: bool) {
        if is_small {
            let has_consent = self.has_consent();
            let is_reported = self.needs_operator();
            *self = Repair::Requested { has_consent, is_reported };
        } else if !self.is_requested() {
            self.report();
        }
    }

    /// Takes an operator's request for a TRUNCATE and a snapshot, which answers any report.
    pub(super) fn request_with_consent(&mut self) {
        *self = Repair::Requested { has_consent: true, is_reported: false };
    }

    /// Replaces the request by a report, because its TRUNCATE cannot be sent.
    pub(super) fn cancel(&mut self) {
        *self = Repair::Reported { has_consent: self.has_consent() };
    }

    /// Records that the TRUNCATE is acked, which ends the report and uses up the consent. The
    /// request stays for the refill.
    pub(super) fn finish_truncate(&mut self) {
        *self = match self {
            Repair::Requested { .. } => {
                Repair::Requested { has_consent: false, is_reported: false }
            }
            Repair::None | Repair::Reported { .. } => Repair::None,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::Repair;

    const NONE: Repair = Repair::None;
    const REPORTED: Repair = Repair::Reported { has_consent: false };
    const CANCELLED: Repair = Repair::Reported { has_consent: true };
    const AUTO: Repair = Repair::Requested { has_consent: false, is_reported: false };
    const AUTO_REPORTED: Repair = Repair::Requested { has_consent: false, is_reported: true };
    const MANUAL: Repair = Repair::Requested { has_consent: true, is_reported: false };
    const MANUAL_REPORTED: Repair = Repair::Requested { has_consent: true, is_reported: true };

    fn after(mut repair: Repair, transition: impl FnOnce(&mut Repair)) -> Repair {
        transition(&mut repair);
        repair
    }

    #[test]
    fn a_report_and_a_request_by_size_do_not_end_each_other() {
        for (before, reported, small, large) in [
            (NONE, REPORTED, AUTO, REPORTED),
            (REPORTED, REPORTED, AUTO_REPORTED, REPORTED),
            (CANCELLED, CANCELLED, MANUAL_REPORTED, CANCELLED),
            (AUTO, AUTO_REPORTED, AUTO, AUTO),
            (AUTO_REPORTED, AUTO_REPORTED, AUTO_REPORTED, AUTO_REPORTED),
            (MANUAL, MANUAL_REPORTED, MANUAL, MANUAL),
            (MANUAL_REPORTED, MANUAL_REPORTED, MANUAL_REPORTED, MANUAL_REPORTED),
        ] {
            assert_eq!(after(before, Repair::report), reported, "{before:?}");
            assert_eq!(after(before, |it| it.decide_by_size(true)), small, "{before:?}");
            assert_eq!(after(before, |it| it.decide_by_size(false)), large, "{before:?}");
        }
    }

    #[test]
    fn consent_outlasts_a_cancellation_but_not_the_truncate_or_a_restart() {
        for (before, cancelled, truncated, restarted) in [
            (NONE, REPORTED, NONE, NONE),
            (REPORTED, REPORTED, NONE, NONE),
            (CANCELLED, CANCELLED, NONE, NONE),
            (AUTO, REPORTED, AUTO, AUTO),
            (AUTO_REPORTED, REPORTED, AUTO, AUTO),
            (MANUAL, CANCELLED, AUTO, AUTO),
            (MANUAL_REPORTED, CANCELLED, AUTO, AUTO),
        ] {
            assert_eq!(after(before, Repair::request_with_consent), MANUAL, "{before:?}");
            assert_eq!(after(before, Repair::cancel), cancelled, "{before:?}");
            assert_eq!(after(before, Repair::finish_truncate), truncated, "{before:?}");
            assert_eq!(Repair::from_saved(before.is_requested()), restarted, "{before:?}");
        }
    }
}
