//! Imports the state that a plug-in has saved under Iggy's connectors runtime, so that the plug-in
//! continues from the same position under Tidegate.

use super::{Position, wire};
use crate::config::{Abi, PluginPlan};
use crate::statefile::routed::Checkpoint;

/// The checkpoint from which the plug-in gets `bytes`, unchanged.
pub(crate) fn import(plan: &PluginPlan, bytes: &[u8]) -> Result<Checkpoint, String> {
    if plan.abi != Abi::Iggy {
        return Err("only a plug-in with abi = \"iggy\" can read a state of Iggy's".into());
    }
    wire::check_state(bytes)?;
    Ok(Position { state: Some(bytes.to_vec()), ..Position::default() }.checkpoint(plan.abi))
}
