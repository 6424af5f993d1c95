//! What a source reports: a reason, what was seen, and possibly advice for the case, such as SQL
//! with the name of a table. With its start time, it becomes a [`Condition`](super::Condition).

use std::fmt;

use super::reason::Reason;
use super::template::AdviceTemplate;

/// In `/status`, the field `detail` ends with these words and the advice for the case.
pub(crate) const TO_DO: &str = "; to do: ";

/// A reason, what was seen, and what to do. It displays as the field `detail` of `/status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Problem {
    pub reason: Reason,
    pub detail: String,
    /// If this is set, it replaces the advice of the reason.
    pub advice: Option<AdviceTemplate>,
}

impl From<(Reason, String)> for Problem {
    fn from((reason, detail): (Reason, String)) -> Problem {
        Problem { reason, detail, advice: None }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)?;
        self.advice.iter().try_for_each(|advice| write!(f, "{TO_DO}{advice}"))
    }
}
