//! Tests of `[coordination]` and of the digests that members compare.

use super::*;
use crate::config::{ConfigDifference, Document, SecretError};

const FILE: &str = r#"
[daemon]
state_dir = "/s"
[coordination]
etcd = ["http://e:2379"]
group = "g"
[clusters.a]
connection_string = "iggy://iggy:hunter2@a:1"
[clusters.b]
addresses = ["b:1", "b:2"]
token = "hunter2"
[sources.copy]
kind = "iggy"
from = "a"
to = "b"
include = [{ stream = "s", topic = "t" }]
[sources.rows]
kind = "postgres_cdc"
to = "b"
tables = ["t"]
connection = "postgres://u:hunter2@h/d"
stream = "rows"
topic = "rows"
[sources.hook]
kind = "http"
to = "b"
listen = "127.0.0.1:1"
token = "hunter2"
stream = "hook"
topic = "hook"
[sources.load]
kind = "random"
to = "b"
stream = "load"
topic = "load"
[sources.load.transforms.delete_fields]
fields = ["x"]
[sources.load.transforms.add_fields]
fields = [{ key = "k", value = { static = { p = 1, q = 2 } } }]
"#;

/// A variable's value is its name, and every file has this content, or is absent.
struct Files(Option<&'static str>);

impl Secrets for Files {
    fn env(&self, name: &str) -> Result<String, SecretError> {
        Ok(name.to_owned())
    }

    fn file(&self, _: &str) -> Result<String, SecretError> {
        self.0.map(str::to_owned).ok_or(SecretError::Absent)
    }
}

fn parse(text: &str) -> Config {
    Config::parse(text, "t.toml", &Files(Some("first"))).unwrap_or_else(|it| panic!("{it}"))
}

/// The file with these keys in `[coordination]`, next to the required ones that they lack.
fn with(keys: &str) -> String {
    let required = ["etcd = [\"http://e:2379\"]\n", "group = \"g\"\n"];
    let replaced = required.into_iter().filter(|line| keys.contains(&line[..6]));
    let text = replaced.fold(FILE.to_owned(), |text, line| text.replace(line, ""));
    text.replace("[coordination]\n", &format!("[coordination]\n{keys}\n"))
}

#[test]
fn the_table_has_defaults_and_https_turns_tls_on() {
    let config = parse(FILE);
    let shared = ["copy", "rows", "hook"].map(|source| config.is_shared(source));
    assert_eq!(shared, [true, true, false]);
    let plan = config.coordination.unwrap();
    assert_eq!((plan.prefix().as_str(), plan.lease.as_secs()), ("/tidegate/g/", 10));
    assert!(plan.member.is_none() && plan.login.is_none() && plan.tls.is_none());

    let keys = "etcd = ['HTTPS://E:1/', 'https://[::1]:2']\nlease = '5m'\nmember = '${env:m-0}'";
    let plan = parse(&with(keys)).coordination.unwrap();
    assert_eq!(plan.endpoints, ["https://e:1", "https://[::1]:2"]);
    assert_eq!((plan.member.as_deref(), plan.lease.as_secs()), (Some("m-0"), 300));
    assert!(plan.tls.is_some());

    let alone = FILE.replace("[coordination]\netcd = [\"http://e:2379\"]\ngroup = \"g\"\n", "");
    assert!(!parse(&alone).is_shared("copy"));
}

#[test]
fn each_wrong_value_has_one_error_without_a_secret() {
    let many = format!("etcd = {:?}", ["http://e:1"; 17]);
    let tls = |keys: &str| format!("etcd = ['https://e:1']\ntls = {{ {keys} }}");
    let half = tls("cert_file = 'c'");
    let pem = tls("cert_file = 'c', key_file = '-----BEGIN hunter2'");
    for (keys, key, seen) in [
        ("etcd = []", "etcd", "0 usable URLs"),
        (many.as_str(), "etcd", "17 usable URLs"),
        ("etcd = ['e:2379']", "etcd", "does not begin with http://"),
        ("etcd = ['http://e']", "etcd", "has no port"),
        ("etcd = ['http://[::1]']", "etcd", "has no port"),
        ("etcd = ['http://e:65536']", "etcd", "has no port from 1"),
        ("etcd = ['http://e:1/v3?key=hunter2']", "etcd", "more than a host and a port"),
        ("etcd = ['http://u:hunter2@e:1']", "etcd", "'@'"),
        ("etcd = ['https://e:1', 'http://e:2']", "etcd", "both http:// and https://"),
        ("group = 'a/b'", "group", "a/b"),
        ("member = ''", "member", "\"\""),
        ("lease = '1s'", "lease", "1s"),
        ("lease = '2500ms'", "lease", "2"),
        ("lease = '6m'", "lease", "6m"),
        ("username = 'u'", "password", "missing"),
        ("password = 'hunter2'", "username", "missing"),
        ("tls = {}", "tls", "next to http://"),
        (half.as_str(), "tls.key_file", "missing"),
        (pem.as_str(), "tls.key_file", "not a path"),
    ] {
        let errors = Config::parse(&with(keys), "t.toml", &Files(None)).expect_err(keys);
        let [error] = errors.findings() else { panic!("{errors}") };
        assert_eq!(error.key, format!("coordination.{key}"));
        assert!(error.seen.contains(seen) && !errors.to_string().contains("hunter2"), "{errors}");
    }
}

#[test]
fn the_password_is_read_at_each_login_even_by_commands_that_load_no_credentials() {
    let text = with("username = 'u'\npassword = '${file:/p}'");
    let password = |config: &Config, file| {
        let login = config.coordination.as_ref().unwrap().login.as_ref().unwrap();
        login.password(&Files(file)).map(|it| it.expose().to_owned())
    };
    let daemon = parse(&text);
    assert_eq!(password(&daemon, Some("second")).unwrap(), "second");
    assert_eq!(password(&daemon, None).unwrap(), "first");
    assert_eq!(password(&daemon, Some("")).unwrap(), "first");

    let document = Document::new(&text, "t.toml", &Files(None), false);
    let command = crate::config::read(&document).unwrap();
    assert_eq!(password(&command, Some("second")).unwrap(), "second");
    assert!(password(&command, None).unwrap_err().contains("\"/p\" does not exist"));
}

#[test]
fn a_reload_refuses_a_change_of_the_table() {
    let difference = ConfigDifference::between(&parse(FILE), &parse(&with("lease = '5s'")));
    assert_eq!(difference.fixed, ["coordination.lease"]);
}

#[test]
fn a_digest_changes_with_the_meaning_of_a_source_and_never_with_a_secret() {
    let before = parse(FILE);
    let first = "[sources.load.transforms.delete_fields]\nfields = [\"x\"]\n";
    let changed = |text: &str| {
        let after = parse(text);
        let differs = |source: &&str| before.source_digest(source) != after.source_digest(source);
        ["copy", "rows", "hook", "load"].into_iter().filter(differs).collect::<Vec<_>>().join(" ")
    };
    for (old, new, expected) in [
        ("hunter2", "other", ""),
        ("hunter2", "${file:/p}", ""),
        ("from = \"a\"\nto = \"b\"", "to = 'b' # the copy\n\nfrom = '${env:a}'", ""),
        ("{ stream = \"s\", topic = \"t\" }", "{topic = 't', stream = 's'}", ""),
        ("\"b:1\", \"b:2\"", "'B:2', 'b:1'", ""),
        ("[clusters.b]", "[clusters.b]\nrequest_timeout = '3s'", ""),
        ("state_dir = \"/s\"", "state_dir = '/t'\nshards = 1", ""),
        ("topic = \"t\"", "topic = '${env:u}'", "copy"),
        ("@a:1", "@a:2", "copy"),
        ("@h/d", "@h/e", "rows"),
        ("p = 1, q = 2", "q = 2, p = 1", "load"),
        ("[clusters.b]", "[clusters.b]\nsettle = '3s'", "copy rows hook load"),
    ] {
        assert!(FILE.contains(old), "{old}");
        assert_eq!(changed(&FILE.replace(old, new)), expected, "{new}");
    }
    assert_eq!(changed(&(FILE.replace(first, "") + first)), "load");
}

/// Members of different releases compare these.
#[test]
fn digests_are_frozen() {
    let config = parse(FILE);
    let digests = ["copy", "rows", "load"].map(|source| config.source_digest(source));
    assert_eq!(digests, ["11fedd69f0da14dc", "23b9cdd6fef22ed4", "1e651a51f8c6419d"]);
}
