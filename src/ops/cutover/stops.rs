//! The partitions and topics that have stopped with an error.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::batch::TopicName;
use crate::config::TopicPlan;
use crate::ops::verify::outcome::topic_json;
use crate::statefile::control::ControlState;

/// The reason and the detail, by upstream topic and partition.
#[derive(Debug, Default)]
pub(super) struct Stops(BTreeMap<(TopicName, Option<u32>), (String, String)>);

impl Stops {
    /// Adds the saved stops of these topics.
    pub fn add_saved(&mut self, control: ControlState, topics: &BTreeSet<TopicPlan>) {
        for (((upstream, downstream), partition), stop) in control.stops {
            let topic = TopicPlan { upstream, downstream };
            if topics.contains(&topic) {
                self.0.insert((topic.upstream, partition), (stop.reason, stop.detail));
            }
        }
    }

    /// Adds those of a source's object in a daemon's status, which shows unsaved ones too.
    pub fn add_shown(&mut self, source: &Value) {
        for (list, name) in [("feeds", "upstream"), ("findings", "topic")] {
            let all = source[list].as_array().into_iter().flatten();
            self.0.extend(all.filter(|it| it["status"] == "Error").filter_map(|it| {
                let topic =
                    TopicName::new(it[name]["stream"].as_str()?, it[name]["topic"].as_str()?);
                let partition = it["partition"].as_u64().and_then(|id| u32::try_from(id).ok());
                let text = |key: &str| it[key].as_str().unwrap_or_default().to_owned();
                Some(((topic, partition), (text("reason"), text("detail"))))
            }));
        }
    }

    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|((topic, partition), (reason, detail))| {
            let partition = partition.map(|id| format!(" partition {id}")).unwrap_or_default();
            format!("{topic}{partition}: {reason}: {detail}")
        })
    }

    pub fn json(&self) -> Value {
        let each = self.0.iter().map(|((topic, partition), (reason, detail))| {
            let topic = topic_json(topic);
            json!({"upstream": topic, "partition": partition, "reason": reason, "detail": detail})
        });
        each.collect()
    }
}
