//! Tests the keys of the transforms, and the parsing of documents from a `mapping_url`.

use std::sync::Arc;

use crate::batch::TopicName;
use crate::config::{Config, DeliveryPlan, OnMissingDestination, SystemSecrets, Transform};

const HEAD: &str = "[daemon]\nstate_dir = \"/s\"\n\
    [clusters.a]\naddress = \"10.0.0.1:1\"\ntoken = \"t\"\n\
    [clusters.b]\naddress = \"10.0.0.2:1\"\ntoken = \"t\"\n\
    [sources.m]\nkind = \"iggy\"\nfrom = \"a\"\nto = \"b\"\n\
    include = [{ stream = \"s\", topic = \"mirrored\" }]\n[sources.x]\nto = \"b\"\n\
    accept_risks = [\"numeric_name\"]\n";
const BOUND: &str = "stream = \"s\"\ntopic = \"t\"\n";
const CAPTURE: &str = "kind = \"postgres_cdc\"\nconnection = \"host=h user=u\"\ntables = \"*\"\n";
const ROUTE: &str = "transforms.route.topic_field = \"a.b\"\n\
                     transforms.route.default_stream = \"s\"\n";
const MAPPING: &str = "transforms.route.mapping = { one = \"1\", two.stream = \"z\", \
                       two.topic = \"2\", again = \"1\" }\n";
const URL: &str = "transforms.route.mapping_url = \"https://u:hush@h/m?token=hush\"\n";

fn parse(keys: &str) -> Result<Config, String> {
    let kind = if keys.contains("kind = ") { "" } else { "kind = \"random\"\n" };
    let config = Config::parse(&format!("{HEAD}{kind}{keys}"), "t.toml", &SystemSecrets);
    config.map_err(|errors| errors.to_string())
}

fn plan(keys: &str) -> DeliveryPlan {
    let mut config = parse(keys).unwrap_or_else(|errors| panic!("{errors}"));
    Arc::unwrap_or_clone(config.routed.remove(0).delivery)
}

#[track_caller]
fn assert_one_error(keys: &str, expected: &str) {
    let error = parse(keys).expect_err(keys);
    assert!(error.contains(expected) && error.lines().count() == 3, "{keys}: {error}");
    assert!(!error.contains("hush"), "{error}");
}

fn literals(plan: &DeliveryPlan) -> Vec<String> {
    plan.literals().iter().map(TopicName::to_string).collect()
}

#[test]
fn transforms_keep_the_order_of_the_file_and_disabled_ones_are_left_out() {
    let plan = plan(&format!(
        "{BOUND}[sources.x.transforms.unwrap_envelope]\nenabled = true\nfield = \"data\"\n\
         [[sources.x.transforms.update_fields.fields]]\nkey = \"k\"\nvalue.static = 1\n\
         [sources.x.transforms.route]\nenabled = false\n\
         [sources.x.transforms.delete_fields]\nfields = []\n\
         [sources.x.transforms.add_fields]\nenabled = true\n\
         [[sources.x.transforms.add_fields.fields]]\nkey = \"k\"\nvalue.computed = \"uuid_v7\"\n"
    ));
    let names: Vec<&str> = plan.transforms.iter().map(Transform::name).collect();
    assert_eq!(names, ["unwrap_envelope", "update_fields", "delete_fields", "add_fields"]);
}

#[test]
fn the_destinations_of_a_route_are_known_at_the_start() {
    let without_default = plan(&format!("{ROUTE}{MAPPING}"));
    assert_eq!(literals(&without_default), ["s/1", "z/2"]);
    assert_eq!(without_default.routing.on_missing_destination, OnMissingDestination::Error);
    let keys = format!("{CAPTURE}{ROUTE}{MAPPING}transforms.route.default_topic = \"d\"");
    assert_eq!(literals(&plan(&keys)), ["s/d", "s/1", "z/2"]);
    assert_eq!(plan(&keys).routing.on_missing_destination, OnMissingDestination::Default);
}

#[test]
fn destinations_that_no_message_reaches_draw_a_warning() {
    let config = parse(&format!(
        "{ROUTE}{MAPPING}routing.admission.mode = \"allowlist\"\nrouting.admission.allowlist = \
         [{{ stream = \"s\", topic = \"*\" }}, {{ stream = \"q\", topic = \"*\" }}]"
    ));
    let config = config.unwrap();
    let keys: Vec<&str> = config.warnings.iter().map(|warning| &*warning.key).collect();
    let expected =
        ["sources.x.transforms.route.mapping.two", "sources.x.routing.admission.allowlist[1]"];
    assert_eq!(keys, expected);
    assert_eq!(literals(&config.routed[0].delivery), ["s/1"]);
}

#[test]
fn each_mistake_next_to_a_route_is_one_error() {
    for (keys, expected) in [
        (BOUND, "stream: transforms.route next to stream"),
        ("topic = \"t\"", "a bound source refuses messages that carry a destination"),
        ("routing.default_topic = \"d\"", "transforms.route next to routing.default_topic"),
        ("routing.admission.max_destinations = 1", "1, but the file names 2 destinations"),
        ("routing.admission.on_missing_destination = \"default\"", "in transforms.route"),
        ("transforms.route.default_topic = \"mirrored\"", "already writes to s/mirrored"),
        (
            "transforms.route.default_topic = \"d\"\nrouting.admission = \
             { mode = \"denylist\", denylist = [{ stream = \"s\", topic = \"d\" }] }",
            "route.default_topic: admission refuses s/d",
        ),
        ("transforms.route.mapping_url = \"ftp://u:hush@h/\"", "not an HTTP or HTTPS URL"),
        ("transforms.route.mapping_auth_header = \"hush\"", "without mapping_url"),
        (&format!("{URL}transforms.route.mapping_auth_header = \"hush\\n\""), "not a valid header"),
        ("transforms.route.enabled = \"yes\"", "true or false"),
        ("tests = [{ table = \"t\", expect.topic = \"t\" }]", "table: the source has no tables"),
        ("tests = [{ expect.topic = \"t\" }]", "tests[0].payload: the key is missing"),
    ] {
        assert_one_error(&format!("{ROUTE}{MAPPING}{keys}"), expected);
    }
    let many: String =
        (0..257).map(|n| format!("transforms.route.mapping.{n} = \"{n}\"\n")).collect();
    assert_one_error(&format!("{ROUTE}{many}"), "256, but the file names 257 destinations");
    assert_one_error("", "no destination is configured");
}

#[test]
fn each_bad_key_of_a_route_is_one_error() {
    let field = "topic_field = \"a\"\n";
    let stream = "default_stream = \"s\"\n";
    let deep = format!("topic_field = \"a{}\"\nmapping.a = \"t\"", ".a".repeat(32));
    for (keys, expected) in [
        (format!("{stream}mapping.a = \"t\""), "topic_field: the key is missing"),
        (format!("{stream}mapping.a = \"t\"\ntopic_field = \"a..b\""), "has an empty key"),
        (format!("{stream}mapping.a = \"t\"\ntopic_field = []"), "a list of 0 keys"),
        (format!("{field}{stream}mapping.a = \"t\"\ntopic_header = \"h\""), "one of the two"),
        (format!("{stream}{deep}"), "has too many keys"),
        (format!("{field}{stream}"), "no value has a destination"),
        (format!("{field}{stream}mapping = {{}}"), "no value has a destination"),
        (
            format!("{field}mapping = {{ a = \"t\", b = \"t\" }}"),
            "stream of the mapping entry \"a\"",
        ),
        (format!("{field}mapping.a = \"t\"\ndefault_topic = \"d\""), "stream of default_topic"),
        (format!("{field}{stream}mapping.a = \" \""), "mapping.a: \" \" is a name of blanks"),
        (format!("{field}topic_template = '{{value}}'"), "stream of topic_template"),
        (format!("{field}{stream}topic_template = '{{type}}'"), "text with one {value}"),
        (format!("{field}{stream}mapping.a = 7"), "the integer 7"),
        (format!("{field}{stream}mapping.user.created = \"t\""), "a dot in quotes"),
        (format!("{field}{stream}mapping.a = \"mirrored\""), "already writes to s/mirrored"),
    ] {
        assert_one_error(&format!("[sources.x.transforms.route]\n{keys}"), expected);
    }
}

#[test]
fn each_bad_key_of_a_field_transform_is_one_error() {
    let add = |entry: &str| format!("add_fields.fields = [{{ {entry} }}]");
    let pattern = |entry: &str| format!("filter_fields.patterns = [{{ {entry} }}]");
    for (keys, expected) in [
        ("add_field = {}".to_owned(), "did you mean \"add_fields\"?"),
        ("avro_convert = {}".to_owned(), "not available in this version"),
        ("add_fields = {}".to_owned(), "add_fields.fields: the key is missing"),
        ("delete_fields.fields = [1]".to_owned(), "the integer 1"),
        ("delete_fields.paths = [\"a[].b\"]".to_owned(), "an index or a wildcard"),
        ("delete_fields.paths = [\"a.*.b\"]".to_owned(), "an index or a wildcard"),
        ("delete_fields.paths = \"a.b\"".to_owned(), "an array of paths"),
        ("unwrap_envelope.field = \"\"".to_owned(), "an empty name"),
        (add("value.static = 1"), "fields[0].key: the key is missing"),
        (add("key = \"k\""), "fields[0].value: the key is missing"),
        (add("key = \"k\", value = \"v\""), "one of \"static\", \"computed\""),
        (add("key = \"k\", value = { static = 1, computed = \"uuid_v4\" }"), "with one key"),
        (add("key = \"k\", value.static = [nan]"), "nan is not a JSON number"),
        (add("key = \"k\", value.computed = \"uuid_v5\""), "\"uuid_v5\" is unknown here"),
        (add("key = \"k\", value.static = 1, condition = \"always\""), "condition: unknown key"),
        (pattern("key_pattern.regex = \"(\""), "does not compile: unclosed group"),
        (pattern("key_pattern.regex = \"(.{999}){999}\""), "needs more memory"),
        (pattern("key_pattern.start_with = \"a\""), "did you mean \"starts_with\"?"),
        (pattern("value_pattern = \"is_nul\""), "did you mean \"is_null\"?"),
        (pattern("value_pattern.less_than = \"1\""), "expected: a number"),
        (pattern("value_pattern.between = [2, 1]"), "low <= high"),
    ] {
        assert_one_error(&format!("{BOUND}[sources.x.transforms]\n{keys}"), expected);
    }
}

#[test]
fn a_fetched_mapping_extends_the_file_and_reads_its_own_output() {
    let mut merged = plan(&format!("{ROUTE}{MAPPING}{URL}"));
    assert_eq!(merged.route().unwrap().url.as_ref().unwrap().shown, "https://h/m");
    assert!(!format!("{merged:?}").contains("hush"));
    merged.extend_mapping(br#"{"two": "new", "3": {"stream": "y", "topic": "3"}}"#).unwrap();
    assert_eq!(literals(&merged), ["s/1", "s/new", "y/3"]);

    let mut copy = plan(&format!("transforms.route.topic_field = \"a\"\n{URL}"));
    assert!(copy.extend_mapping(br#"{"a": "t"}"#).unwrap_err().contains("default_stream"));
    copy.extend_mapping(merged.route().unwrap().document().to_string().as_bytes()).unwrap();
    assert_eq!(copy.route().unwrap().mapping, merged.route().unwrap().mapping);
}

#[test]
fn an_unusable_document_is_refused_with_its_cause_and_changes_nothing() {
    let mut plan = plan(&format!("{ROUTE}{MAPPING}{URL}routing.admission.max_destinations = 3"));
    for (document, expected) in [
        ("", "malformed JSON"),
        (&"[".repeat(100_000), "malformed JSON"),
        ("[]", "not an object"),
        ("{}", "the mapping is empty"),
        (r#"{"a": 7}"#, "the entry \"a\" has a topic that is not a string"),
        (r#"{"a": "b\n"}"#, "a name with control characters"),
        (r#"{"a": {"stream": "", "topic": "t"}}"#, "an empty name"),
        (r#"{"a": {"stream": "s"}}"#, "has no topic"),
        (r#"{"mapping": {"a": "t"}}"#, "the unknown key \"a\""),
        (r#"{"a": "mirrored"}"#, "s/mirrored, which a mirror writes to"),
        (r#"{"a": "a", "b": "b"}"#, "4 destinations, and max_destinations is 3"),
    ] {
        let error = plan.extend_mapping(document.as_bytes()).unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert_eq!(literals(&plan), ["s/1", "z/2"]);
    }
}

#[test]
fn a_field_that_no_payload_can_have_is_warned_of() {
    let warned = |keys: &str| {
        let warnings = parse(keys).unwrap().warnings;
        warnings.iter().map(|it| it.seen.clone()).collect::<String>()
    };
    let delete = format!("{CAPTURE}{BOUND}transforms.delete_fields.fields = [\"ssn\"]\n");
    assert_one_error(&delete, "no key \"ssn\"");
    assert_eq!(warned(&format!("{delete}envelope = \"flat\"")), "");
    let unwrap = format!("transforms.unwrap_envelope.field = \"data\"\n{delete}");
    assert!(warned(&unwrap).contains("a DELETE does not name its row"));
    assert_eq!(warned(&format!("row_headers = true\n{unwrap}")), "");
    let route = |path: &str| format!("{}{MAPPING}", ROUTE.replace("a.b", path));
    assert!(warned(&format!("{CAPTURE}{}", route("kind"))).contains("no key \"kind\""));
    let unfollowed = format!("{CAPTURE}routing.on_row_moved = 'update_only'\n");
    let unfollowed = unfollowed + &route("data.kind");
    assert_one_error(&unfollowed, "DELETE has no data.kind");
    let accepting = HEAD.replace("risks = [", "risks = ['unrouted_delete', ") + &unfollowed;
    assert!(Config::parse(&accepting, "t.toml", &SystemSecrets).unwrap().warnings.is_empty());
    assert!(warned(&format!("{CAPTURE}{}", route("old_data.a"))).contains("INSERT has no"));
    assert_eq!(warned(&format!("{CAPTURE}{}", route("data.kind"))), "");
    let paths = |list: &str| format!("{CAPTURE}{BOUND}transforms.delete_fields.paths = [{list}]");
    assert_eq!(warned(&paths("'data.ssn'")), "");
    assert_eq!(warned(&paths("'data.ssn', 'old_data.ssn'")), "");
    let key = "transforms.route.partition_key_header = 'p'";
    let file = format!("kind = 'file'\npaths = ['/a']\n{BOUND}{key}\n");
    assert!(warned(&file).contains("no headers"));
    assert_eq!(warned(&format!("{file}path_header = 'p'")), "");
    for path in ["$.a", "a[0].b"] {
        assert!(warned(&route(path)).contains("JSONPath"), "{path}");
    }
}

#[test]
fn a_transform_that_hides_and_can_never_match_is_an_error() {
    let capture = |transform: &str| format!("{CAPTURE}{BOUND}transforms.{transform}");
    for transform in [
        "delete_fields.paths = ['after.card']",
        "filter_fields.keep_fields = ['data', 'id']",
        "filter_fields.patterns = [{ key_pattern.contains = 'card' }]",
        "update_fields.fields = [{ key = 'card', value.static = 0 }]",
    ] {
        assert_one_error(&capture(transform), "it can never match");
    }
    let add = "{ key = 'region', value.static = 0, condition = 'key_not_exists' }";
    plan(&capture(&format!("update_fields.fields = [{add}]")));
}

#[test]
fn a_transform_that_probably_misses_its_field_is_warned_of() {
    let refuse = "delete_fields.on_unreadable = \"refuse\"\n";
    for (keys, expected) in [
        ("delete_fields.fields = [\"a\", \"a.b\"]".to_owned(), ""),
        ("filter_fields.keep_fields = [\"a.b\"]".to_owned(), "\"a.b\" names a top-level field"),
        (format!("{refuse}delete_fields.fields = [\"a\"]\nsplit = {{}}"), "sees the whole array"),
        ("route.partition_key_header = \"h\"".to_owned(), "have no headers"),
        ("split = {}\ndelete_fields.paths = [\"a.b\"]".to_owned(), ""),
    ] {
        let warnings = parse(&format!("{BOUND}[sources.x.transforms]\n{keys}")).unwrap().warnings;
        assert_eq!(warnings.len(), usize::from(!expected.is_empty()), "{keys}");
        assert!(warnings.iter().all(|it| it.seen.contains(expected)), "{keys}");
    }
}

#[test]
fn a_misplaced_admission_key_is_pointed_to_its_table() {
    for key in ["on_admission_failure", "routing.on_admission_failure"] {
        assert_one_error(&format!("{BOUND}{key} = \"drop\""), "to [sources.x.routing.admission]");
    }
}

#[test]
fn a_mapping_may_begin_with_a_byte_order_mark() {
    let mut plan = plan(&format!("{ROUTE}{URL}"));
    plan.extend_mapping("\u{feff}{\"a\": \"t\"}".as_bytes()).unwrap();
    assert_eq!(literals(&plan), ["s/t"]);
}

#[test]
fn a_list_takes_every_valid_name_and_only_names_are_created() {
    let entries = ["t", "order:paid", "orders/create", "ü b", "user.*"]
        .map(|topic| format!("{{ stream = 's', topic = '{topic}' }}"))
        .join(", ");
    let admission = format!("{{ mode = 'allowlist', allowlist = [{entries}] }}");
    let plan = plan(&format!("{BOUND}routing.admission = {admission}"));
    assert_eq!(literals(&plan), ["s/t", "s/order:paid", "s/orders/create", "s/ü b"]);
    assert!(plan.routing.admission.admits("s", "user.created"));
    assert!(!plan.routing.admission.admits("s", "users"));
}

#[test]
fn a_numeric_name_in_the_file_or_in_a_fetched_mapping_is_refused() {
    let head = HEAD.replace("\"numeric_name\"", "");
    let parse = |keys: &str| {
        Config::parse(&format!("{head}kind = 'random'\n{keys}"), "t.toml", &SystemSecrets)
    };
    let in_template = "transforms.route = { topic_field = 'a', default_stream = '7', \
                       topic_template = 'e.{value}' }";
    for keys in ["stream = 's'\ntopic = '+7'", in_template, &format!("{ROUTE}{MAPPING}")] {
        let error = parse(keys).expect_err(keys).to_string();
        assert!(error.contains("accept_risks = [\"numeric_name\"] in [sources.x]"), "{error}");
    }
    let mut config = parse(&format!("{ROUTE}{URL}")).unwrap();
    let mut plan = Arc::unwrap_or_clone(config.routed.remove(0).delivery);
    assert!(plan.extend_mapping(br#"{"a": "7"}"#).unwrap_err().contains("numeric id"));
}

#[test]
fn only_generated_messages_may_go_to_a_volatile_topic_by_default() {
    let volatile = format!("{BOUND}routing.topic_defaults.durability = 'replicated'\n");
    assert_one_error(&format!("{CAPTURE}{volatile}"), "require_durable = \"warn\"");
    plan(&format!("{CAPTURE}{volatile}require_durable = 'warn'"));
    assert_eq!(plan(BOUND).require_durable, crate::config::RequireDurable::Off);
}

#[test]
fn a_name_with_a_dot_is_checked_as_a_path_of_the_record() {
    let delete =
        |name: &str| format!("{CAPTURE}{BOUND}transforms.delete_fields.fields = ['{name}']");
    plan(&delete("data.email"));
    assert_one_error(&delete("after.email"), "has no key \"after\"");
}

#[test]
fn a_column_of_iggys_envelope_without_metadata_is_hidden_under_data_data() {
    let source = format!("{CAPTURE}{BOUND}envelope = 'iggy'\ninclude_metadata = false\n");
    let delete = |path: &str| format!("{source}transforms.delete_fields.paths = ['{path}']");
    plan(&delete("data.data.email"));
    for path in ["email", "data.email"] {
        assert_one_error(&delete(path), "data.data.<column>");
    }
}
