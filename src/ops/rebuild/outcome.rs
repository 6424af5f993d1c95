//! Decides the outcome for one partition from the search result and the saved entry, and renders it
//! as text or JSON. No I/O.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Value, json};

use super::lookup::{LookupAnswer, PartitionLookup, Searched};
use crate::batch::{Gap, Repeat, TopicName};
use crate::config::TopicPlan;
use crate::ops::clusters::ClusterNames;
use crate::ops::rebuild::search::agreement::{Agreement, trimmed_position};
use crate::ops::rebuild::search::entry::{Accepted, Identity, accepted, found, lost, missing};
use crate::ops::rebuild::search::matching::Place;
use crate::ops::rebuild::search::{Refusal, Verdict};
use crate::ops::text::table;
use crate::statefile::FeedState;

/// One line of the report.
#[derive(Debug)]
pub(crate) struct RebuildOutcome {
    pub upstream: TopicName,
    pub downstream: TopicName,
    pub partition: Option<u32>,
    pub kind: RebuildResult,
    /// The topic is refused because upstream does not have it.
    pub is_missing_upstream: bool,
    /// The clusters, by whose names the detail calls the two sides.
    clusters: ClusterNames,
    /// The destination's end offset, if known.
    pub end: Option<u64>,
    /// Saved position, if there is one.
    pub saved: Option<u64>,
    /// The entry to save; `None` changes nothing.
    pub entry: Option<FeedState>,
    /// The saved entry of the opposite direction, which ends with this outcome.
    pub replaced: Option<FeedState>,
    /// The destination's offsets after the last common message, which upstream never had.
    pub unshared: Option<Range<u64>>,
    /// The number of messages compared, and the number requested.
    compared: Option<(u64, u64)>,
    /// The offsets that `--accept-tail` skips.
    pub gap: Option<Gap>,
    repeats: Option<Repeat>,
    /// An explanation for the operator, or nothing.
    pub detail: String,
    /// What to do about it.
    advice: String,
    /// Possible values of the next upstream offset to copy.
    candidates: Vec<u64>,
    /// The candidate up to which both sides agree. The others are guesses.
    agreed: Option<u64>,
}

/// The result for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RebuildResult {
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

impl RebuildResult {
    fn as_str(self) -> &'static str {
        match self {
            RebuildResult::Found => "found",
            RebuildResult::Unchanged => "unchanged",
            RebuildResult::Accepted => "accepted",
            RebuildResult::Empty => "empty",
            RebuildResult::Refused => "refused",
        }
    }
}

/// `--accept-tail auto`: accepts the offset up to which both sides agree, if there is one.
pub(crate) fn accept_agreed(looked: &mut PartitionLookup) {
    if let LookupAnswer::Searched(searched) = &mut looked.answer {
        searched.accept_agreed();
    }
}

impl Searched {
    fn accept_agreed(&mut self) {
        if let Some(Agreement { end, position, common_end }) = self.agreement {
            self.verdict = Verdict::Accepted { end, position, agreed: Some(position) };
            self.evidence.common_end = common_end;
        }
    }
}

impl RebuildOutcome {
    /// `saved`: the newest entry of that partition. `now`: microseconds since the Unix epoch.
    pub(crate) fn of(
        looked: PartitionLookup,
        clusters: &ClusterNames,
        topic: &TopicPlan,
        saved: Option<&FeedState>,
        now: u64,
    ) -> RebuildOutcome {
        let mut outcome = RebuildOutcome {
            upstream: topic.upstream.clone(),
            downstream: topic.downstream.clone(),
            partition: looked.partition,
            kind: RebuildResult::Refused,
            is_missing_upstream: false,
            clusters: clusters.clone(),
            end: None,
            saved: saved.map(|saved| saved.position),
            entry: None,
            replaced: None,
            unshared: None,
            compared: None,
            gap: None,
            repeats: None,
            detail: String::new(),
            advice: String::new(),
            candidates: Vec::new(),
            agreed: None,
        };
        match looked.answer {
            LookupAnswer::Missing(why, to_do) => {
                outcome.detail = why;
                outcome.advice = to_do.to_owned();
            }
            LookupAnswer::NoUpstreamTopic(partitions) => outcome.refuse_topic(partitions),
            LookupAnswer::Absent(old) => {
                outcome.kind = RebuildResult::Empty;
                outcome.replaced = Some(*old);
                outcome.detail = format!(
                    "{} no longer has it: the next start creates it, and copies all that {} has",
                    clusters.to, clusters.from
                );
            }
            LookupAnswer::Deleted(old) => {
                outcome.kind = RebuildResult::Empty;
                outcome.replaced = Some(*old);
                outcome.detail =
                    format!("{} no longer has it: its position is forgotten", clusters.from);
            }
            LookupAnswer::Searched(mut searched) => match searched.reversed.take() {
                Some((old, turned)) => outcome.turn_around(*searched, (old, turned), saved, now),
                None => outcome.judge(&searched, saved, now),
            },
        }
        outcome
    }

    /// Refuses a topic that upstream lacks. `partitions` is the destination's partition count.
    fn refuse_topic(&mut self, partitions: Option<u32>) {
        let from = &self.clusters.from;
        let count = partitions.map(|count| format!(" with a partition count of {count}"));
        self.is_missing_upstream = true;
        self.detail = format!("{} does not exist on cluster {from}", self.upstream);
        self.advice = format!(
            "restore it or create it on {from}{}, or else correct or remove its entry in include; \
             then run the same command again",
            count.unwrap_or_default()
        );
    }

    /// Judges by the `old` entry of the opposite direction. `saved` is that of the same names.
    fn turn_around(
        &mut self,
        mut searched: Searched,
        (old, mut turned): (FeedState, FeedState),
        saved: Option<&FeedState>,
        now: u64,
    ) {
        turned.epoch = turned.epoch.max(saved.map_or(0, |saved| saved.epoch));
        self.saved = Some(old.position);
        // There is only one way on with a former upstream that has no message.
        if let Verdict::Empty | Verdict::Refused(Refusal::Nowhere { tail: 0, .. }) =
            searched.verdict
        {
            searched.accept_agreed();
        }
        self.judge(&searched, Some(&turned), now);
        if self.kind == RebuildResult::Unchanged {
            self.kind = RebuildResult::Found;
            self.entry = Some(searched.identity.next_epoch(Some(&turned)));
        }
        if let Some(FeedState { gaps, position, .. }) = &mut self.entry {
            // A refill copies the messages that the old direction has left out, too.
            gaps.retain(|gap| gap.first < *position || !turned.gaps.contains(gap));
        }
        self.replaced = self.entry.as_ref().map(|_| old);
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

    fn judge(&mut self, searched: &Searched, saved: Option<&FeedState>, now: u64) {
        let Searched { identity, verdict, evidence, .. } = searched;
        let own = saved.filter(|saved| identity.is_of(saved));
        let is_replaced =
            saved.is_some_and(|saved| saved.upstream_created_at != identity.upstream_created_at);
        let ClusterNames { from, to } = self.clusters.clone();
        match *verdict {
            Verdict::Empty if evidence.has_changed => {
                self.end = Some(0);
                self.detail = format!(
                    "{to} is empty, and {from} no longer has the message before the saved position"
                );
                self.advice = format!("copy all that {from} has with --accept-tail auto");
                return;
            }
            Verdict::Empty => self.empty(saved),
            Verdict::Found { end, place, tail, last } => {
                self.end = Some(end);
                self.compared = Some((place.compared, tail));
                let missing = missing(identity, saved, end, place.offset + 1).unwrap_or(0);
                if let missing @ 1.. = missing.saturating_sub(evidence.unmapped) {
                    self.detail = format!(
                        "the last messages are those up to offset {} of {from}, and {missing} \
                         that were copied before them are not there any more",
                        place.offset
                    );
                    self.advice = format!(
                        "fill in what is missing by hand, or accept that it is gone with \
                         --accept-tail {}",
                        place.offset + 1
                    );
                    return self.offer_copy(identity, saved);
                }
                self.entry = found(identity, saved, end, place, last);
                self.kind = if self.entry.is_some() {
                    RebuildResult::Found
                } else {
                    RebuildResult::Unchanged
                };
                self.detail = thin(&self.clusters, place, tail);
            }
            Verdict::Accepted { end, position, agreed } => {
                self.accept(searched, saved, (end, position, agreed), now);
            }
            Verdict::Refused(Refusal::Nowhere { end, tail: 0, upstream_end, .. })
                if trimmed_position(own, (end, upstream_end), evidence).is_some() =>
            {
                self.end = Some(end);
                self.kind = RebuildResult::Unchanged;
                self.detail = format!("retention has emptied it on {to}; its end is the saved one");
            }
            Verdict::Refused(ref refusal @ Refusal::Nowhere { first, nearest: None, .. })
                if evidence.has_changed || is_replaced =>
            {
                self.refuse(refusal);
                self.candidates = vec![first];
                self.advice = format!(
                    "the topic on {from} was purged, recreated or rewritten; if all that it holds \
                     is new to {to}, copy it with --accept-tail {first}"
                );
                return;
            }
            Verdict::Refused(ref refusal) => self.refuse(refusal),
        }
        self.offer_copy(identity, saved);
    }

    /// Continues at `position`. The saved map stays up to the last message that was found equal.
    fn accept(
        &mut self,
        Searched { identity, evidence, before, .. }: &Searched,
        saved: Option<&FeedState>,
        (end, position, agreed): (u64, u64, Option<u64>),
        now: u64,
    ) {
        let Accepted { mut entry, gap, repeats } =
            accepted(identity, saved, end, position, agreed, now);
        let common = evidence.common_end.zip(saved).filter(|_| agreed == Some(position));
        if let Some((common_end, saved)) = common
            && let Some(map) = saved.map().continued(common_end, position, end)
        {
            entry.deltas = map.pieces().to_vec();
            self.unshared = (common_end < end).then_some(common_end..end);
        }
        entry.last = *before;
        self.end = Some(end);
        self.kind = RebuildResult::Accepted;
        self.gap = gap;
        self.repeats = repeats;
        self.entry = Some(entry);
        let lost = lost(identity, saved, end, agreed)
            .map(|lost| describe_lost(&self.clusters, &lost, position));
        let from = &self.clusters.from;
        let compared = match saved {
            None => Some("no saved position to compare with".to_owned()),
            Some(saved) if saved.upstream_created_at != identity.upstream_created_at => {
                Some(format!("the saved position belongs to another topic than that on {from}"))
            }
            Some(_) => skipped(from, gap, repeats),
        };
        let reversed =
            evidence.is_reversed.then(|| describe_reversed(&self.clusters, self.unshared.as_ref()));
        let expired = evidence.earliest.filter(|earliest| *earliest > position);
        let expired = expired.map(|earliest| describe_expired(from, &(position..earliest)));
        let said: Vec<_> = [reversed, lost, compared, expired].into_iter().flatten().collect();
        self.detail = match evidence.earliest {
            _ if !said.is_empty() => said.join("; "),
            Some(_) => "nothing is skipped or copied twice".to_owned(),
            None => format!("nothing that {from} still has is skipped or copied twice"),
        };
    }

    fn refuse(&mut self, refusal: &Refusal) {
        self.detail = refusal.describe(&self.clusters);
        self.advice = refusal.advise(&self.clusters);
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
        self.end = Some(end);
        self.candidates = candidates;
    }

    fn empty(&mut self, saved: Option<&FeedState>) {
        self.end = Some(0);
        let known = saved.and_then(|saved| saved.map().downstream(saved.position)).unwrap_or(0);
        if known > 0 {
            let ClusterNames { from, to } = &self.clusters;
            self.detail = format!("{to} is empty; the saved state says that it ends at {known}");
            self.advice = format!(
                "restore it, or reset the topic with --refill; or name the next offset of {from} \
                 to copy with --accept-tail"
            );
            return;
        }
        self.kind = RebuildResult::Empty;
        self.detail =
            "nothing was copied yet: a start begins where the configuration says".to_owned();
    }

    /// Whether this outcome makes the command report a problem.
    pub(crate) fn is_refused(&self) -> bool {
        self.kind == RebuildResult::Refused
    }

    /// Whether the saved state changes.
    pub(crate) fn is_change(&self) -> bool {
        self.entry.is_some() || self.replaced.is_some()
    }

    /// The entry that is removed without a new one of the same names.
    pub(crate) fn removed(&self) -> Option<&FeedState> {
        self.replaced.as_ref().filter(|old| self.entry.is_none() || old.upstream != self.upstream)
    }

    /// Whether the position was neither found nor saved in a readable file.
    pub(crate) fn begins_anew(&self) -> bool {
        self.is_refused() && self.saved.is_none()
    }

    /// Whether the copy begins at upstream's offset 0, so that none of the destination's messages
    /// is a copy. It is false if `unshared` already lists them.
    pub(crate) fn shares_nothing(&self) -> bool {
        self.position() == Some(0) && self.unshared.is_none()
    }

    /// The topic and partition, for messages.
    pub(crate) fn name(&self) -> String {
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
        let confirmed = self.saved.filter(|_| self.kind == RebuildResult::Unchanged);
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
    pub(crate) fn json(&self) -> Value {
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
            "destination_only": self.unshared.as_ref().map(|it| span(it.start, it.end - 1)),
            "repeats": self.repeats.map(|it| span(it.first, it.last)),
            "detail": self.detail,
            "advice": self.advice,
            "candidates": self.candidates,
        })
    }
}

/// Renders the outcomes as a table, followed by their details.
pub(crate) fn text(outcomes: &[RebuildOutcome]) -> String {
    let head = ["partition", "end", "saved", "position", "delta", "compared", "result", "topic"];
    let rows: Vec<_> = outcomes.iter().map(RebuildOutcome::row).collect();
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
fn together(outcomes: &[RebuildOutcome]) -> String {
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
fn thin(ClusterNames { from, to }: &ClusterNames, place: Place, tail: u64) -> String {
    use crate::ops::rebuild::search::TAIL_MESSAGES;
    let compared = place.compared;
    if compared < tail {
        let first = place.offset + 1 - compared;
        format!(
            "decided by {compared} messages instead of {tail}: {from} has none below offset \
             {first}"
        )
    } else if compared < TAIL_MESSAGES {
        format!("decided by {compared} messages: {to} has no more")
    } else {
        String::new()
    }
}

fn describe_lost(clusters: &ClusterNames, lost: &Range<u64>, position: u64) -> String {
    let ClusterNames { from, to } = clusters;
    let first = lost.start;
    let last = lost.end - 1;
    let text =
        format!("{to} no longer has the messages that {from} has at offsets {first} to {last}");
    if position > last {
        return text;
    }
    format!("{text}, and the copy goes back to offset {position}")
}

fn describe_reversed(clusters: &ClusterNames, unshared: Option<&Range<u64>>) -> String {
    let ClusterNames { from, to } = clusters;
    let only = unshared.map(|Range { start, end }| {
        format!("; {to} keeps offsets {start} to {}, which {from} lacks", end - 1)
    });
    let only = only.unwrap_or_default();
    format!("the last copy went from {to} to {from}, so the direction is reversed{only}")
}

fn describe_expired(from: &str, expired: &Range<u64>) -> String {
    format!(
        "retention has removed offsets {} to {} of {from}, so they cannot be copied: the next \
         start applies on_offset_expired",
        expired.start,
        expired.end - 1
    )
}

fn skipped(from: &str, gap: Option<Gap>, repeats: Option<Repeat>) -> Option<String> {
    Some(match (gap, repeats) {
        (Some(gap), _) => format!(
            "offsets {} to {} of {from} ({} messages) will not be copied: a gap record",
            gap.first,
            gap.last,
            gap.len()
        ),
        (None, Some(it)) => format!(
            "offsets {} to {} of {from} ({} messages) will be copied once more: a repeat record",
            it.first,
            it.last,
            it.len()
        ),
        (None, None) => return None,
    })
}
