//! The Kubernetes example. No cluster runs it, so only its configuration is put to the program.

use std::fs;
use std::process::Command;

use super::{PROGRAM, read};
use crate::support::{Authority, Home};

const SECRETS: &str = "/run/secrets/tidegate";
const STATE_DIR: &str = "/var/lib/tidegate";

#[test]
fn the_configuration_passes_the_check_with_the_pods_mounts_and_variables() {
    let manifest = read("packaging/kubernetes/tidegate.yaml");
    let (_, rest) = manifest.split_once("  tidegate.toml: |\n").expect("a configuration");
    let (config, objects) = rest.split_once("---\n").expect("more objects");
    let parsed: toml::Table = config.parse().expect("TOML");
    let port = parsed["admin"]["listen"].as_str().and_then(|it| it.rsplit(':').next());
    for setting in [
        format!("mountPath: {SECRETS},"),
        format!("mountPath: {STATE_DIR} }}"),
        format!("containerPort: {} }}", port.expect("a port")),
        "- name: POD_NAME\n".to_owned(),
    ] {
        assert!(objects.contains(&setting), "{setting}");
    }

    let home = Home::new();
    let files = manifest.split("--from-file=").skip(1);
    for name in files.filter_map(|rest| rest.split_whitespace().next()) {
        let pem = name.ends_with(".pem").then(|| Authority::new("etcd").certificate_pem());
        let text = pem.unwrap_or_else(|| "secret".to_owned());
        fs::write(home.path().join(name), text).expect("a file");
    }
    let config = config.replace(SECRETS, &home.path().to_string_lossy());
    let config = config.replace(STATE_DIR, &home.state_dir().to_string_lossy());
    fs::write(home.config_file(), config).expect("a file");
    let mut check = Command::new(PROGRAM);
    check.args(["check", "--offline", "--config"]).arg(home.config_file());
    let output = check.env("POD_NAME", "tidegate-0").output().expect("the binary");
    assert!(output.status.success(), "{output:?}");
}
