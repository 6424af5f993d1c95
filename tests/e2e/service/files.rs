//! The units, the example configuration and the Containerfile. `scripts/package` checks the rest.

use std::fs;
use std::process::Command;

use super::{PROGRAM, TEMPLATE, UNIT, read, setting};
use crate::support::{Config, Home, Port, require_program, unique_topic};

const GATEWAY: &str = "packaging/systemd/tidegate-gateway.service";
const EXAMPLE: &str = "packaging/tidegate.toml";

#[test]
fn systemd_accepts_the_units() {
    let home = Home::new();
    for (unit, name) in [
        (UNIT, "tidegate.service"),
        (TEMPLATE, "tidegate@0.service"),
        (GATEWAY, "tidegate-gateway.service"),
    ] {
        let copy = home.path().join(name);
        fs::write(&copy, read(unit).replace("/usr/bin/tidegate", PROGRAM)).expect("a file");
        let mut verify = Command::new(require_program("systemd-analyze"));
        let output = verify.args(["verify", "--man=no"]).arg(&copy).output().expect("systemd");
        // An unknown key or a bad value is only a warning.
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && !said.contains(name), "{unit}: {said}");
    }
}

#[test]
fn the_template_has_every_setting_of_the_unit() {
    let own = ["#", "Description=", "ExecStart=", "StateDirectory=", "RuntimeDirectory="];
    let shared = |unit| {
        let text = read(unit).replace("SystemCallFilter=set_mempolicy\n", "");
        let lines = text.lines().filter(|line| !own.iter().any(|key| line.starts_with(key)));
        lines.map(str::to_owned).collect::<Vec<_>>()
    };
    assert_eq!(shared(TEMPLATE), shared(UNIT));
}

#[test]
fn the_gateways_unit_has_the_sandbox_of_the_daemons() {
    let sandbox = |unit| {
        let text = read(unit);
        let lines = text.lines().skip_while(|line| !line.starts_with("LimitMEMLOCK="));
        Vec::from_iter(lines.filter(|line| !line.starts_with('#')).map(str::to_owned))
    };
    assert!(sandbox(UNIT).len() > 20);
    assert_eq!(sandbox(GATEWAY), sandbox(UNIT));
}

#[test]
fn the_example_passes_the_check_with_the_units_state_directory() {
    let home = Home::new();
    let state_dir = format!("state_dir = \"/var/lib/{}\"", setting(UNIT, "StateDirectory"));
    let example = read(EXAMPLE);
    assert!(example.contains(&state_dir), "{state_dir}");
    let example = example.replace(&state_dir, &format!("state_dir = {:?}", home.state_dir()));
    let file = home.config_file();
    fs::write(&file, example).expect("a file");
    let (code, out, err) = home.run(&["check", "--offline", "--config", &file.to_string_lossy()]);
    assert_eq!(code, 0, "{out}{err}");
}

#[test]
fn a_start_that_needs_an_operator_is_not_repeated() {
    let home = Home::new();
    let file = home.config_file();
    let absent = home.path().join("absent");
    let closed = Port::hold();
    let config = Config::between(closed.address(), closed.address());
    let config = config.topic_to(&unique_topic("from"), &unique_topic("to"));
    let no_state_dir = config.text(&Home::with_state_dir(&absent));
    let codes = ["not TOML", &no_state_dir].map(|config| {
        fs::write(&file, config).expect("a file");
        home.run(&["run", "--config", &file.to_string_lossy()]).0.to_string()
    });
    assert_eq!(codes.join(" "), setting(UNIT, "RestartPreventExitStatus"));
}

#[test]
fn the_container_is_built_with_the_manifests_rust_version() {
    let from = format!("FROM docker.io/library/rust:{}.", env!("CARGO_PKG_RUST_VERSION"));
    assert!(read("packaging/container/Containerfile").contains(&from), "{from}");
}
