//! Decides the outcome for one partition from the search result and the saved entry, and renders it
//! as text or JSON. No I/O.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Value, json};

use super::look::{Answer, Looked, Upstream};
use crate::batch::{Gap, Repeat, TopicName};
use crate::cli::report::table;
use crate::config::TopicPlan;
use crate::shard::rebuild::entry::{Accepted, Identity, accepted, found, lost, missing};
use crate::shard::rebuild::matching::Place;
use crate::shard::rebuild::{Refusal, Verdict};
use crate::statefile::FeedState;

/// One line of the report.
#[derive(Debug)]
pub(super) struct Outcome {
    pub upstream: TopicName,
    pub downstream: TopicName,
    pub partition: Option<u32>,
    pub kind: Kind,
    /// The destination's end offset, if known.
    pub end: Option<u64>,
    /// Saved position, if there is one.
    pub saved: Option<u64>,
    /// The entry to save; `None` changes nothing.
    pub entry: Option<FeedState>,
    /// The number of messages compared, and the number requested.
    compared: Option<(u64, u64)>,
    gap: Option<Gap>,
    repeats: Option<Repeat>,
    /// An explanation for the operator, or nothing.
    detail: String,
    /// What to do about it.
    advice: String,
    /// Possible values of the next upstream offset to copy.
    candidates: Vec<u64>,
    /// The candidate up to which both sides agree. The others are guesses.
    agreed: Option<u64>,
}

/// The result for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// The position was found and differs from the saved one.
    Found,
    /// The position was found and equals the saved one.
    Unchanged,
    /// The operator gave the position.
    Accepted,
    /// Nothing was ever copied to the partition.
    Empty,
    /// No position was found, and the saved entry is kept.
    Refused,
}

impl Kind {
    fn as_str(self) -> &'static str {
        match self {
            Kind::Found => "found",
            Kind::Unchanged => "unchanged",
            Kind::Accepted => "accepted",
            Kind::Empty => "empty",
            Kind::Refused => "refused",
        }
    }
}

/// `--accept-tail auto`: accepts the offset up to which both sides agree. If too little is left to
/// compare, that is the saved position, or the start of a copy that the destination has lost. A
/// refusal stands wherever accepting could skip messages.
pub(super) fn accept_agreed(looked: &mut Looked, saved: Option<&FeedState>) {
    let Answer::Verdict(identity, verdict, _) = &mut looked.answer else { return };
    let place = match verdict {
        Verdict::Refused(refusal) => agreed(refusal, identity, saved),
        // The entry of a partition that was never written to has to be turned around too.
        Verdict::Empty => reversed(identity, saved.filter(|it| it.position == 0)).map(|it| (0, it)),
        _ => None,
    };
    if let Some((end, position)) = place {
        *verdict = Verdict::Accepted { end, position, agreed: Some(position) };
    }
}

/// After a failback, upstream is the old destination, and the old copy is what both sides hold.
/// Returns the upstream offset at which that copy ends.
fn reversed(identity: &Identity, saved: Option<&FeedState>) -> Option<u64> {
    let saved = saved.filter(|saved| {
        saved.is_reversed(identity.upstream_created_at)
            && saved.upstream_created_at == identity.downstream_created_at
    })?;
    saved.map().downstream(saved.position)
}

/// The saved position, if a destination that retention has emptied still ends there.
fn trimmed_position(
    identity: &Identity,
    saved: Option<&FeedState>,
    end: u64,
    upstream_end: u64,
) -> Option<u64> {
    let saved = saved.filter(|saved| identity.is_of(saved) && saved.position <= upstream_end)?;
    (saved.map().downstream(saved.position) == Some(end)).then_some(saved.position)
}

/// The destination's end and the upstream offset that belongs there.
fn agreed(refusal: &Refusal, identity: &Identity, saved: Option<&FeedState>) -> Option<(u64, u64)> {
    let own = saved.filter(|saved| identity.is_of(saved));
    let reversed = reversed(identity, saved);
    let known = own.map(|saved| saved.position).or(reversed);
    let lost_from = |end| lost(identity, own, end, None).map(|lost| lost.start);
    match *refusal {
        Refusal::Forked { end, position, .. } | Refusal::Mingled { end, position, .. } => {
            Some((end, position))
        }
        Refusal::Nowhere { end, tail, nearest: Some(near), .. } => {
            let (next, map) = (near.offset + 1, own.map(FeedState::map).unwrap_or_default());
            // The tail may span offsets that the destination has skipped.
            let there = map.nth(map.count(0, end).saturating_sub(tail) + near.index as u64 + 1);
            let lacks_copies = map.downstream(next) > Some(there);
            let skips_none = next.saturating_sub(near.len) <= known?;
            Some((end, (skips_none && !lacks_copies).then_some(next).or(reversed)?))
        }
        Refusal::Nowhere { end, tail: 0, upstream_end, .. } => {
            let kept = trimmed_position(identity, saved, end, upstream_end);
            Some((end, reversed.or(lost_from(end)).or(kept)?))
        }
        Refusal::Nowhere { end, first, .. } => {
            Some((end, reversed.or(lost_from(end)).or(known.filter(|known| *known <= first))?))
        }
        Refusal::TooFew { end, place } if lost_from(end).is_none() => {
            Some((end, known.filter(|it| *it == place.offset + 1)?))
        }
        _ => None,
    }
}

impl Outcome {
    /// `saved`: the newest entry of that partition. `now`: microseconds since the Unix epoch.
    pub(super) fn of(
        looked: Looked,
        topic: &TopicPlan,
        saved: Option<&FeedState>,
        now: u64,
    ) -> Outcome {
        let mut outcome = Outcome {
            upstream: topic.upstream.clone(),
            downstream: topic.downstream.clone(),
            partition: looked.partition,
            kind: Kind::Refused,
            end: None,
            saved: saved.map(|saved| saved.position),
            entry: None,
            compared: None,
            gap: None,
            repeats: None,
            detail: String::new(),
            advice: String::new(),
            candidates: Vec::new(),
            agreed: None,
        };
        match looked.answer {
            Answer::Missing(why, to_do) => {
                outcome.detail = why;
                outcome.advice = to_do.to_owned();
            }
            Answer::Verdict(identity, verdict, upstream) => {
                outcome.judge(&identity, verdict, upstream, saved, now);
                outcome.offer_copy(&identity, saved);
            }
        }
        outcome
    }

    /// A refusal of a destination that has lost acked messages says how to copy them again.
    fn offer_copy(&mut self, identity: &Identity, saved: Option<&FeedState>) {
        let end = self.end.filter(|_| self.is_refused() && self.agreed.is_none());
        if let Some(Range { start, .. }) = end.and_then(|end| lost(identity, saved, end, None)) {
            self.advice += &format!(
                "; or, as acked messages are gone, copy all again with --accept-tail {start}"
            );
        }
    }

    fn judge(
        &mut self,
        identity: &Identity,
        verdict: Verdict,
        Upstream { earliest, unmapped }: Upstream,
        saved: Option<&FeedState>,
        now: u64,
    ) {
        match verdict {
            Verdict::Empty => self.empty(saved),
            Verdict::Found { end, place, tail, last } => {
                self.end = Some(end);
                self.compared = Some((place.compared, tail));
                let missing = missing(identity, saved, end, place.offset + 1).unwrap_or(0);
                if let missing @ 1.. = missing.saturating_sub(unmapped) {
                    self.detail = format!(
                        "the last messages are those up to upstream offset {}, and {missing} that \
                         were copied before them are not there any more",
                        place.offset
                    );
                    self.advice = format!(
                        "fill in what is missing by hand, or accept that it is gone with \
                         --accept-tail {}",
                        place.offset + 1
                    );
                    return;
                }
                self.entry = found(identity, saved, end, place, last);
                self.kind = if self.entry.is_some() { Kind::Found } else { Kind::Unchanged };
                self.detail = thin(place, tail);
            }
            Verdict::Accepted { end, position, agreed } => {
                let Accepted { entry, gap, repeats } =
                    accepted(identity, saved, end, position, agreed, now);
                self.end = Some(end);
                (self.gap, self.repeats, self.entry) = (gap, repeats, Some(entry));
                self.kind = Kind::Accepted;
                let lost = lost(identity, saved, end, agreed);
                let expired = earliest.filter(|it| *it > position).map(|it| position..it);
                let compared = match saved {
                    None => Some("no saved position to compare with".to_owned()),
                    Some(saved) if saved.is_reversed(identity.upstream_created_at) => {
                        Some("the saved position is that of the opposite direction".into())
                    }
                    Some(saved) if saved.upstream_created_at != identity.upstream_created_at => {
                        Some("the saved position belongs to another upstream topic".into())
                    }
                    Some(_) => skipped(gap, repeats),
                };
                let lost = lost.map(|lost| describe_lost(&lost, position));
                let expired = expired.as_ref().map(describe_expired);
                let said: Vec<_> = [lost, compared, expired].into_iter().flatten().collect();
                self.detail = match earliest {
                    _ if !said.is_empty() => said.join("; "),
                    Some(_) => "nothing is skipped or copied twice".to_owned(),
                    None => "nothing that upstream still has is skipped or copied twice".to_owned(),
                };
            }
            Verdict::Refused(Refusal::Nowhere { end, tail: 0, upstream_end, .. })
                if trimmed_position(identity, saved, end, upstream_end).is_some() =>
            {
                (self.end, self.kind) = (Some(end), Kind::Unchanged);
                self.detail =
                    "retention has emptied the destination; its end is the saved one".into();
            }
            Verdict::Refused(refusal) => self.refuse(&refusal),
        }
    }

    fn refuse(&mut self, refusal: &Refusal) {
        (self.detail, self.advice) = (refusal.to_string(), refusal.advice());
        let (end, candidates) = match *refusal {
            Refusal::Nowhere { end, nearest, .. } => {
                (end, nearest.iter().map(|nearest| nearest.offset + 1).collect())
            }
            Refusal::Forked { end, position, .. } | Refusal::Mingled { end, position, .. } => {
                self.agreed = Some(position);
                (end, vec![position])
            }
            Refusal::TwoPlaces { end, first, second } => {
                (end, vec![first.offset + 1, second.offset + 1])
            }
            Refusal::TooFew { end, place } => (end, vec![place.offset + 1]),
            Refusal::BehindEnd { .. } | Refusal::NoAnswer { .. } => return,
        };
        (self.end, self.candidates) = (Some(end), candidates);
    }

    fn empty(&mut self, saved: Option<&FeedState>) {
        self.end = Some(0);
        let known = saved.and_then(|saved| saved.map().downstream(saved.position)).unwrap_or(0);
        if known > 0 {
            self.detail = format!("the destination is empty; saved is that it ends at {known}");
            self.advice = "restore it, or set on_destination_lost; or name the next upstream \
                           offset to copy with --accept-tail"
                .to_owned();
            return;
        }
        self.kind = Kind::Empty;
        self.detail =
            "nothing was copied yet: a start begins where the configuration says".to_owned();
    }

    /// Whether this outcome makes the command report a problem.
    pub(super) fn is_refused(&self) -> bool {
        self.kind == Kind::Refused
    }

    /// Whether the position was neither found nor saved in a readable file.
    pub(super) fn begins_anew(&self) -> bool {
        self.is_refused() && self.saved.is_none()
    }

    /// The topic and partition, for messages.
    pub(super) fn name(&self) -> String {
        let topic = if self.upstream == self.downstream {
            self.upstream.to_string()
        } else {
            format!("{} → {}", self.upstream, self.downstream)
        };
        match self.partition {
            Some(partition) => format!("{topic} partition {partition}"),
            None => topic,
        }
    }

    /// The next upstream offset to copy, where that is known now.
    fn position(&self) -> Option<u64> {
        let confirmed = self.saved.filter(|_| self.kind == Kind::Unchanged);
        self.entry.as_ref().map(|entry| entry.position).or(confirmed)
    }

    fn delta(&self) -> Option<i64> {
        self.entry.as_ref()?.deltas.last().map(|piece| piece.delta)
    }

    fn row(&self) -> Vec<String> {
        fn cell(value: Option<impl ToString>) -> String {
            value.map_or_else(|| "-".to_owned(), |value| value.to_string())
        }
        vec![
            cell(self.partition),
            cell(self.end),
            cell(self.saved),
            cell(self.position()),
            cell(self.delta()),
            cell(self.compared.map(|(compared, _)| compared)),
            self.kind.as_str().to_owned(),
            format!("{}", self.upstream),
        ]
    }

    /// Renders the outcome as JSON.
    pub(super) fn json(&self) -> Value {
        let topic = |name: &TopicName| json!({"stream": *name.stream, "topic": *name.topic});
        let gap = self.gap.map(|gap| span(gap.first, gap.last));
        json!({
            "upstream": topic(&self.upstream),
            "downstream": topic(&self.downstream),
            "partition": self.partition,
            "result": self.kind.as_str(),
            "destination_end": self.end,
            "saved_position": self.saved,
            "position": self.position(),
            "delta": self.delta(),
            "epoch": self.entry.as_ref().map(|entry| entry.epoch),
            "compared": self.compared.map(|(compared, _)| compared),
            "gap": gap,
            "repeats": self.repeats.map(|it| span(it.first, it.last)),
            "detail": self.detail,
            "advice": self.advice,
            "candidates": self.candidates,
        })
    }
}

/// Renders the outcomes as a table, followed by their details.
pub(super) fn text(outcomes: &[Outcome]) -> String {
    let head = ["partition", "end", "saved", "position", "delta", "compared", "result", "topic"];
    let rows: Vec<_> = outcomes.iter().map(Outcome::row).collect();
    let mut text = table(&head, &rows);
    for outcome in outcomes.iter().filter(|outcome| !outcome.detail.is_empty()) {
        text.push_str(&format!("{}: {}\n", outcome.name(), outcome.detail));
        if !outcome.advice.is_empty() {
            text.push_str(&format!("  to do: {}\n", outcome.advice));
        }
    }
    text + &together(outcomes)
}

/// Suggests one command for all partitions of a topic that have an agreed offset. Guesses are left
/// out, because an operator has to verify them.
fn together(outcomes: &[Outcome]) -> String {
    let mut topics: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for outcome in outcomes {
        if let (Some(partition), Some(place)) = (outcome.partition, outcome.agreed) {
            let places = topics.entry(outcome.upstream.to_string()).or_default();
            places.push(format!("{partition}:{place}"));
        }
    }
    let several = topics.into_iter().filter(|(_, places)| places.len() > 1);
    let line = |(topic, places): (String, Vec<String>)| {
        let places = places.join(",");
        format!("{topic}: all these places at once: --topic {topic} --accept-tail {places}\n")
    };
    several.map(line).collect()
}

fn span(first: u64, last: u64) -> Value {
    json!({"first": first, "last": last, "messages": last - first + 1})
}

/// Notes that the result rests on fewer messages than usual.
fn thin(place: Place, tail: u64) -> String {
    use crate::shard::rebuild::TAIL_MESSAGES;
    let compared = place.compared;
    if compared < tail {
        let from = place.offset + 1 - compared;
        format!(
            "decided by {compared} messages instead of {tail}: upstream has none below offset \
             {from}"
        )
    } else if compared < TAIL_MESSAGES {
        format!("decided by {compared} messages: the destination has no more")
    } else {
        String::new()
    }
}

fn describe_lost(lost: &Range<u64>, position: u64) -> String {
    let (first, last) = (lost.start, lost.end - 1);
    let text = format!(
        "the destination has lost acked messages: upstream offsets {first} to {last} are not found \
         there"
    );
    if position > last {
        return text;
    }
    format!("{text}, and the copy goes back to offset {position}")
}

fn describe_expired(expired: &Range<u64>) -> String {
    format!(
        "retention has removed upstream offsets {} to {}, so they cannot be copied: the next start \
         applies on_offset_expired",
        expired.start,
        expired.end - 1
    )
}

fn skipped(gap: Option<Gap>, repeats: Option<Repeat>) -> Option<String> {
    Some(match (gap, repeats) {
        (Some(gap), _) => format!(
            "upstream offsets {} to {} ({} messages) will not be copied: a gap record",
            gap.first,
            gap.last,
            gap.len()
        ),
        (None, Some(it)) => format!(
            "upstream offsets {} to {} ({} messages) will be copied once more: a repeat record",
            it.first,
            it.last,
            it.len()
        ),
        (None, None) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::OffsetMap;
    use crate::shard::rebuild::matching::Stretch;

    #[test]
    fn missing_copies_are_not_accepted_when_the_tail_spans_skipped_offsets() {
        let name = TopicName::new("orders", "events");
        let mut saved = FeedState::fresh(name.clone(), name.clone(), 0);
        let mut map = OffsetMap::starting(0, 0);
        map.push_hole(20, 1000);
        (saved.deltas, saved.position) = (map.pieces().to_vec(), 24);
        let identity = Identity {
            upstream: name.clone(),
            downstream: name,
            partition: 0,
            upstream_created_at: saved.upstream_created_at,
            downstream_created_at: saved.downstream_created_at,
        };
        // The tail begins at destination offset 8, so the match ends at 13.
        for (offset, accepted) in [(13, Some((1004, 14))), (15, None)] {
            let nearest = Some(Stretch { index: 5, offset, len: 6 });
            let refusal =
                Refusal::Nowhere { end: 1004, tail: 16, first: 0, upstream_end: 30, nearest };
            assert_eq!(agreed(&refusal, &identity, Some(&saved)), accepted);
        }
    }
}
