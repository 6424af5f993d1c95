//! Chooses the letters that `list`, `replay` and `discard` are about.

use std::ops::Range;

use super::reader::StoredLetter;
use super::{LETTER_REASONS, meant_destination, stored_reason};
use crate::status::advice::shell_word;

/// Stands for the reason of a letter that retention has removed.
const EXPIRED: &str = "expired";

/// A letter must meet every condition that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LetterFilter {
    pub reason: Option<String>,
    /// `STREAM/TOPIC`, as `list` prints it.
    pub destination: Option<String>,
    pub partition: Option<u32>,
    pub offsets: Option<Range<u64>>,
}

impl LetterFilter {
    pub(super) fn is_set(&self) -> bool {
        *self != LetterFilter::default()
    }

    pub(super) fn takes(&self, letter: &StoredLetter) -> bool {
        let message = &letter.message();
        self.offsets_in(letter.partition).contains(&message.offset)
            && self.reason.as_deref().is_none_or(|it| stored_reason(message) == Some(it))
            && (self.destination.is_none() || meant_destination(message) == self.destination)
    }

    /// Those of the `expired` offsets that it takes. Nothing else is known of such letters.
    pub(super) fn takes_expired(&self, partition: u32, expired: Range<u64>) -> Range<u64> {
        if self.destination.is_some() || self.reason.as_deref().is_some_and(|it| it != EXPIRED) {
            return 0..0;
        }
        let wanted = self.offsets_in(partition);
        expired.start.max(wanted.start)..expired.end.min(wanted.end)
    }

    /// The flags that give this filter, each after a space.
    pub(super) fn flags(&self) -> String {
        let offsets = self.offsets.as_ref().map(|it| format!("{}-{}", it.start, it.end - 1));
        let values = [
            ("reason", self.reason.clone()),
            ("destination", self.destination.clone()),
            ("partition", self.partition.map(|partition| partition.to_string())),
            ("offset", offsets),
        ];
        let flag = |(name, value): (&str, Option<String>)| {
            Some(format!(" --{name} {}", shell_word(&value?)))
        };
        values.into_iter().filter_map(flag).collect()
    }

    /// Offsets without a partition are those of partition 0, as for `show`.
    fn offsets_in(&self, partition: u32) -> Range<u64> {
        let wanted = self.partition.or(self.offsets.as_ref().map(|_| 0));
        match wanted {
            Some(wanted) if wanted != partition => 0..0,
            _ => self.offsets.clone().unwrap_or(0..u64::MAX),
        }
    }
}

/// Accepts only a reason that a letter can have, because any other would silently choose none.
pub(crate) fn parse_reason(text: &str) -> Result<String, String> {
    let known: Vec<&str> = LETTER_REASONS.iter().map(|(code, _)| *code).chain([EXPIRED]).collect();
    if known.contains(&text) {
        return Ok(text.to_owned());
    }
    Err(format!("expected a reason as `dead-letters list` prints it: one of {}", known.join(", ")))
}

/// Reads `7`, or `7-12`, which includes both ends.
pub(crate) fn parse_offsets(text: &str) -> Result<Range<u64>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => Ok(first..last.saturating_add(1)),
        _ => Err("expected an offset such as 7, or an ascending range such as 7-12".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_include_both_ends_and_belong_to_one_partition() {
        assert_eq!([parse_offsets("7"), parse_offsets("7-12")], [Ok(7..8), Ok(7..13)]);
        for bad in ["", "-", "7-", "-7", "12-7", "7..12", "1-2-3"] {
            assert!(parse_offsets(bad).is_err(), "{bad}");
        }
        let filter = LetterFilter { offsets: Some(7..13), ..LetterFilter::default() };
        assert_eq!(filter.takes_expired(0, 0..10), 7..10);
        assert!(filter.takes_expired(1, 0..10).is_empty());
        assert_eq!(filter.flags(), " --offset 7-12");
        let capped = LetterFilter { reason: Some("cap".into()), ..LetterFilter::default() };
        assert!(capped.takes_expired(0, 0..10).is_empty());
    }
}
