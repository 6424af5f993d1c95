//! `tidegate completions` and `tidegate man`.

use std::fs;
use std::process::Command;

use crate::support::Home;

fn printed(home: &Home, arguments: &[&str]) -> String {
    let (code, out, err) = home.run(arguments);
    assert_eq!((code, &*err), (0, ""), "{arguments:?}");
    out
}

#[test]
fn bash_completes_subcommands_and_options() {
    let home = Home::new();
    let script = home.path().join("tidegate.bash");
    fs::write(&script, printed(&home, &["completions", "bash"])).expect("a file");
    let complete = r#"source "$0"; COMP_WORDS=(tidegate "$@"); COMP_CWORD=$#
        _tidegate tidegate "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}""#;
    for (words, expected) in [(["state", "reb"], "rebuild\n"), (["check", "--off"], "--offline\n")]
    {
        let mut bash = Command::new("bash");
        let output = bash.args(["-c", complete]).arg(&script).args(words).output().expect("bash");
        assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{output:?}");
    }
}

#[test]
fn other_shells_get_their_script_and_an_unknown_one_is_refused() {
    let home = Home::new();
    for (shell, mark) in [("zsh", "#compdef tidegate"), ("fish", "complete -c tidegate")] {
        let script = printed(&home, &["completions", shell]);
        assert!(script.contains(mark) && script.contains("accept-gap"), "{shell}");
    }
    let (code, _, err) = home.run(&["completions", "csh"]);
    assert!(code == 2 && err.contains("bash"), "{code}: {err}");
}

#[test]
fn subcommands_have_manual_pages() {
    let home = Home::new();
    let dir = home.path().join("man/man1");
    printed(&home, &["man", "--dir", &dir.to_string_lossy()]);
    let page = |name: &str| fs::read_to_string(dir.join(name)).expect(name);
    for main in [page("tidegate.1"), printed(&home, &["man"])] {
        assert!(main.contains(".TH tidegate 1") && main.contains(r"tidegate\-run(1)"), "{main}");
    }
    assert!(page("tidegate-run.1").contains(r"\-\-accept\-gap"));
    assert!(page("tidegate-state-reset.1").contains(r"\-\-yes"));

    let below_a_file = dir.join("tidegate.1/pages");
    let (code, _, err) = home.run(&["man", "--dir", &below_a_file.to_string_lossy()]);
    assert!(code == 2 && err.contains("cannot write the pages"), "{code}: {err}");
}
