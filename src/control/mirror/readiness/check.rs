//! Reads the streams and users of both clusters, and makes the changes that the mirror allows.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use super::Names;
use super::id_map::{IdCatalog, IdMap, Mirrors};
use super::permissions::{User, reads_copies};
use crate::batch::TopicName;
use crate::config::MirrorPlan;
use crate::control::mirror::numeric_ids::{CreationTurn, IdScope};
use crate::iggy_client::admin::{
    AdminClient, AdminError, ClusterAdmin, side_by_side, try_side_by_side,
};
use crate::iggy_wire::grants::Grants;
use crate::iggy_wire::users::{Ids, UserInfo};
use crate::iggy_wire::{Reply, Request, ServerError, StreamInfo};
use crate::status::readiness::{ConcernKind, CutoverReadiness, list};

#[derive(Clone, Copy)]
pub(crate) enum Mode<'a> {
    /// Reports what would remain after the changes.
    Dry,
    /// Makes each change if the function still allows it.
    Apply(&'a dyn Fn() -> bool),
    /// Changes only the grants of new users, because the clients have moved.
    NewUsers,
}

/// One check of one mirror.
pub(crate) struct Check<'a> {
    pub plan: &'a MirrorPlan,
    pub names: &'a Names,
    /// The other mirrors that write to the same cluster.
    pub others: &'a [Names],
    /// The upstream topics whose clients move, unless all do.
    pub moving: Option<&'a BTreeSet<TopicName>>,
    pub mode: Mode<'a>,
    /// The upstream users, by name and creation time, that an earlier check has seen with all the
    /// rights of their namesakes at the destination.
    pub moved_users: &'a RefCell<BTreeSet<(String, u64)>>,
}

/// A request that has failed.
struct CheckError {
    error: AdminError,
    /// The global permission that allows the request.
    needed: &'static str,
}

impl CheckError {
    /// Marks the error of a request that needs this global permission.
    fn needing(needed: &'static str) -> impl Fn(AdminError) -> CheckError {
        move |error| CheckError { error, needed }
    }

    /// Whether the server has answered, and would answer the same again.
    fn is_refusal(&self) -> bool {
        self.error.refusal().is_some() && !self.error.is_unavailable()
    }

    fn why(&self) -> String {
        match self.error.refusal().is_some_and(ServerError::is_unauthorized) {
            true => lacking(&self.error.cluster, self.needed),
            false => self.error.to_string(),
        }
    }
}

/// A user of the destination with its grants.
struct UserGrants<'a> {
    name: &'a str,
    /// `None` if upstream does not have the user. An inactive user has no grants there.
    upstream: Option<Grants>,
    granted: Grants,
}

impl Check<'_> {
    /// The report, and whether both clusters have answered. The caller closes the connections.
    pub async fn run(&self, up: &AdminClient, down: &AdminClient) -> (CutoverReadiness, bool) {
        let mut report = CutoverReadiness::default();
        let mut done = self.streams(up, down, &mut report).await;
        if let Some(why) =
            done.as_ref().err().filter(|error| error.is_refusal()).map(CheckError::why)
        {
            report
                .warn(ConcernKind::StreamsMissing, format!("empty streams are not copied: {why}"));
            done = Ok(());
        }
        if done.is_ok() {
            done = self.users(up, down, &mut report).await;
        }
        match &done {
            Ok(()) => {}
            Err(error) if error.is_refusal() => {
                let detail = format!("users and permissions were not compared: {}", error.why());
                report.add(self.plan.sync_permissions, ConcernKind::PermissionsUnchecked, detail);
            }
            Err(error) => {
                let detail = format!("users cannot be compared: {}", error.why());
                report.obstacle(ConcernKind::CheckFailed, detail);
            }
        }
        let detail = "standalone consumers, which are not in a group, keep their offsets only if \
                      standalone_consumers names them, because Iggy cannot list them";
        report.warn(ConcernKind::StandaloneConsumers, detail.to_owned());
        (report, done.err().is_none_or(|error| error.is_refusal()))
    }

    /// Only creates the empty streams. A failure is left to the next attempt.
    pub(super) async fn copy_streams(&self, up: &AdminClient, down: &AdminClient) {
        let _ = self.streams(up, down, &mut CutoverReadiness::default()).await;
    }

    /// The mirror creates a stream with its first topic, so only those without any are missing.
    async fn streams(
        &self,
        up: &AdminClient,
        down: &AdminClient,
        report: &mut CutoverReadiness,
    ) -> Result<(), CheckError> {
        let names = self.names;
        let reading = CheckError::needing("read_streams");
        let mut empty = selected_streams(up, names).await.map_err(&reading)?;
        empty.retain(|it| it.topics == 0 && names.stream_copy_of(&it.name).is_some());
        if empty.is_empty() {
            return Ok(());
        }
        let there = ids(down, Request::StreamIds).await.map_err(reading)?;
        let there = there.into_iter().map(|(_, name)| name).collect();
        let missing = empty.iter().filter_map(|it| names.missing_stream(&it.name, &there));
        let limit = self.plan.selection.max_topics as usize;
        let (to_create, left): (Vec<_>, Vec<_>) = missing.partition(|stream| {
            self.plan.auto_create && empty.len() <= limit && stream.len() <= 255
        });
        if !to_create.is_empty() && self.may_change() {
            let mut turn = CreationTurn::begin(up, down).await;
            let created = self.create(&mut turn, to_create).await;
            let swept = turn.end(BTreeSet::new()).await;
            created.and(swept).map_err(CheckError::needing("manage_streams"))?;
        }
        let left: Vec<String> = left.iter().map(|stream| format!("{stream:?}")).collect();
        if !left.is_empty() {
            let why = "auto_create is off, they exceed max_topics, or a name is too long";
            let names = list(&left, ", ");
            let detail = format!("the destination lacks the empty streams {names}: {why}");
            report.warn(ConcernKind::StreamsMissing, detail);
        }
        Ok(())
    }

    fn may_change(&self) -> bool {
        matches!(self.mode, Mode::Apply(is_allowed) if is_allowed())
    }

    async fn create(
        &self,
        turn: &mut CreationTurn<'_, AdminClient>,
        streams: Vec<String>,
    ) -> Result<(), AdminError> {
        turn.list([IdScope::Streams].into()).await?;
        let call = |name: String| {
            ((IdScope::Streams, name.as_str().into()), IdScope::Streams.creation(name.into()))
        };
        for ((_, stream), answer) in turn.create(&streams.into_iter().map(call).collect()).await {
            answer.map_err(|error| AdminError::new(&self.plan.to.key, error))?;
            tracing::info!(source = &*self.plan.key, "created the empty stream {stream:?}");
        }
        Ok(())
    }

    async fn users(
        &self,
        up: &AdminClient,
        down: &AdminClient,
        report: &mut CutoverReadiness,
    ) -> Result<(), CheckError> {
        let reading = CheckError::needing("read_users");
        let (upstream, here) = monoio::join!(users(up), users(down));
        let upstream = upstream.map_err(&reading)?;
        let mut here = here.map_err(&reading)?;
        let is_missing =
            |it: &&UserInfo| it.is_active && here.get(&it.name).is_none_or(|it| !it.is_active);
        for UserInfo { name, .. } in upstream.values().filter(is_missing) {
            let seen = format!("user {name:?} is missing or inactive at the destination");
            let fix = "create it there; passwords are not copied";
            report.add_about(false, ConcernKind::UsersMissing, name.clone(), seen).advise(fix);
        }
        here.retain(|name, it| !it.is_root() && !upstream.get(name).is_some_and(UserInfo::is_root));
        if here.is_empty() {
            return Ok(());
        }
        let (grants, may_manage) =
            read_grants([up, down], &upstream, &here).await.map_err(reading)?;
        if grants.is_empty() {
            return Ok(());
        }
        // After the grants, so that an id which they name is unused only if it was deleted.
        let mirrors = Mirrors { own: self.names, others: self.others, moving: self.moving };
        let (originals, copies) = monoio::join!(catalog(up), catalog(down));
        let reading = CheckError::needing("read_streams");
        let id_map =
            &IdMap::new(&mirrors, &originals.map_err(&reading)?, &copies.map_err(reading)?);
        let reports =
            side_by_side(&grants, async |UserGrants { name, upstream: original, granted }| {
                let mut report = CutoverReadiness::default();
                let Some(original) = original else { return Ok(report) };
                let mut user = User { name, id_map, upstream: original, follows_revocations: true };
                let accounts = [&upstream[*name], &here[*name]];
                user.follows_revocations = self.has_moved(&user, accounts, granted);
                // Deactivating a user upstream stops its clients, which are about to move here.
                if upstream.get(*name).is_some_and(|user| !user.is_active) {
                    user.compare(granted, self.plan.sync_permissions, &mut report);
                    return Ok(report);
                }
                self.user(down, &user, granted, may_manage).await
            });
        for part in reports.await {
            report.extend(part?);
        }
        let is_local =
            |user: &&UserGrants<'_>| user.upstream.is_none() && reads_copies(id_map, &user.granted);
        let local: Vec<_> =
            grants.iter().filter(is_local).map(|user| format!("{:?}", user.name)).collect();
        if !local.is_empty() {
            let names = list(&local, ", ");
            let detail = format!("the users {names} can read copies, and do not exist upstream");
            report.warn(ConcernKind::UsersOnlyAtDestination, detail);
        }
        Ok(())
    }

    /// Whether the user's rights at the destination are known to have been upstream's too. An
    /// account that is older than upstream's is the original, as after a failback. Its rights count
    /// as moved only once upstream has shown them all.
    fn has_moved(
        &self,
        user: &User<'_>,
        [upstream, here]: [&UserInfo; 2],
        granted: &Grants,
    ) -> bool {
        let key = (upstream.name.clone(), upstream.created_at);
        if here.created_at >= upstream.created_at || user.has_moved(granted) {
            self.moved_users.borrow_mut().insert(key.clone());
        }
        self.moved_users.borrow().contains(&key)
    }

    /// Syncs the permissions of one user if that is wanted, and reports what still differs.
    async fn user(
        &self,
        down: &AdminClient,
        user: &User<'_>,
        granted: &Grants,
        may_manage: bool,
    ) -> Result<CutoverReadiness, CheckError> {
        let name = user.name;
        let syncs = self.plan.sync_permissions;
        let mut report = CutoverReadiness::default();
        let is_after_move = matches!(self.mode, Mode::NewUsers);
        let is_due = syncs && (!is_after_move || user.is_new(granted));
        let wanted = is_due.then(|| user.translate(granted)).filter(|wanted| wanted != granted);
        let Some(wanted) = wanted else {
            user.compare(granted, syncs, &mut report);
            return Ok(report);
        };
        let mut refusal = (!may_manage).then(|| lacking(down.key(), "manage_users"));
        if may_manage && (is_after_move || self.may_change()) {
            let call = Request::SetGrants { user: name.into(), grants: wanted.clone() };
            let source = &*self.plan.key;
            match down.call(&call).await.map_err(CheckError::needing("manage_users")) {
                Ok(_) => tracing::info!(source, "gave user {name:?} upstream's permissions"),
                Err(error) if error.is_refusal() => refusal = Some(error.why()),
                Err(error) => return Err(error),
            }
        }
        match refusal {
            None => user.compare(&wanted, true, &mut report),
            Some(why) => {
                let detail = format!("the permissions of user {name:?} cannot be synced: {why}");
                report.obstacle(ConcernKind::Permissions, detail);
            }
        }
        Ok(report)
    }
}

/// The grants of the destination's users that matter to clients, and whether the mirror's own user
/// may change them. That user is left out, because it needs other rights here than upstream.
async fn read_grants<'a>(
    [up, down]: [&AdminClient; 2],
    upstream: &BTreeMap<String, UserInfo>,
    here: &'a BTreeMap<String, UserInfo>,
) -> Result<(Vec<UserGrants<'a>>, bool), AdminError> {
    let Reply::UserId(own) = down.call(&Request::OwnUser).await? else {
        return Err(AdminError::unexpected_reply(down.key()));
    };
    let may_manage = std::cell::Cell::new(true);
    let all = try_side_by_side(here, async |(name, user)| {
        let granted = grants(down, name).await?;
        let upstream = match upstream.get(name) {
            _ if user.id == own => {
                may_manage.set(granted.may_manage_users());
                return Ok(None);
            }
            Some(original) if original.is_active => Some(grants(up, name).await?),
            _ if !user.is_active => return Ok(None),
            inactive => inactive.map(|_| Grants(None)),
        };
        Ok(Some(UserGrants { name, upstream, granted }))
    });
    Ok((all.await?.into_iter().flatten().collect(), may_manage.get()))
}

/// The streams that the patterns for whole streams may select.
async fn selected_streams(
    cluster: &AdminClient,
    names: &Names,
) -> Result<Vec<StreamInfo>, AdminError> {
    let named = names.whole_streams().map(|include| include.pattern.stream.literal());
    let requests = match named.collect::<Option<BTreeSet<_>>>() {
        Some(named) => {
            named.into_iter().map(|name| Request::Stream { stream: name.into() }).collect()
        }
        None => vec![Request::Streams],
    };
    let streams = try_side_by_side(requests, async |request| match cluster.call(&request).await {
        Ok(Reply::Streams(all)) => Ok(all),
        Ok(Reply::Stream(one)) => Ok(Vec::from_iter(one)),
        Ok(_) => Err(AdminError::unexpected_reply(cluster.key())),
        Err(error) if error.is_not_found() => Ok(Vec::new()),
        Err(error) => Err(error),
    });
    Ok(streams.await?.into_iter().flatten().collect())
}

pub(crate) async fn catalog(cluster: &AdminClient) -> Result<IdCatalog, AdminError> {
    let streams =
        try_side_by_side(ids(cluster, Request::StreamIds).await?, async |(id, stream)| {
            let topics =
                match ids(cluster, Request::TopicIds { stream: stream.as_str().into() }).await {
                    Err(error) if error.is_not_found() => return Ok(None),
                    topics => topics?.into_iter().map(|(id, name)| (name, id)),
                };
            Ok(Some((stream, (id, topics.collect()))))
        });
    Ok(streams.await?.into_iter().flatten().collect())
}

async fn ids(cluster: &AdminClient, list: Request) -> Result<Ids, AdminError> {
    match cluster.call(&list).await? {
        Reply::Ids(ids) => Ok(ids),
        _ => Err(AdminError::unexpected_reply(cluster.key())),
    }
}

pub(crate) async fn users(cluster: &AdminClient) -> Result<BTreeMap<String, UserInfo>, AdminError> {
    match cluster.call(&Request::Users).await? {
        Reply::Users(users) => {
            Ok(users.into_iter().map(|user| (user.name.clone(), user)).collect())
        }
        _ => Err(AdminError::unexpected_reply(cluster.key())),
    }
}

pub(crate) async fn grants(cluster: &AdminClient, user: &str) -> Result<Grants, AdminError> {
    match cluster.call(&Request::Grants { user: user.into() }).await? {
        Reply::Grants(grants) => Ok(grants.normalized()),
        _ => Err(AdminError::unexpected_reply(cluster.key())),
    }
}

fn lacking(cluster: &str, needed: &str) -> String {
    format!("the user of cluster {cluster} lacks the global permission {needed}")
}
