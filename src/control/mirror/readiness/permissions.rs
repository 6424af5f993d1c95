//! Compares one user's permissions in the upstream and destination clusters, and translates the
//! upstream permissions into their equivalents for the destination.

use iggy_binary_protocol::WireStreamPermissions;

use super::id_map::{IdMap, MappedResource, MappedStream, ResourceIds};
use crate::iggy_wire::grants::{GLOBAL_FLAGS, Grants, Right};
use crate::status::readiness::{ConcernKind, CutoverReadiness, list};

/// The rights at each level with the names of their flags, the wider ones first.
const STREAM_RIGHTS: [(Right, &str); 6] = [
    (Right::ManageStream, "manage_stream"),
    (Right::ReadStream, "read_stream"),
    (Right::CreateTopic, "manage_topics"),
    (Right::ListTopics, "read_topics"),
    (Right::Send, "send_messages"),
    (Right::Poll, "poll_messages"),
];
const TOPIC_RIGHTS: [(Right, &str); 4] = [
    (Right::ManageTopic, "manage_topic"),
    (Right::ReadTopic, "read_topic"),
    (Right::Send, "send_messages"),
    (Right::Poll, "poll_messages"),
];
/// The first of [`GLOBAL_FLAGS`] allow more than the rights at any stream show.
const ADMINISTRATIVE: usize = 5;

/// The rights that a user has on one side only.
#[derive(Default)]
struct Surplus {
    /// One entry for each place.
    names: Vec<String>,
    /// One of them lets it poll or send.
    reaches_messages: bool,
    /// The same, apart from sends to copies, which remain when producers are stopped upstream.
    reaches_too_far: bool,
}

impl Surplus {
    fn add(&mut self, place: &MappedResource, is_leaf: bool, has: impl Fn(Right) -> bool) {
        let is_data = |right| matches!(right, Right::Poll | Right::Send);
        let mut found = rights(place).iter().filter(|it| has(it.0) && (is_leaf || !is_data(it.0)));
        if let Some((right, name)) = found.next_back() {
            self.names.push(format!("{name} on {}", place.label.escape_debug()));
            self.reaches_messages |= is_data(*right);
            self.reaches_too_far |= *right == Right::Poll || (is_data(*right) && !place.is_copy);
        }
    }
}

fn rights(place: &MappedResource) -> &'static [(Right, &'static str)] {
    if place.here.1.or(place.upstream.1).is_some() { &TOPIC_RIGHTS } else { &STREAM_RIGHTS }
}

fn allows(grants: &Grants, right: Right, (stream, topic): ResourceIds) -> bool {
    grants.allows(right, stream, topic)
}

/// Whether a grant on a stream or topic lets the user poll a copy.
pub(super) fn reads_copies(id_map: &IdMap, grants: &Grants) -> bool {
    !allows(grants, Right::Poll, (None, None))
        && id_map.all().any(|it| it.is_copy && allows(grants, Right::Poll, it.here))
}

/// One user that both clusters have.
pub(super) struct User<'a> {
    pub name: &'a str,
    pub id_map: &'a IdMap,
    pub upstream: &'a Grants,
    /// Whether a right that only the destination has is known to have been revoked upstream. If
    /// not, it may be the original of one that was never moved there.
    pub follows_revocations: bool,
}

impl User<'_> {
    /// Reports how the grants `here` differ from upstream's. With `is_synced`, the grants on the
    /// copies that do not exist yet will follow.
    pub fn compare(&self, here: &Grants, is_synced: bool, report: &mut CutoverReadiness) {
        let (mut more, mut less) = <(Surplus, Surplus)>::default();
        let flags = self.upstream.global_flags().into_iter().zip(here.global_flags());
        for ((up, down), name) in flags.zip(GLOBAL_FLAGS).take(ADMINISTRATIVE) {
            let side = if down { &mut more } else { &mut less };
            side.names.extend((up != down).then(|| format!("the global {name}")));
        }
        let existing = self.id_map.streams.values().flat_map(|stream| {
            stream.all().map(|it| (it, it.here.1.is_some() || stream.topic_ids.is_empty()))
        });
        for (place, is_leaf) in existing {
            more.add(place, is_leaf, |right| self.exceeds(here, right, place));
            less.add(place, is_leaf, |right| self.lacks(here, right, place));
        }
        for place in self.id_map.pending.iter().filter(|_| !is_synced) {
            less.add(place, true, |right| self.lacks(here, right, place));
        }
        // A grant on an unused id will reach whatever is created next.
        let is_misnumbered = less.reaches_messages && self.has_unused_ids(here);
        let mut seen = Vec::new();
        if !more.names.is_empty() {
            let names = list(&more.names, ", ");
            seen.push(format!("has {names} at the destination and not upstream"));
        }
        if !less.names.is_empty() {
            seen.push(format!("lacks {} at the destination", list(&less.names, ", ")));
        }
        if is_synced && !self.id_map.is_pure && allows(here, Right::Poll, (None, None)) {
            seen.push("may poll every stream at the destination, not only the copies".into());
        }
        if seen.is_empty() {
            return;
        }
        seen.extend(is_misnumbered.then(|| "has grants on ids that are not in use there".into()));
        let fix = match is_synced {
            true if !self.follows_revocations => {
                "these rights may never have been moved, so the sync does not revoke them; give \
                 them to the user upstream, or revoke them at the destination if they must end"
            }
            true => "sync_permissions does not cover that, so correct it there",
            false => "grants go by id, so correct them there or set sync_permissions = true",
        };
        let is_astray = more.reaches_messages && (less.reaches_messages || self.repeats_ids(here));
        let is_obstacle =
            (more.reaches_too_far || is_astray || is_misnumbered) && self.is_moving(here);
        let seen = format!("user {:?} {}", self.name, seen.join(", and "));
        report.add(is_obstacle, ConcernKind::Permissions, seen).advise(fix);
    }

    /// Whether the grants `here` are those of a user that has just been created.
    pub fn is_new(&self, here: &Grants) -> bool {
        let first_flags = [Default::default(), self.upstream.global_flags()];
        here.entries().is_empty() && first_flags.contains(&here.global_flags())
    }

    /// Whether upstream has every global permission, and every right on a copy, that the user has
    /// `here`.
    pub fn has_moved(&self, here: &Grants) -> bool {
        let mut flags = self.upstream.global_flags().into_iter().zip(here.global_flags());
        let exceeds = |place| rights(place).iter().any(|it| self.exceeds(here, it.0, place));
        flags.all(|(up, down)| up || !down)
            && !self.id_map.all().filter(|it| it.is_copy).any(exceeds)
    }

    fn exceeds(&self, here: &Grants, right: Right, place: &MappedResource) -> bool {
        allows(here, right, place.here) && !allows(self.upstream, right, place.upstream)
    }

    fn lacks(&self, here: &Grants, right: Right, place: &MappedResource) -> bool {
        place.is_copy
            && allows(self.upstream, right, place.upstream)
            && !allows(here, right, place.here)
    }

    /// Whether the user can use a topic whose clients move, on either side.
    fn is_moving(&self, here: &Grants) -> bool {
        self.id_map.all().filter(|it| it.is_moving).any(|place| {
            let has =
                |it| allows(here, it, place.here) || allows(self.upstream, it, place.upstream);
            has(Right::Poll) || has(Right::Send)
        })
    }

    fn repeats_ids(&self, here: &Grants) -> bool {
        here.entries().iter().any(|entry| {
            let stream = self.id_map.streams.get(&entry.stream_id);
            stream.is_some_and(|stream| self.is_misnumbered(entry, stream))
        })
    }

    fn has_unused_ids(&self, here: &Grants) -> bool {
        here.entries().iter().any(|entry| {
            self.id_map.streams.get(&entry.stream_id).is_none_or(|stream| {
                entry.topics.iter().any(|it| !stream.topic_ids.contains(&it.topic_id))
            })
        })
    }

    /// The grants that give the user upstream's rights on the copies.
    ///
    /// A global or stream-wide grant is added or removed only where it reaches nothing but copies.
    /// Elsewhere narrower grants take its place, and one that exists stays. Unless the user
    /// follows revocations, every grant stays.
    pub fn translate(&self, here: &Grants) -> Grants {
        let global = if self.id_map.is_pure { self.upstream } else { here };
        let mut wanted = Grants::global(global.global_flags());
        if !self.follows_revocations {
            let [own, new] = [here, global].map(Grants::global_flags);
            wanted = Grants::global(std::array::from_fn(|at| own[at] || new[at]));
            here.entries().iter().for_each(|entry| wanted.push(entry.clone()));
        }
        for (id, stream) in &self.id_map.streams {
            let entry = here.entries().iter().find(|it| it.stream_id == *id);
            if entry.is_some_and(|entry| !self.is_misnumbered(entry, stream)) {
                keep_beside_copies((*id, stream), here, &mut wanted);
            }
            let is_covered =
                |it: &&MappedResource| it.is_copy && (it.here.1.is_some() || stream.is_pure);
            for place in stream.all().filter(is_covered) {
                for &(right, _) in rights(place) {
                    let is_due = self.upstream.names(right, place.upstream)
                        || !allows(&wanted, right, place.here);
                    if is_due && allows(self.upstream, right, place.upstream) {
                        wanted.grant(right, *id, place.here.1);
                    }
                }
            }
        }
        wanted.normalized()
    }

    /// Whether a grant was taken from upstream with its number, and reaches something else here.
    fn is_misnumbered(&self, entry: &WireStreamPermissions, stream: &MappedStream) -> bool {
        let mut alone = Grants(None);
        alone.push(entry.clone());
        let exceeds = |place| rights(place).iter().any(|it| self.exceeds(&alone, it.0, place));
        self.upstream.entries().contains(entry) && stream.all().any(exceeds)
    }
}

/// Keeps the grants in a stream that reach anything but copies. They are the destination's own.
fn keep_beside_copies((id, stream): (u32, &MappedStream), here: &Grants, wanted: &mut Grants) {
    let is_copy = |topic| stream.topics.iter().any(|it| it.is_copy && it.here.1 == Some(topic));
    let topics = stream.topic_ids.iter().filter(|it| !is_copy(**it));
    let topics = topics.map(|it| (Some(*it), &TOPIC_RIGHTS[..]));
    for (topic, rights) in topics.chain((!stream.is_pure).then_some((None, &STREAM_RIGHTS[..]))) {
        let kept = rights.iter().filter(|it| here.names(it.0, (Some(id), topic)));
        kept.for_each(|(right, _)| wanted.grant(*right, id, topic));
    }
}
