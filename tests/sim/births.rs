//! Seeds whose mirror has a pattern: upstream topics are created and deleted while faults strike.
//!
//! The mirror starts at `"latest"` with empty topics, so a later topic that is not copied from its
//! first message lacks messages. A deleted topic returns by the end, as another topic.

use crate::batch::TopicName;
use crate::iggy_wire::Request;

use crate::sim::REGRESSIONS;
use crate::sim::run::Sim;
use crate::sim::scenario::{EAST, STREAM, Topic};
use crate::sim::shadow::Line;

/// The keys of the mirror in place of its listed topics.
pub const KEYS: &str = "initial_offset = \"latest\"\non_missing_upstream = \"create\"\n\
                        include = [{ stream = \"shop*\", topic = \"t*\" }]\n";
/// The time without faults in which the first start is fixed, in milliseconds.
const FIRST_START: u64 = 3000;
const MOST_BORN: usize = 4;

pub struct Births {
    rng: fastrand::Rng,
    born: usize,
    /// The topic that upstream lacks at present.
    deleted: Option<usize>,
}

impl Births {
    pub fn of(seed: u64) -> Option<Births> {
        let rng = fastrand::Rng::with_seed(!seed);
        let has_patterns = seed % 17 == 5 && !REGRESSIONS.contains(&seed);
        has_patterns.then_some(Births { rng, born: 0, deleted: None })
    }

    pub fn is_deleted(&self, topic: usize) -> bool {
        self.deleted == Some(topic)
    }
}

impl Sim {
    pub fn await_first_listing(&mut self) {
        if self.births.is_some() {
            self.run_for(FIRST_START);
            assert!(self.world.controls["mirror"].first_listing().is_some(), "nothing is listed");
        }
    }

    /// Sometimes creates or deletes an upstream topic.
    pub fn change_topics(&mut self) {
        let Some(births) = &mut self.births else { return };
        match (births.rng.u8(0..40), births.deleted) {
            (0..=3, _) if births.born < MOST_BORN => {
                births.born += 1;
                let number = self.topics.len();
                let own = births.rng.bool().then(|| format!("{STREAM}-{number}"));
                let name = TopicName::new(own.as_deref().unwrap_or(STREAM), &format!("t{number}"));
                let partitions = births.rng.u32(1..3);
                let line = self.lines.len();
                self.lines.extend((0..partitions).map(|it| Line::new(number, it)));
                self.topics.push(Topic { name, partitions });
                self.create_upstream(number);
                self.write(line, 5);
            }
            (4, None) => {
                let number = births.rng.usize(0..self.topics.len());
                births.deleted = Some(number);
                let name = &self.topics[number].name;
                self.world.story.tell(|| format!("{name} is deleted upstream"));
                self.world.clusters[EAST].core.forget_topic(&name.stream, &name.topic);
                let of_it = self.lines.iter_mut().filter(|line| line.topic == number);
                of_it.for_each(Line::upstream_changed);
            }
            (4, Some(_)) => self.undelete(),
            _ => {}
        }
    }

    /// Creates the deleted topic again, which the mirror must not have done.
    pub fn undelete(&mut self) {
        let Some(number) = self.births.as_mut().and_then(|it| it.deleted.take()) else { return };
        let name = &self.topics[number].name;
        let log = self.world.clusters[EAST].log((&name.stream, &name.topic), 0);
        assert!(log.is_none(), "the mirror has created {name} upstream");
        self.create_upstream(number);
    }

    fn create_upstream(&mut self, number: usize) {
        let Topic { name, partitions } = self.topics[number].clone();
        self.world.story.tell(|| format!("{name} is created upstream"));
        let TopicName { stream, topic } = name;
        let requests = [
            Request::CreateStream { stream: stream.clone() },
            Request::CreateTopic { stream, topic, partitions, options: Vec::new() },
        ];
        // One creation time on both sides would mean one topic.
        let now = self.world.agenda.wall() + 1;
        self.world.clusters[EAST].administer(now, &requests);
    }
}
