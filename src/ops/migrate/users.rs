//! Creates the users that the new cluster lacks, with the passwords of `--users`.
//!
//! Iggy reveals no password, so each one is tried on both clusters. A mistyped password would
//! otherwise lock its client out. The same logins show each user's access tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use super::directory;
use super::watchdog::Watchdog;
use crate::config::{ClusterPlan, Config, Credentials, credential_problem};
use crate::control::mirror::readiness::users;
use crate::iggy_client::admin::{AdminError, ClusterAdmin};
use crate::iggy_client::event::CallError;
use crate::iggy_wire::users::TokenInfo;
use crate::iggy_wire::{Reply, Request, ServerError};
use crate::net::error::ConnFailure;
use crate::ops::clusters::{MirrorConnections, with_cluster};
use crate::ops::differences::missing_tokens;
use crate::ops::exit::{CommandFailure, Exit};
use crate::secret::Secret;
use crate::status::readiness::{ConcernKind, CutoverReadiness};
use crate::text_file;

/// The size limit of the file, in bytes.
const FILE_LIMIT: u64 = 1 << 20;

/// The password of each user.
#[derive(Default)]
pub(crate) struct Passwords(BTreeMap<String, Secret>);

impl Passwords {
    pub(super) fn read(file: &Path) -> Result<Passwords, CommandFailure> {
        let text = text_file::read(file, FILE_LIMIT).map_err(|error| error.to_string());
        let passwords = text.and_then(|text| Passwords::parse(text.expose()));
        passwords.map_err(|why| (Exit::Usage, format!("--users: {} {why}", file.display())))
    }

    /// Each line is `user:password`, a comment, or empty. An error quotes no part of the text.
    pub fn parse(text: &str) -> Result<Passwords, String> {
        let mut passwords = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines()) {
            if line.trim().is_empty() || line.starts_with('#') {
                continue;
            }
            let wrong = |seen: &str| {
                format!("has {seen} in line {number}; write one user:password for each user")
            };
            let (user, password) = line.split_once(':').ok_or_else(|| wrong("no ':'"))?;
            if let Some(problem) = credential_problem(user).or(credential_problem(password)) {
                return Err(wrong(problem));
            }
            if passwords.insert(user.to_owned(), password.into()).is_some() {
                return Err(wrong("a repeated user"));
            }
        }
        Ok(Passwords(passwords))
    }
}

/// What the passwords have shown.
#[derive(Default)]
pub(crate) struct UserSurvey {
    /// The users to create, in the order of their ids on the old cluster.
    pub missing: Vec<(String, Secret)>,
    pub differences: CutoverReadiness,
}

impl UserSurvey {
    /// A user whose password the old cluster refuses is created only if that is `accepted`.
    pub(super) fn take(
        config: &Config,
        connections: &mut MirrorConnections,
        Passwords(passwords): &Passwords,
        accepted: &BTreeSet<ConcernKind>,
        watchdog: &Watchdog,
    ) -> Result<UserSurvey, CommandFailure> {
        let mut survey = UserSurvey::default();
        let mirror = directory::mirror(config)?;
        let own_login = login_of(&mirror.from);
        if let Some(((user, old), (namesake, new))) = own_login.zip(login_of(&mirror.to))
            && user == namesake
            && old != new
            && !passwords.contains_key(user)
        {
            let seen = format!("user {user:?} has one password in --from, and another in --to");
            survey.differences.warn(ConcernKind::PasswordDiffers, seen);
        }
        if passwords.is_empty() {
            return Ok(survey);
        }
        let listed =
            connections.run(async |both| monoio::join!(users(&both.up), users(&both.down)));
        let mut originals = Vec::from_iter(listed.0.map_err(failed)?.into_values());
        let copies = listed.1.map_err(failed)?;
        originals.sort_by_key(|user| user.id);
        originals.retain(|user| user.is_active);
        for name in passwords.keys().filter(|name| !copies.contains_key(name.as_str())) {
            if originals.iter().all(|user| user.name != *name) {
                let seen = format!("user {name:?} of --users is inactive or unknown upstream");
                survey.differences.warn(ConcernKind::UsersMissing, seen);
            }
        }
        for name in originals.into_iter().map(|user| user.name) {
            let Some(password) = passwords.get(&name) else { continue };
            watchdog.note_progress();
            let mut try_on = |cluster: &ClusterPlan| {
                let tokens = log_in(config, cluster, &name, password).map_err(failed)?;
                if tokens.is_none() {
                    let key = &cluster.key;
                    let seen = format!("the {key} cluster refuses the password of user {name:?}");
                    survey.differences.warn(ConcernKind::PasswordDiffers, seen);
                }
                Ok::<_, CommandFailure>(tokens)
            };
            let old_tokens = try_on(&mirror.from)?;
            let copy = copies.get(&name);
            let new_tokens = if copy.is_some() { try_on(&mirror.to)? } else { None };
            let is_right = old_tokens.is_some() || accepted.contains(&ConcernKind::PasswordDiffers);
            // The comparison of the clusters lists the tokens of that user.
            if own_login.is_none_or(|(user, _)| user != name.as_str()) {
                let [old, new] = [old_tokens, new_tokens].map(Option::unwrap_or_default);
                survey.differences.extend(missing_tokens(&format!("user {name:?}"), &old, &new));
            }
            if copy.is_none() && is_right {
                survey.missing.push((name, password.clone()));
            }
        }
        Ok(survey)
    }

    /// The permission sync then gives each user its rights, as far as they reach only copies.
    pub(super) fn create_missing(
        &self,
        connections: &mut MirrorConnections,
        watchdog: &Watchdog,
    ) -> Result<(), CommandFailure> {
        for (name, password) in &self.missing {
            watchdog.note_progress();
            let user = name.as_str().into();
            let request = Request::CreateUser { user, password: password.clone() };
            let created = connections.run(async |both| both.down.call(&request).await);
            // An attempt whose reply was lost may have created it.
            if let Err(error) = created
                && !error.refusal().is_some_and(ServerError::is_exists)
            {
                return Err((Exit::Peer, format!("user {name:?} cannot be created: {error}")));
            }
        }
        Ok(())
    }
}

fn login_of(cluster: &ClusterPlan) -> Option<(&str, &Secret)> {
    match &cluster.credentials {
        Credentials::Password { username, password } => Some((username.as_str(), password)),
        Credentials::Token(_) => None,
    }
}

/// Returns the user's access tokens, or `None` if the cluster refuses the password.
fn log_in(
    config: &Config,
    cluster: &ClusterPlan,
    user: &str,
    password: &Secret,
) -> Result<Option<Vec<TokenInfo>>, AdminError> {
    let mut plan = cluster.clone();
    plan.credentials = Credentials::Password { username: user.into(), password: password.clone() };
    plan.access.login = None;
    let answer = with_cluster(config, &Arc::new(plan), Default::default(), async |client| {
        client.link().call(&Request::Tokens).await
    });
    match answer? {
        Ok(Reply::Tokens(tokens)) => Ok(Some(tokens)),
        Ok(_) => Err(AdminError::unexpected_reply(&cluster.key)),
        Err(CallError::Unreachable(ConnFailure::Login { .. })) => Ok(None),
        Err(error) => Err(AdminError::new(&cluster.key, error)),
    }
}

fn failed(error: AdminError) -> CommandFailure {
    (Exit::Peer, format!("the users of --users cannot be checked: {error}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_mistake_is_named_by_its_line_and_not_quoted() {
        for (text, seen) in [
            ("# users\n\nhunter2", "no ':' in line 3"),
            (":hunter2", "an empty value in line 1"),
            ("app:hunter2\napp:hunter2", "a repeated user in line 2"),
        ] {
            let why = Passwords::parse(text).err().expect(text);
            assert!(why.contains(seen) && !why.contains("hunter2"), "{why}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(7), ..Default::default() })]

        #[test]
        fn each_password_comes_back_as_it_was_written(
            users in proptest::collection::btree_map("[a-z-]{1,9}", "([:@# ]|\\PC){1,20}", 0..5),
            line_end in "\r?\n",
        ) {
            let lines = users.iter().map(|(user, password)| format!("{user}:{password}{line_end}"));
            let Passwords(parsed) = Passwords::parse(&String::from_iter(lines)).unwrap();
            let parsed = parsed.into_iter().map(|(user, it)| (user, it.expose().to_owned()));
            prop_assert_eq!(BTreeMap::from_iter(parsed), users);
        }
    }
}
