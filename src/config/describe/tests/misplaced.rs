//! Checks the advice for a key that stands in the wrong table.

use super::*;

const CAPTURE: &str = "[daemon]\nstate_dir = '/s'\n\
    [clusters.west]\naddress = 'w:1'\ntoken = 't'\n\
    [sources.shop]\nkind = 'postgres_cdc'\nto = 'west'\n\
    connection = 'postgresql://u@h/shop'\ntables = ['public.orders']\n\
    [sources.shop.routing]\ndefault_stream = 's'\ndefault_topic = 't'\n";
const MIRROR: &str = "[clusters.east]\naddress = 'e:1'\ntoken = 't'\n\
    [sources.dr]\nkind = 'iggy'\nfrom = 'east'\nto = 'west'\n\
    include = [{ stream = 'a', topic = 'b' }]\n";

/// The advice for `key` after it is added below this header.
fn advice_for(header: &str, key: &str) -> String {
    let text = format!("{CAPTURE}{MIRROR}").replace(header, &format!("{header}\n{key} = 1"));
    let errors = Config::parse(&text, "t.toml", &Echo).expect_err(key);
    let [finding] = errors.findings() else { panic!("{errors}") };
    finding.advice.clone()
}

#[test]
fn a_misplaced_key_is_sent_to_the_nearest_table_that_has_it() {
    let source = "[sources.shop]";
    let routing = "[sources.shop.routing]";
    for (header, key, home) in [
        (routing, "exactly_once", source),
        (routing, "snapshot", source),
        (routing, "stream", source),
        (routing, "mapping", "[sources.shop.transforms.route]"),
        (routing, "partitions_count", "[sources.shop.routing.topic_defaults]"),
        (source, "topic_column", routing),
        (source, "max_destinations", "[sources.shop.routing.admission]"),
        (source, "shards", "[daemon]"),
        (source, "settle", "[clusters.east] or [clusters.west]"),
        ("[sources.dr]", "to_topic", "[[sources.dr.include]]"),
        ("[daemon]", "max_in_flight_batches", source),
        ("[daemon]", "clusters", "the top level of the file"),
    ] {
        assert_eq!(advice_for(header, key), format!("move the key to {home}"), "{key}");
    }
}

#[test]
fn a_key_of_another_kind_names_that_kind_and_no_other_source() {
    assert_eq!(
        advice_for("[sources.dr]", "snapshot"),
        "remove the key; it belongs in [sources.dr], but only if kind is \"postgres_cdc\""
    );
    let advice = advice_for("[sources.dr]", "exactly_once");
    assert!(advice.contains("a mirror already copies exactly once"), "{advice}");
}

#[test]
fn a_typo_is_named_although_another_table_has_that_key() {
    let text = CAPTURE.replace("tables =", "table =");
    let errors = Config::parse(&text, "t.toml", &Echo).expect_err("a typo").to_string();
    let advice = "did you mean \"tables\"? Otherwise move the key to [[sources.shop.tests]]";
    assert!(errors.contains(advice), "{errors}");
}

#[test]
fn every_key_in_every_other_table_is_told_a_table_that_has_it() {
    let all: BTreeSet<&str> = TABLES.values().flat_map(Keys::keys).map(String::as_str).collect();
    let places = places();
    let mut wrong = Vec::new();
    let mut count = 0;
    let headers = Regex::new(r"\[+([^\[\]]+)\]+|the top level").unwrap();
    // The path without the names that the user chooses.
    let named = Regex::new(
        r"(sources|clusters|by_table|by_prefix|mapping|when)\.(\x22.*\x22|[^.]+)|\[\d+\]",
    );
    let named = named.unwrap();
    // The sample has only `fields`, whose tables are also those of `paths`.
    let shape =
        |path: &str| named.replace_all(path, "$1").replace("_fields.paths", "_fields.fields");
    let mut homes: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for place in &places {
        homes.entry(shape(&place.path)).or_default().extend(place.keys.keys().map(String::as_str));
    }
    for (table, sample) in &samples() {
        let mut file = sample.0.clone();
        let place = &sample.1;
        // These would make the source another kind, or end its reading with an error of their own.
        let is_special = |key: &str| match *table {
            "iggy" => ["routing", "transforms"].contains(&key),
            "rule" => ["schema", "table", "op", "path", "field", "header", "filter", "condition"]
                .contains(&key),
            "iggy_routed" => keys::names("iggy").contains(&key),
            _ => false,
        };
        let is_foreign = |key: &&str| !place.keys.contains_key(*key) && !is_special(key);
        let foreign = Vec::from_iter(all.iter().copied().filter(is_foreign));
        let added = foreign.iter().map(|key| ((*key).to_owned(), Value::from(1)));
        table_at(&mut file, &place.steps).unwrap().extend(added);
        let errors = Config::parse(&file.to_string(), "t.toml", &Echo).expect_err(table);
        for key in foreign {
            let path = crate::config::reader::dotted(&place.path, key);
            // A table that takes exactly one key refuses several keys for that reason alone.
            let alone =
                ONE_KEY_TABLES.contains(table).then(|| findings(sample, key, Some(1.into())));
            let found = alone.as_deref().unwrap_or(errors.findings());
            let is_right = found.iter().filter(|finding| finding.key == path).any(|finding| {
                let named = headers.captures_iter(&finding.advice);
                let mut paths = named.map(|found| found.get(1).map_or("", |path| path.as_str()));
                let has_key = |path| homes.get(&shape(path)).is_some_and(|keys| keys.contains(key));
                paths.next().is_some_and(has_key) && paths.all(has_key)
                    || finding.advice.contains("a mirror already")
            });
            wrong.extend((!is_right).then(|| format!("{key} in [{table}]")));
            count += 1;
        }
    }
    assert!(wrong.is_empty(), "{} of {count}: {:?}", wrong.len(), &wrong[..wrong.len().min(40)]);
    assert!(count > 10_000, "{count}");
}
