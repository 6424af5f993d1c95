//! Decides whether a source may write to the destination that routing has chosen, and what happens
//! to the messages of a destination that is refused.
//!
//! Tidegate never interprets a name as a numeric id. Iggy's clients do, so such a name is refused
//! unless the source accepts that risk.

use crate::config::{
    AdmissionMode, AdmissionPlan, DeliveryPlan, OnAdmissionFailure, Risk, iggy_name_problem,
};
use crate::iggy_wire::build::encode_header;
use crate::status::delivery::Reason;

/// The most bytes that the name of an Iggy stream or topic can have.
pub const LONGEST_NAME: usize = 255;

/// The handling of a message that is not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposition {
    /// The message is held, and no later message of its destination overtakes it.
    Keep,
    /// The message is counted and discarded.
    Drop,
    /// The message goes to the dead-letter topic.
    DeadLetter,
}

/// Returns the policy for a message that is refused for `reason`.
///
/// An open circuit breaker and a full destination table are no fault of the message, and can pass.
/// Such a message is never dropped, and becomes a dead letter only if the operator has set that
/// policy explicitly. A numeric name is a risk that awaits the operator's decision, so its message
/// is not dropped either.
pub fn disposition(plan: &AdmissionPlan, reason: Reason) -> Disposition {
    let is_transient = matches!(reason, Reason::CircuitOpen | Reason::Cap);
    match plan.on_failure {
        OnAdmissionFailure::Error => Disposition::Keep,
        OnAdmissionFailure::Drop if is_transient || reason == Reason::NumericName => {
            Disposition::Keep
        }
        OnAdmissionFailure::Drop => Disposition::Drop,
        OnAdmissionFailure::DeadLetter if is_transient && !plan.written_by_operator => {
            Disposition::Keep
        }
        OnAdmissionFailure::DeadLetter => Disposition::DeadLetter,
    }
}

/// What the dead letter of a message would contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LetterContent {
    /// Everything that the source has of the message.
    Whole,
    /// Only the key, because the payload is too large or may have fields that the source hides.
    KeyOnly,
}

/// Returns the policy for a message that no destination can take, because it is too large or
/// unreadable.
///
/// The ack of a dead letter confirms its message upstream. A letter without the payload would
/// therefore lose that payload, so the message is held unless the source accepts that risk.
pub(crate) fn disposition_of_unsendable(plan: &DeliveryPlan, letter: LetterContent) -> Disposition {
    let is_letter_allowed =
        letter == LetterContent::Whole || plan.accepted_risks.has(Risk::LetterWithoutPayload);
    match disposition(&plan.routing.admission, Reason::TooLarge) {
        Disposition::DeadLetter if !is_letter_allowed => Disposition::Keep,
        other => other,
    }
}

/// Returns the destination's validated names, or the reason why it is not admitted.
pub fn judge<'n>(
    plan: &AdmissionPlan,
    stream: &'n [u8],
    topic: &'n [u8],
) -> Result<(&'n str, &'n str), Reason> {
    let names = name(stream).zip(name(topic));
    let (stream, topic) = names.ok_or(Reason::InvalidName)?;
    if plan.admits(stream, topic) {
        if plan.refuses_as_numeric(stream, topic) {
            return Err(Reason::NumericName);
        }
        return Ok((stream, topic));
    }
    Err(match plan.mode {
        _ if plan.is_mirrored(stream, topic) => Reason::Denylist,
        AdmissionMode::Denylist => Reason::Denylist,
        AdmissionMode::Allowlist | AdmissionMode::Open => Reason::Unknown,
    })
}

/// Validates an Iggy name: text of 1 to 255 bytes, not blank, without control characters.
pub fn name(bytes: &[u8]) -> Option<&str> {
    if bytes.len() > LONGEST_NAME {
        return None;
    }
    let text = std::str::from_utf8(bytes).ok()?;
    iggy_name_problem(text).is_none().then_some(text)
}

/// Appends a dead letter's user headers: the reason and the intended destination. A name that does
/// not fit a header is truncated.
pub fn dead_letter_headers(out: &mut Vec<u8>, reason: Reason, stream: &[u8], topic: &[u8]) {
    write_reason_headers(out, reason.as_str(), stream, topic);
}

/// Like [`dead_letter_headers`], with the reason as text, for reasons outside [`Reason`].
pub(super) fn write_reason_headers(out: &mut Vec<u8>, reason: &str, stream: &[u8], topic: &[u8]) {
    encode_header(out, "tidegate_reason", reason);
    for (key, value) in [("tidegate_stream", stream), ("tidegate_topic", topic)] {
        write_truncated_header(out, key, &String::from_utf8_lossy(value));
    }
}

/// Appends a header with as much of `text` as fits, unless that is empty.
pub(super) fn write_truncated_header(out: &mut Vec<u8>, key: &str, text: &str) {
    encode_header(out, key, &text[..text.floor_char_boundary(LONGEST_NAME)]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::TopicName;
    use crate::config::DestinationPattern;

    fn plan(mode: AdmissionMode, entries: &[(&str, &str)]) -> AdmissionPlan {
        let segment = |text: &str| (text != "*").then(|| text.to_owned());
        let entry = |(stream, topic): &(&str, &str)| DestinationPattern {
            stream: segment(stream),
            topic: segment(topic),
        };
        let mut entries = Vec::from_iter(entries.iter().map(entry));
        entries.sort_by_key(DestinationPattern::literal);
        AdmissionPlan {
            mode,
            entries,
            max_destinations: 256,
            max_concurrent_destinations: 16,
            on_failure: OnAdmissionFailure::Error,
            written_by_operator: false,
            accepts_numeric_names: false,
            dead_letter: None,
            mirrored: Vec::new(),
        }
    }

    fn judged(plan: &AdmissionPlan, stream: &str, topic: &str) -> Result<(), Reason> {
        judge(plan, stream.as_bytes(), topic.as_bytes()).map(drop)
    }

    #[test]
    fn lists_match_names_and_patterns() {
        let entries =
            [("commerce", "orders"), ("identity", "*"), ("*", "audit"), ("eu-*", "order:*")];
        let allow = plan(AdmissionMode::Allowlist, &entries);
        let deny = plan(AdmissionMode::Denylist, &entries);
        for (stream, topic, listed) in [
            ("commerce", "orders", true),
            ("commerce", "order", false),
            ("Commerce", "orders", false),
            ("identity", "anything", true),
            ("other", "audit", true),
            ("other", "audit2", false),
            ("*", "*", false),
            ("eu-west", "order:paid", true),
            ("eu-west", "orders", false),
        ] {
            let refused = |yes, reason| if yes { Err(reason) } else { Ok(()) };
            let place = format!("{stream}/{topic}");
            let allowed = judged(&allow, stream, topic);
            assert_eq!(allowed, refused(!listed, Reason::Unknown), "{place}");
            let denied = judged(&deny, stream, topic);
            assert_eq!(denied, refused(listed, Reason::Denylist), "{place}");
        }
        assert_eq!(judged(&plan(AdmissionMode::Open, &[]), "any", "thing"), Ok(()));
    }

    #[test]
    fn what_a_mirror_writes_to_is_refused_in_every_mode() {
        for mode in [AdmissionMode::Open, AdmissionMode::Allowlist, AdmissionMode::Denylist] {
            let allowed = if mode == AdmissionMode::Allowlist { &[("s", "*")][..] } else { &[] };
            let mut plan = plan(mode, allowed);
            assert_eq!(judged(&plan, "s", "copy"), Ok(()));
            plan.mirrored = vec![TopicName::new("s", "copy")];
            assert_eq!(judged(&plan, "s", "copy"), Err(Reason::Denylist), "{mode:?}");
            assert_eq!(judged(&plan, "s", "other"), Ok(()));
        }
    }

    #[test]
    fn a_number_is_a_name_and_blanks_are_none() {
        let long = "x".repeat(256);
        for good in ["7", "0", "a/b", "ünï", "Orders", "a b", " a", &long[1..]] {
            assert_eq!(name(good.as_bytes()), Some(good));
        }
        for bad in ["", " ", "\u{3000}\t", "a\nb", "a\0", "\u{7f}", &long] {
            assert_eq!(name(bad.as_bytes()), None, "{bad:?}");
        }
        assert_eq!(name(b"\xff\xfe"), None, "not UTF-8");
        let open = plan(AdmissionMode::Open, &[]);
        assert_eq!(judge(&open, b"s", b"\xc3"), Err(Reason::InvalidName));
    }

    #[test]
    fn a_name_that_clients_take_for_an_id_is_refused_unless_the_risk_is_accepted() {
        let mut plan = plan(AdmissionMode::Open, &[]);
        for name in ["7", "0", "+7", "007", "4294967295"] {
            assert_eq!(judged(&plan, name, "t"), Err(Reason::NumericName), "{name}");
            assert_eq!(judged(&plan, "s", name), Err(Reason::NumericName), "{name}");
        }
        for name in ["-7", "+", "7a", " 7", "1.5", "4294967296"] {
            assert_eq!(judged(&plan, name, name), Ok(()), "{name}");
        }
        plan.accepts_numeric_names = true;
        assert_eq!(judged(&plan, "7", "+7"), Ok(()));
    }

    #[test]
    fn a_cause_that_can_pass_drops_nothing() {
        let mut plan = plan(AdmissionMode::Open, &[]);
        for reason in Reason::ALL {
            let is_transient = matches!(reason, Reason::Cap | Reason::CircuitOpen);
            let can_pass = is_transient || reason == Reason::NumericName;
            let kept_if = |is_kept, usual| if is_kept { Disposition::Keep } else { usual };
            for is_written in [true, false] {
                plan.written_by_operator = is_written;
                let letter = kept_if(is_transient && !is_written, Disposition::DeadLetter);
                for (on_failure, expected) in [
                    (OnAdmissionFailure::Error, Disposition::Keep),
                    (OnAdmissionFailure::Drop, kept_if(can_pass, Disposition::Drop)),
                    (OnAdmissionFailure::DeadLetter, letter),
                ] {
                    plan.on_failure = on_failure;
                    assert_eq!(disposition(&plan, reason), expected, "{}", reason.as_str());
                }
            }
        }
    }

    #[test]
    fn reasons_are_numbered_as_listed() {
        for (index, reason) in Reason::ALL.iter().enumerate() {
            assert_eq!(reason.index(), index);
        }
    }

    #[test]
    fn a_dead_letter_says_why_and_whereto_whatever_the_name() {
        let mut out = Vec::new();
        let long = "ü".repeat(200);
        dead_letter_headers(&mut out, Reason::InvalidName, b"", long.as_bytes());
        let text = String::from_utf8_lossy(&out);
        assert!(text.contains("tidegate_reason") && text.contains("invalid_name"));
        assert!(!text.contains("tidegate_stream"), "an empty value is no header");
        assert!(text.contains(&"ü".repeat(127)) && !text.contains(&"ü".repeat(128)));
    }
}
