//! Compares the running configuration with a new one, and lists what a reload must do: which
//! sources and clusters are new, changed or removed, and which changed keys need a restart of the
//! daemon. It does no I/O.

mod side_effects;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use self::side_effects::SideEffect;
use super::{Config, DeliveryPlan, RoutedPlan, RoutingPlan};
use crate::batch::{SourceKey, TopicName};

/// The tables that only a start applies.
const FIXED_TABLES: [&str; 3] = ["daemon", "admin", "coordination"];

/// The difference between the running configuration and a new one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ConfigDifference {
    pub added: Vec<SourceKey>,
    pub removed: Vec<SourceKey>,
    /// Each with the keys that have changed.
    pub changed: BTreeMap<SourceKey, Vec<String>>,
    pub unchanged: Vec<SourceKey>,
    /// The clusters that are new, gone or different.
    pub clusters: BTreeSet<Arc<str>>,
    /// The changed keys that need a restart of the daemon.
    pub fixed: Vec<String>,
    /// The consequences for a source's messages that the changed keys do not suggest.
    pub side_effects: Vec<(SourceKey, SideEffect)>,
}

impl ConfigDifference {
    /// Both configurations are complete: their mappings have been fetched.
    pub fn between(old: &Config, new: &Config) -> ConfigDifference {
        let keys = |table, name| old.settings.differences(&new.settings, table, name);
        let mut difference = ConfigDifference::default();
        difference.fixed.extend(FIXED_TABLES.into_iter().flat_map(|table| keys(table, None)));
        let clusters = old.clusters.keys().chain(new.clusters.keys());
        let clusters: BTreeMap<_, _> = clusters
            .map(|cluster| (cluster, keys("clusters", Some(&**cluster))))
            .filter(|(_, keys)| !keys.is_empty())
            .collect();
        let [before, after] =
            [old, new].map(|it| it.sources().map(|(key, _)| key).collect::<BTreeSet<_>>());
        difference.added.extend(after.difference(&before).map(|key| SourceKey::clone(key)));
        difference.removed.extend(before.difference(&after).map(|key| SourceKey::clone(key)));
        for &source in before.intersection(&after) {
            let mut changed = keys("sources", Some(&**source));
            let used = clusters.iter().filter(|(cluster, _)| old.settings.uses(source, cluster));
            changed.extend(used.flat_map(|(_, keys)| keys.clone()));
            if changed.is_empty() && old.direction(source) != new.direction(source) {
                changed.push(format!("sources.{source}.from"));
            }
            if changed.is_empty() {
                changed.extend(indirect(old, new, source));
            }
            // A default that is spelled out changes the digest that the members of a group compare.
            if changed.is_empty()
                && difference.fixed.is_empty()
                && old.source_digest(source) != new.source_digest(source)
            {
                changed.push(format!("sources.{source}"));
            }
            if changed.is_empty() {
                difference.unchanged.push(source.clone());
            } else {
                difference.changed.insert(source.clone(), changed);
            }
        }
        difference.clusters.extend(clusters.into_keys().cloned());
        for before in &old.routed {
            let source = &before.delivery.key;
            let after = new.routed.iter().find(|it| it.delivery.key == *source);
            let effects = side_effects::between(before, after).into_iter();
            difference.side_effects.extend(effects.map(|effect| (source.clone(), effect)));
        }
        difference
    }
}

/// A key that is written as before and leads to something else: a mapping, or a password file. Or
/// the key of a mirror that takes or gives up a topic to which the source can route.
fn indirect(old: &Config, new: &Config, source: &SourceKey) -> Option<String> {
    let mut mirrors = old.mirrors.iter().chain(&new.mirrors);
    let is_it = |plan: &&RoutedPlan| plan.delivery.key == *source;
    let (old, new) = (old.routed.iter().find(is_it)?, new.routed.iter().find(is_it)?);
    let [before, after] = [old, new].map(|plan| plan.delivery.route().map(|it| &it.mapping));
    if before != after {
        return Some(format!("sources.{source}.transforms.route.mapping_url"));
    }
    let was = &old.delivery.routing;
    let now = &new.delivery.routing;
    // A template can name any topic.
    let is_new = |topic: &&TopicName| !was.admission.mirrored.contains(topic);
    let by_template = now.admission.mirrored.iter().find(is_new);
    let by_template = by_template.filter(|_| new.delivery.template.is_some());
    if let Some(topic) = contested(was, &new.delivery).or(by_template) {
        let mirror = mirrors.find(|it| it.topics.iter().any(|it| it.downstream == *topic));
        return Some(format!("sources.{}.include", mirror.map_or(source, |it| &it.key)));
    }
    (old.postgres() != new.postgres()).then(|| format!("sources.{source}.connection"))
}

/// A topic that a message can name, and that only one of two equally written routings refuses
/// because a mirror writes it. A configuration that names such a topic itself is invalid.
fn contested<'a>(old: &'a RoutingPlan, plan: &'a DeliveryPlan) -> Option<&'a TopicName> {
    let new = &plan.routing;
    let mut mirrored = old.admission.mirrored.iter().chain(&new.admission.mirrored);
    mirrored.find(|to| {
        let TopicName { stream, topic } = to;
        plan.rules.can_name(to)
            && old.admission.admits(stream, topic) != new.admission.admits(stream, topic)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{SecretError, Secrets, Transform};

    const FILE: &str = r#"
[daemon]
state_dir = "/s"
[clusters.a]
address = "a:1"
token = "${env:TOKEN}"
[clusters.b]
address = "b:1"
token = "t"
[sources.copy]
kind = "iggy"
from = "a"
to = "b"
include = [{ stream = "s", topic = "t" }]
[sources.copy2]
kind = "random"
to = "b"
[sources.copy2.transforms.delete_fields]
fields = ["x"]
[sources.copy2.transforms.route]
topic_field = "f"
default_stream = "r"
default_topic = "r"
mapping = { one = { stream = "r", topic = "one" } }
"#;

    /// The value of every reference.
    struct Fixed(&'static str);

    impl Secrets for Fixed {
        fn env(&self, _: &str) -> Result<String, SecretError> {
            Ok(self.0.to_owned())
        }
        fn file(&self, _: &str) -> Result<String, SecretError> {
            Ok(self.0.to_owned())
        }
    }

    pub(super) fn parse(text: &str, secret: &'static str) -> Config {
        Config::parse(text, "t.toml", &Fixed(secret)).unwrap_or_else(|errors| panic!("{errors}"))
    }

    fn after(old: &str, new: &str) -> ConfigDifference {
        assert!(FILE.contains(old), "{old}");
        ConfigDifference::between(&parse(FILE, "one"), &parse(&FILE.replacen(old, new, 1), "one"))
    }

    fn changed(difference: &ConfigDifference) -> String {
        let shown = |(source, keys): (&SourceKey, &Vec<String>)| format!("{source}: {keys:?}");
        difference.changed.iter().map(shown).collect::<Vec<_>>().join("; ").replace('"', "")
    }

    #[test]
    fn other_text_with_the_same_meaning_is_no_difference() {
        let same = ConfigDifference {
            unchanged: vec!["copy".into(), "copy2".into()],
            ..ConfigDifference::default()
        };
        for (old, new) in [
            ("from = \"a\"\nto = \"b\"", "to = 'b' # the copy\n\nfrom = 'a'"),
            ("{ stream = \"s\", topic = \"t\" }", "{topic = \"t\", stream = \"s\"}"),
            ("from = \"a\"", "from = \"a\"\nstate_interval = \"1000ms\"\nauto_create = true"),
            ("[daemon]", "[daemon]\ndrain_timeout = \"30s\""),
            ("${env:TOKEN}", "one"),
        ] {
            assert_eq!(after(old, new), same, "{new}");
        }
    }

    #[test]
    fn a_shared_source_restarts_if_only_its_digest_changes() {
        let old = parse(FILE, "one");
        let mut new = old.clone();
        new.settings.public_digests.insert("copy".into(), "other".into());
        assert_eq!(changed(&ConfigDifference::between(&old, &new)), "copy: [sources.copy]");
    }

    #[test]
    fn a_source_changes_with_its_keys_and_with_the_clusters_that_it_uses() {
        for (old, new, expected) in [
            ("\"t\" }", "\"t\", to_topic = \"u\" }", "copy: [sources.copy.include[0].to_topic]"),
            ("[\"x\"]", "[\"y\"]", "copy2: [sources.copy2.transforms.delete_fields.fields]"),
            ("a:1", "a:2", "copy: [clusters.a.address]"),
            ("b:1", "b:2", "copy: [clusters.b.address]; copy2: [clusters.b.address]"),
            (
                "from = \"a\"",
                "from = \"a\"\nmax_bytes_per_second = \"1MiB\"",
                "copy: [sources.copy.max_bytes_per_second]",
            ),
        ] {
            assert_eq!(changed(&after(old, new)), expected);
        }
        assert!(
            changed(&after("address = \"a:1\"", "address = \"a:1\"\ntls = {}")).contains("tls")
        );
    }

    #[test]
    fn a_new_secret_mapping_or_order_of_transforms_is_a_change() {
        let old = parse(FILE, "one");
        let to = |new: &Config| changed(&ConfigDifference::between(&old, new));
        assert_eq!(to(&parse(FILE, "two")), "copy: [clusters.a.token]");

        let first = "[sources.copy2.transforms.delete_fields]\nfields = [\"x\"]\n";
        let swapped = FILE.replace(first, "") + first;
        assert_eq!(to(&parse(&swapped, "one")), "copy2: [sources.copy2.transforms]");

        let mut fetched = old.clone();
        for transform in &mut Arc::make_mut(&mut fetched.routed[0].delivery).transforms {
            if let Transform::Route(route) = transform {
                route.mapping.insert("two".into(), TopicName::new("r", "two"));
            }
        }
        assert_eq!(to(&fetched), "copy2: [sources.copy2.transforms.route.mapping_url]");
    }

    #[test]
    fn a_source_that_can_route_to_a_topic_restarts_when_a_mirror_takes_or_leaves_it() {
        let capture = "[sources.rows]\nkind = \"postgres_cdc\"\nto = \"b\"\ntables = [\"t\"]\n\
                       connection = \"postgres://u:p@h/d\"\n[sources.rows.routing]\n\
                       topic_column = \"c\"\ndefault_stream = \"rows\"\ndefault_topic = \"d\"\n\
                       [sources.rows.routing.admission]\nmode = \"denylist\"\n\
                       denylist = [{ stream = \"rows\", topic = \"denied\" }]\n";
        let without = parse(&format!("{FILE}{capture}"), "one");
        for (stream, topic, expected) in [
            ("rows", "t", "rows: [sources.late.include]"),
            ("rows", "denied", ""),
            ("other", "t", ""),
        ] {
            let mirror = format!(
                "[sources.late]\nkind = \"iggy\"\nfrom = \"a\"\nto = \"b\"\n\
                 include = [{{ stream = {stream:?}, topic = {topic:?} }}]\n"
            );
            let with = parse(&format!("{FILE}{capture}{mirror}"), "one");
            assert_eq!(changed(&ConfigDifference::between(&without, &with)), expected);
            assert_eq!(changed(&ConfigDifference::between(&with, &without)), expected);
        }
    }

    #[test]
    fn sources_and_clusters_come_and_go_and_the_daemon_needs_a_restart() {
        let text =
            FILE.replace("copy2", "other") + "[clusters.c]\naddress = \"c:1\"\ntoken = \"t\"";
        let difference = ConfigDifference::between(&parse(FILE, "one"), &parse(&text, "one"));
        let expected = ConfigDifference {
            added: vec!["other".into()],
            removed: vec!["copy2".into()],
            unchanged: vec!["copy".into()],
            clusters: ["c".into()].into(),
            ..ConfigDifference::default()
        };
        assert_eq!(difference, expected);
        assert_eq!(after("[daemon]", "[daemon]\nshards = 1").fixed, ["daemon.shards"]);
        let admin = after("[daemon]", "[admin]\nlisten = \"127.0.0.1:1\"\n[daemon]");
        assert!(admin.fixed.contains(&"admin.listen".to_owned()), "{admin:?}");
    }
}
