//! Reads the streams and users of both clusters, and makes the changes that the mirror allows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Names;
use super::permissions::{User, reads_copies};
use super::places::{Catalog, Mirrors, Places};
use crate::batch::TopicName;
use crate::config::{MirrorOptions, MirrorPlan};
use crate::control::discovery::LIST_REPLY_LIMIT;
use crate::iggy_wire::grants::Grants;
use crate::iggy_wire::management::{Answer, Call};
use crate::iggy_wire::users::{Ids, UserInfo};
use crate::iggy_wire::{Reply, Request, ServerError, StreamInfo};
use crate::shard::driver::link::Link;
use crate::shard::event::{Failure, RequestError};
use crate::status::readiness::{Readiness, kind, list};

/// The pauses before a call is repeated that a busy server has refused.
const PAUSES_MS: [u64; 3] = [50, 300, 1000];

#[derive(Clone, Copy)]
pub(crate) enum Mode<'a> {
    /// Reports what would remain after the changes.
    Dry,
    /// Makes each change if the function still allows it.
    Apply(&'a dyn Fn() -> bool),
}

/// One check of one mirror.
pub(crate) struct Check<'a> {
    pub plan: &'a MirrorPlan,
    pub options: &'a MirrorOptions,
    pub names: &'a Names,
    /// The other mirrors that write to the same cluster.
    pub others: &'a [Names],
    /// The upstream topics whose clients move, unless all do.
    pub moving: Option<&'a BTreeSet<TopicName>>,
    pub mode: Mode<'a>,
}

enum Error {
    /// The server has answered, and would answer the same again.
    Refused(ServerError, String),
    Failed(String),
}

/// One cluster.
struct Peer<'a> {
    key: &'a str,
    link: &'a mut Link,
}

impl Check<'_> {
    /// The report, and whether both clusters have answered. The caller closes the links.
    pub async fn run(&self, upstream: &mut Link, destination: &mut Link) -> (Readiness, bool) {
        let (mut report, (mut up, mut down)) =
            (Readiness::default(), self.peers(upstream, destination));
        let mut done = self.streams(&mut up, &mut down, &mut report).await;
        if let Err(Error::Refused(_, why)) = done {
            report.warn(kind::STREAMS_MISSING, format!("empty streams are not copied: {why}"));
            done = Ok(());
        }
        if done.is_ok() {
            done = self.users(&mut up, &mut down, &mut report).await;
        }
        match &done {
            Ok(()) => {}
            Err(Error::Refused(_, why)) => {
                let detail = format!("users and permissions were not compared: {why}");
                report.add(self.options.sync_permissions, kind::PERMISSIONS_UNCHECKED, detail);
            }
            Err(Error::Failed(why)) => {
                report.obstacle(kind::CHECK_FAILED, format!("users cannot be compared: {why}"));
            }
        }
        let detail = "standalone consumers, which are not in a group, keep their offsets only if \
                      standalone_consumers names them, because Iggy cannot list them";
        report.warn(kind::STANDALONE_CONSUMERS, detail.to_owned());
        (report, !matches!(done, Err(Error::Failed(_))))
    }

    /// Only creates the empty streams. A failure is left to the next attempt.
    pub(super) async fn copy_streams(&self, upstream: &mut Link, destination: &mut Link) {
        let (mut up, mut down) = self.peers(upstream, destination);
        let _ = self.streams(&mut up, &mut down, &mut Readiness::default()).await;
    }

    fn peers<'a>(&'a self, up: &'a mut Link, down: &'a mut Link) -> (Peer<'a>, Peer<'a>) {
        (Peer { key: &self.plan.from.key, link: up }, Peer { key: &self.plan.to.key, link: down })
    }

    /// The mirror creates a stream with its first topic, so only those without any are missing.
    async fn streams(
        &self,
        up: &mut Peer<'_>,
        down: &mut Peer<'_>,
        report: &mut Readiness,
    ) -> Result<(), Error> {
        let names = self.names;
        let mut empty = up.selected_streams(names).await?;
        empty.retain(|it| it.topics == 0 && names.stream_copy_of(&it.name).is_some());
        if empty.is_empty() {
            return Ok(());
        }
        let there = down.ids(None).await?.into_iter().map(|(_, name)| name).collect();
        let missing = empty.iter().filter_map(|it| names.missing_stream(&it.name, &there));
        let (mut left, limit) = (Vec::new(), self.options.selection.max_topics as usize);
        for stream in missing {
            let may_create = self.plan.auto_create && empty.len() <= limit && stream.len() <= 255;
            match self.mode {
                _ if !may_create => left.push(format!("{stream:?}")),
                Mode::Apply(is_allowed) if is_allowed() => {
                    let create = Request::CreateStream { stream: stream.as_str().into() };
                    match down.call(Call::Plain(create), "manage_streams").await {
                        Err(Error::Refused(error, _)) if error.is_exists() => continue,
                        created => drop(created?),
                    }
                    tracing::info!(source = &*self.plan.key, "created the empty stream {stream:?}");
                }
                Mode::Apply(_) | Mode::Dry => {}
            }
        }
        if !left.is_empty() {
            let why = "auto_create is off, they exceed max_topics, or a name is too long";
            let names = list(&left, ", ");
            let detail = format!("the destination lacks the empty streams {names}: {why}");
            report.warn(kind::STREAMS_MISSING, detail);
        }
        Ok(())
    }

    async fn users(
        &self,
        up: &mut Peer<'_>,
        down: &mut Peer<'_>,
        report: &mut Readiness,
    ) -> Result<(), Error> {
        let (upstream, mut here) = (up.users().await?, down.users().await?);
        let clients = || upstream.values().filter(|it| !it.is_root());
        let is_missing =
            |it: &&UserInfo| it.is_active && here.get(&it.name).is_none_or(|it| !it.is_active);
        let missing = clients().filter(is_missing).map(|it| format!("{:?}", it.name));
        let missing: Vec<String> = missing.collect();
        if !missing.is_empty() {
            let (names, fix) =
                (list(&missing, ", "), "create them there; passwords are not copied");
            let detail = format!("the users {names} are missing or inactive at the destination");
            report.warn(kind::USERS_MISSING, format!("{detail}: {fix}"));
        }
        here.retain(|name, it| !it.is_root() && !upstream.get(name).is_some_and(UserInfo::is_root));
        if here.is_empty() {
            return Ok(());
        }
        // The mirror's own user needs other rights here than upstream.
        let own = down.own_id().await?;
        let mut may_manage = true;
        let mut grants = Vec::new();
        for (name, user) in &here {
            let granted = down.grants(name).await?;
            match upstream.get(name) {
                _ if user.id == own => may_manage = granted.may_manage_users(),
                Some(it) if it.is_active => {
                    grants.push((user, Some(up.grants(name).await?), granted))
                }
                _ if !user.is_active => {}
                inactive => grants.push((user, inactive.map(|_| Grants(None)), granted)),
            }
        }
        if grants.is_empty() {
            return Ok(());
        }
        // After the grants, so that an id which they name is unused only if it was deleted.
        let mirrors = Mirrors { own: self.names, others: self.others, moving: self.moving };
        let places = Places::new(&mirrors, &up.catalog().await?, &down.catalog().await?);
        let mut local = Vec::new();
        for (UserInfo { name, .. }, original, granted) in grants {
            match &original {
                // Deactivating a user upstream stops its clients, which are about to move here.
                Some(none) if upstream.get(name).is_some_and(|it| !it.is_active) => {
                    let user = User { name, places: &places, upstream: none };
                    user.compare(&granted, self.options.sync_permissions, report);
                }
                Some(upstream) => {
                    let user = User { name, places: &places, upstream };
                    self.user(down, (&user, granted), may_manage, report).await?;
                }
                None if reads_copies(&places, &granted) => local.push(format!("{name:?}")),
                None => {}
            }
        }
        if !local.is_empty() {
            let names = list(&local, ", ");
            let detail = format!("the users {names} can read copies, and do not exist upstream");
            report.warn(kind::USERS_ONLY_AT_DESTINATION, detail);
        }
        Ok(())
    }

    async fn user(
        &self,
        down: &mut Peer<'_>,
        (user, granted): (&User<'_>, Grants),
        may_manage: bool,
        report: &mut Readiness,
    ) -> Result<(), Error> {
        let (name, syncs) = (user.name, self.options.sync_permissions);
        let wanted = syncs.then(|| user.translate(&granted)).filter(|it| *it != granted);
        let Some(wanted) = wanted else {
            user.compare(&granted, syncs, report);
            return Ok(());
        };
        let changed = match self.mode {
            _ if !may_manage => Err(down.lacking("manage_users")),
            Mode::Apply(is_allowed) if is_allowed() => {
                let call = Call::SetGrants { user: name.into(), grants: wanted.clone() };
                down.call(call, "manage_users").await.map(|_| {
                    let source = &*self.plan.key;
                    tracing::info!(source, "gave user {name:?} upstream's permissions");
                })
            }
            Mode::Apply(_) | Mode::Dry => Ok(()),
        };
        match changed {
            Ok(()) => user.compare(&wanted, true, report),
            Err(Error::Refused(_, why)) => {
                let detail = format!("the permissions of user {name:?} cannot be synced: {why}");
                report.obstacle(kind::PERMISSIONS, detail);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

impl Peer<'_> {
    /// The streams that the patterns for whole streams may select.
    async fn selected_streams(&mut self, names: &Names) -> Result<Vec<StreamInfo>, Error> {
        let named = names.whole_streams().map(|it| it.pattern.stream.literal());
        let requests = match named.collect::<Option<BTreeSet<_>>>() {
            Some(named) => {
                named.into_iter().map(|it| Request::Stream { stream: it.into() }).collect()
            }
            None => vec![Request::Streams],
        };
        let mut streams = Vec::new();
        for request in requests {
            match self.call(Call::Plain(request), "read_streams").await {
                Ok(Answer::Plain(Reply::Streams(all))) => streams.extend(all),
                Ok(Answer::Plain(Reply::Stream(one))) => streams.extend(one),
                Ok(_) => return Err(self.unexpected()),
                Err(Error::Refused(error, _)) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(streams)
    }

    async fn catalog(&mut self) -> Result<Catalog, Error> {
        let mut catalog = Catalog::new();
        for (id, stream) in self.ids(None).await? {
            let topics = match self.ids(Some(&stream)).await {
                Err(Error::Refused(error, _)) if error.is_not_found() => continue,
                topics => topics?.into_iter().map(|(id, name)| (name, id)),
            };
            catalog.insert(stream, (id, topics.collect()));
        }
        Ok(catalog)
    }

    async fn ids(&mut self, stream: Option<&str>) -> Result<Ids, Error> {
        let call = stream.map_or(Call::StreamIds, |it| Call::TopicIds { stream: it.into() });
        match self.call(call, "read_streams").await? {
            Answer::Ids(ids) => Ok(ids),
            _ => Err(self.unexpected()),
        }
    }

    async fn users(&mut self) -> Result<BTreeMap<String, UserInfo>, Error> {
        match self.call(Call::Users, "read_users").await? {
            Answer::Users(users) => Ok(users.into_iter().map(|it| (it.name.clone(), it)).collect()),
            _ => Err(self.unexpected()),
        }
    }

    async fn grants(&mut self, user: &str) -> Result<Grants, Error> {
        match self.call(Call::Grants { user: user.into() }, "read_users").await? {
            Answer::Grants(grants) => Ok(grants.normalized()),
            _ => Err(self.unexpected()),
        }
    }

    async fn own_id(&mut self) -> Result<u32, Error> {
        match self.call(Call::OwnUser, "read_users").await? {
            Answer::UserId(id) => Ok(id),
            _ => Err(self.unexpected()),
        }
    }

    /// `needed` is the global permission that allows the call.
    async fn call(&mut self, call: Call, needed: &str) -> Result<Answer, Error> {
        let mut pauses = PAUSES_MS.into_iter();
        loop {
            let ending = match &call {
                Call::Plain(it) => {
                    self.link.ask_within(it, LIST_REPLY_LIMIT).await.map(Answer::Plain)
                }
                call => self.link.call(call).await,
            };
            let failed = |why: String| format!("cluster {}: {why}", self.key);
            let error = match ending {
                Ok(answer) => return Ok(answer),
                Err(RequestError::Failed(Failure::Refused(code))) => ServerError { code },
                Err(RequestError::Failed(why)) => {
                    return Err(Error::Failed(failed(why.to_string())));
                }
                Err(RequestError::Unreachable(why)) => {
                    return Err(Error::Failed(failed(why.to_string())));
                }
            };
            if error.is_unauthorized() {
                return Err(self.lacking(needed));
            } else if !error.is_passing() {
                return Err(Error::Refused(error, failed(error.to_string())));
            }
            let pause = pauses.next().ok_or_else(|| Error::Failed(failed(error.to_string())))?;
            monoio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    fn lacking(&self, needed: &str) -> Error {
        let why = format!("the user of cluster {} lacks the global permission {needed}", self.key);
        Error::Refused(ServerError { code: ServerError::UNAUTHORIZED }, why)
    }

    fn unexpected(&self) -> Error {
        Error::Failed(format!("cluster {}: a reply of another kind", self.key))
    }
}
