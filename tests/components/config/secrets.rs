//! Passwords and tokens reach the plan and are never displayed.

use super::*;

#[test]
fn secrets_reach_the_plan_and_nothing_else() {
    let plan = read(EXAMPLE).unwrap();
    let of = |key: &str| match &plan.clusters[key].credentials {
        Credentials::Password { password, .. } => password.expose().to_owned(),
        Credentials::Token(token) => token.expose().to_owned(),
    };
    assert_eq!((of("east"), of("west")), (EAST.to_owned(), WEST.to_owned()));
    assert!(!format!("{plan:?}").contains("hunter2"));
}

#[test]
fn a_secret_of_a_wrong_type_is_not_shown() {
    let errors = read(&changed("\"${env:IGGY_PASSWORD}\"", "8675309")).unwrap_err();
    finds(&errors, 9, "clusters.east.password", &["not a string"]);
    assert!(!errors.to_string().contains("8675309"));
}

#[test]
fn an_unreadable_secret_names_its_variable_or_file() {
    refuses(
        &changed("${env:IGGY_PASSWORD}", "${env:GONE}"),
        9,
        "clusters.east.password",
        &["variable GONE is not set", "set GONE"],
    );
    refuses(
        &changed("/run/secrets/west", "/run/secrets/gone"),
        13,
        "clusters.west.password",
        &["\"/run/secrets/gone\" cannot be read: no such file", "let the user"],
    );
    refuses(
        &changed("${env:IGGY_PASSWORD}", "${vault:hunter2}"),
        9,
        "clusters.east.password",
        &["neither ${env:NAME} nor ${file:/path}", "$${"],
    );
}

#[test]
fn an_unusable_secret_is_refused_without_showing_it() {
    for (reference, said) in
        [("${env:EMPTY}", "an empty value"), ("${env:TWO_LINES}", "a line break")]
    {
        refuses(
            &changed("${env:IGGY_PASSWORD}", reference),
            9,
            "clusters.east.password",
            &[said, "it is not shown"],
        );
    }
}

#[test]
fn an_expanded_value_never_appears_in_a_finding() {
    for (from, line, key) in [
        ("\"1s\"", 22, "sources.orders.retry_interval"),
        ("\"east\"\nto", 16, "sources.orders.from"),
        ("\"preserve\"", 20, "sources.orders.partitions"),
        ("\"127.0.0.1:8099\"", 5, "admin.listen"),
        ("\"earliest\"", 19, "sources.orders.initial_offset"),
        ("\"auto\"", 3, "daemon.shards"),
    ] {
        let rest = from.strip_prefix("\"east\"").unwrap_or_default();
        let to = format!("\"${{env:WORD}}\"{rest}");
        refuses(&changed(from, &to), line, key, &["${env:WORD}"]);
    }
    let text = changed("10.0.0.1:8090", "${env:WORD}:0");
    refuses(&text, 7, "clusters.east.address", &["${env:WORD}"]);
    let text = changed("shards = \"auto\"", "log_level = \"${env:WORD}\"");
    refuses(&text, 3, "daemon.log_level", &["${env:WORD}"]);
}

#[test]
fn addresses_with_a_password_in_them_are_not_shown() {
    let errors = read(&changed("10.0.0.1:8090", "iggy://iggy:hunter2@10.0.0.1:8090")).unwrap_err();
    finds(&errors, 7, "clusters.east.address", &["'@'", "keys of their own"]);
}

#[test]
fn a_secret_file_of_unbounded_size_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("tidegate.toml");
    std::fs::write(&config, changed("/run/secrets/west", "/dev/zero")).unwrap();
    let shown = Config::load(&config).unwrap_err().to_string();
    assert!(shown.contains("\"/dev/zero\" is larger than 65536 bytes"), "{shown}");
}
