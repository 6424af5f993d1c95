//! The status of a shared source as a whole, such as the reason why it does not run on this member.

use crate::coordination::Obstacle;
use crate::status::group::GroupStatus;
use crate::status::reason::{self, Reason};

/// `obstacle` keeps the source from running on this member.
pub(super) fn of(
    source: &str,
    obstacle: Option<Obstacle>,
    group: &GroupStatus,
) -> Option<(Reason, String)> {
    let problem = group.problem.clone();
    Some(match (obstacle, problem) {
        (_, Some(why)) if !group.has_lease => (reason::COORDINATION_LOST, why),
        (_, Some(why)) => (reason::COORDINATION_FAILING, why),
        (Some(Obstacle::NotJoined), _) => (reason::JOINING, String::new()),
        (Some(Obstacle::New), _) => {
            (reason::JOINING, "waits for a member that may have saved state of the source".into())
        }
        (Some(Obstacle::Moving(home)), _) => {
            (reason::STATE_LOCKED, format!("the state is being moved between etcd and {home}"))
        }
        (Some(Obstacle::Locked(by)), _) => (reason::STATE_LOCKED, format!("held by {by}")),
        (Some(Obstacle::Disagrees(name)), _) => (
            reason::CONFIG_DISAGREES,
            format!("member {name} has offered the source for longer, with another configuration"),
        ),
        (Some(Obstacle::StateMissing), _) => (
            reason::SHARED_STATE_MISSING,
            format!("the source has run in a group, and group {:?} has no state of it", group.name),
        ),
        (Some(Obstacle::Unreadable(why)), _) => {
            (reason::STATE_UNREADABLE, format!("the source's header in etcd cannot be read: {why}"))
        }
        (None, None) => {
            let owners = group.owners(source);
            if owners.clone().any(|member| member.is_self) {
                return None;
            }
            let names: Vec<&str> = owners.map(|member| member.name.as_str()).collect();
            match names.is_empty() {
                true if group.unowned.iter().all(|it| it.source != source) => return None,
                true => (reason::JOINING, "waits for an owner".into()),
                false => (reason::STANDBY, format!("runs on {}", names.join(", "))),
            }
        }
    })
}

/// Logs a change of the members, or of the number of this member's units.
pub(super) fn log_change(old: &GroupStatus, new: &GroupStatus) {
    fn summary(group: &GroupStatus) -> (Vec<&str>, usize) {
        let own = group.members.iter().find(|member| member.is_self);
        (group.members.iter().map(|it| it.name.as_str()).collect(), own.map_or(0, |it| it.units))
    }
    let (members, units) = summary(new);
    if summary(old) != (members.clone(), units) {
        tracing::info!(group = new.name, ?members, units, "the group has changed");
    }
}
