//! Decides whether an existing replication slot is the capture's own.
//!
//! The default name of a slot follows from the source's key, so a copy of the configuration finds
//! the slot of the original. Reading it would consume the changes that the original has not read.
//!
//! A slot exists before its first position can be saved. A capture therefore saves a *claim* before
//! it creates the slot, and so recognizes the slot after a crash between the two steps. If the
//! server refuses the creation, the capture withdraws the claim by saving the system identifier 0.

use super::SetupSettings;
use crate::config::{CaptureSettings, Risk};
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::fix::Fix;
use crate::statefile::CaptureState;

/// What the configuration and the saved state say about the owner of the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotOwnership {
    /// The capture has read the slot, or the operator has assigned the slot to it.
    Own,
    /// The capture has begun to create the slot in the cluster with this system identifier.
    ClaimedIn(u64),
    /// Nothing ties the slot to the capture.
    Unproven,
}

impl SlotOwnership {
    /// `was_reset` says whether a reset has replaced an earlier entry of the capture.
    pub(crate) fn of(
        plan: &CaptureSettings,
        saved: Option<&CaptureState>,
        was_reset: bool,
    ) -> SlotOwnership {
        match saved {
            _ if plan.may_adopt_slot || was_reset => SlotOwnership::Own,
            Some(entry) if entry.has_position() => SlotOwnership::Own,
            Some(claim) if claim.system_id != 0 => SlotOwnership::ClaimedIn(claim.system_id),
            Some(_) | None => SlotOwnership::Unproven,
        }
    }
}

/// Refuses the slot that exists in the cluster `system_id`, unless it is the capture's own.
pub(super) fn foreign_slot(options: &SetupSettings, system_id: u64) -> Option<Finding> {
    let is_own = match options.ownership {
        SlotOwnership::Own => true,
        SlotOwnership::ClaimedIn(claimed) => claimed == system_id,
        SlotOwnership::Unproven => false,
    };
    if is_own || options.is_imported {
        return None;
    }
    let name = &options.slot;
    let found = format!(
        "slot {name:?} exists although this source has no saved state, so it may belong to another \
         daemon, which would lose every change that this one reads"
    );
    let separate = "to capture beside that daemon, set `slot` in [sources.<source>] to a name that \
                    no slot has";
    let adopt =
        format!("if no other daemon needs the slot, set `slot = {name:?}` in [sources.<source>]");
    let risk = Risk::ForeignSlot;
    let fix = Fix::setting(separate).or(Fix::setting(adopt)).or(risk.acceptance());
    let wanted = "a slot that this source has created, or that `slot` names";
    Some(Finding::refusal(risk.code(), found, wanted, fix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, SystemSecrets};
    use crate::statefile::StateFile;
    use crate::statefile::format::decode;

    #[test]
    fn a_saved_claim_counts_until_it_is_withdrawn() {
        let text = "[daemon]\nstate_dir = '/tmp/unused'\n\
                    [clusters.w]\naddresses = ['localhost:1']\ntoken = 't'\n\
                    [sources.s]\nkind = 'postgres_cdc'\nto = 'w'\nstream = 's'\ntopic = 't'\n\
                    connection = 'host=/run user=u'\ntables = ['s.t']";
        let config = Config::parse(text, "t.toml", &SystemSecrets).unwrap();
        let plan = config.routed[0].capture().unwrap();
        for (system_id, expected) in
            [(7, SlotOwnership::ClaimedIn(7)), (0, SlotOwnership::Unproven)]
        {
            let claim = CaptureState {
                slot: "slot".into(),
                database: "shop".into(),
                decoder: "pgoutput".into(),
                system_id,
                timeline: 1,
                ..CaptureState::default()
            };
            let file = StateFile {
                source: "s".into(),
                shard: 0,
                generation: 1,
                saved_at: 1,
                feeds: Vec::new(),
                captures: vec![claim],
                opaque_entries: Vec::new(),
                snapshots: Vec::new(),
            };
            let read = decode(&file.encode(), "s.0.state").unwrap();
            assert_eq!(read, file);
            assert_eq!(SlotOwnership::of(plan, read.captures.first(), false), expected);
        }
    }
}
