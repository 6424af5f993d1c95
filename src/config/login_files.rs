//! Lets a source read its login again, if the configuration takes it from `${file:…}`. The
//! passwords of clusters are read again by [`access`](super::access).

use super::SystemSecrets;
use super::access::expanded;
use super::reader::Section;
use crate::secret::{Login, Secret};

/// The values of these keys with their references, if any of them refers to a file.
pub(super) fn written_with_files<const N: usize>(
    section: &Section<'_>,
    keys: [&str; N],
) -> Option<[Option<Secret>; N]> {
    let written = keys.map(|key| section.value(key)?.get_ref().as_str());
    let has_files = written.iter().flatten().any(|text| text.contains("${file:"));
    (has_files && section.credentials().is_some()).then(|| written.map(|it| it.map(Secret::from)))
}

/// The present value of a user name, a password or a token. An error shows nothing of it.
pub(super) fn read_credential(written: &Secret) -> Result<Secret, String> {
    let value = expanded(written.expose(), &SystemSecrets)?;
    let text = value.expose();
    if text.is_empty() || text.len() > usize::from(u16::MAX) || text.contains(['\n', '\r', '\0']) {
        return Err("a credential is empty, too long, or has a line break or NUL in it".to_owned());
    }
    Ok(value)
}

/// Makes `password`, the value of `key`, follow its files and those of the key `username`.
pub(super) fn following_files(section: &Section<'_>, key: &str, password: Secret) -> Secret {
    let Some([user, Some(written)]) = written_with_files(section, ["username", key]) else {
        return password;
    };
    password.with_reader(move || {
        let user = user.as_ref().map(read_credential).transpose()?;
        let user = user.map(|name| name.expose().to_owned());
        Ok(Login { user, password: read_credential(&written)? })
    })
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the tests rewrite their own files")]
mod tests {
    use std::fs;

    use crate::config::{Config, SourcePlan, SystemSecrets};

    /// What a source with these keys logs in with, after each of `contents` is written to `$file`.
    fn logins(keys: &str, contents: &[&str]) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("secret");
        fs::write(&file, contents[0]).unwrap();
        let keys = keys.replace("$file", &format!("${{file:{}}}", file.display()));
        let text = format!(
            "[daemon]\nstate_dir = '/tmp/unused'\n[clusters.w]\naddresses = ['localhost:1']\n\
             token = 't'\n[sources.s]\nto = 'w'\nstream = 's'\ntopic = 't'\n{keys}"
        );
        let config = Config::parse(&text, "t.toml", &SystemSecrets).unwrap();
        let login = |content: &&str| {
            fs::write(&file, content).unwrap();
            let login = match &config.routed[0].source {
                SourcePlan::Poller(plan) => {
                    let header = plan.login.as_ref().unwrap().read_header();
                    return header.credentials.expose().to_owned();
                }
                SourcePlan::Mqtt(plan) => plan.password.as_ref().unwrap().read_login(),
                SourcePlan::PostgresPoll(plan) => plan.postgres.read_login(0).unwrap(),
                _ => panic!("a source without a login"),
            };
            format!("{}:{}", login.user.unwrap_or_default(), login.password.expose())
        };
        contents.iter().map(login).collect()
    }

    #[test]
    fn each_source_follows_its_file_and_keeps_the_last_usable_content() {
        let search = "kind = 'elasticsearch'\nurl = 'http://localhost:1'\nindex = 'i'\n";
        let mqtt = "kind = 'mqtt'\nbroker_url = 'mqtt://localhost'\n\
                    subscriptions = [{ filter = 'a' }]\n";
        let poll = "kind = 'postgres_poll'\ntables = ['t']\n";
        for (keys, [first, second]) in [
            (format!("{search}api_key = '$file'"), ["a", "b"]),
            (format!("{search}username = 'u'\npassword = '$file'"), ["dTph", "dTpi"]),
            (format!("{mqtt}username = 'u'\npassword = '$file'"), ["u:a", "u:b"]),
            (format!("{mqtt}username = '$file'\npassword = 'p'"), ["a:p", "b:p"]),
            (format!("{poll}connection = 'host=/run user=u'\npassword = '$file'"), ["u:a", "u:b"]),
        ] {
            assert_eq!(logins(&keys, &["a", "b\n", ""]), [first, second, second], "{keys}");
        }
    }

    #[test]
    fn a_connection_string_gives_no_login_of_another_server() {
        let keys = "kind = 'postgres_poll'\ntables = ['t']\nconnection = '$file'";
        let strings = ["u:a@localhost/d", "v:b@localhost/d", "v:c@localhost:1/d"];
        let strings = strings.map(|rest| format!("postgresql://{rest}"));
        assert_eq!(logins(keys, &strings.each_ref().map(String::as_str)), ["u:a", "v:b", "v:b"]);
    }
}
