//! Turns the answers of a routed mirror's upstream cluster into findings. No I/O.

use super::inventory::{Look, Survey};
use super::validate::refused;
use crate::batch::TopicName;
use crate::config::{DeliveryPlan, OnMissingUpstream, RoutedMirrorPlan};
use crate::ops::finding::{Class, Finding};

pub(super) fn findings(
    delivery: &DeliveryPlan,
    plan: &RoutedMirrorPlan,
    survey: &Survey,
) -> Vec<Finding> {
    let from = &plan.from.key;
    let look = |cluster: &str, name: &TopicName| survey.reached(cluster)?.topics.get(name);
    let destinations = delivery.literals();
    let judge = |name: &TopicName| {
        let subject = format!("sources.{}: {name}", delivery.key);
        let (class, seen, expected, advice) = match look(from, name)? {
            Look::Refused(error) => return Some(refused(subject, from, name, *error, false)),
            Look::Missing if plan.on_missing_upstream == OnMissingUpstream::Create => {
                let seen = format!(
                    "does not exist on cluster {from}; it will be created with one partition \
                     (on_missing_upstream = \"create\")"
                );
                return Some(Finding::note(subject, seen));
            }
            Look::Missing => (
                match plan.on_missing_upstream {
                    OnMissingUpstream::Fail => Class::Other,
                    _ => Class::Warning,
                },
                format!("does not exist on cluster {from}"),
                "a topic to read",
                "create it, or correct include",
            ),
            Look::Found(up) => match look(&delivery.to.key, name)? {
                Look::Found(down)
                    if down.created_at == up.created_at && destinations.contains(name) =>
                {
                    (
                        Class::Other,
                        "would be copied onto itself: both clusters are the same server".to_owned(),
                        "a destination that the source does not read",
                        "correct the clusters' addresses, or choose another destination",
                    )
                }
                _ => return None,
            },
        };
        let (expected, advice) = (expected.to_owned(), advice.to_owned());
        Some(Finding { class, subject, seen, expected, advice })
    };
    plan.topics.iter().filter_map(|topic| judge(&topic.upstream)).collect()
}
