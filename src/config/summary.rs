//! The part of a configuration that other programs may read.

use std::sync::Arc;

use super::{Config, ConfigError, ConfigErrors, Document, MirrorPlan, Secrets};

/// The mirrors of a valid configuration.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Summary {
    /// The sources that copy topics unchanged from one Iggy cluster to another, in key order.
    pub sources: Vec<Arc<MirrorPlan>>,
    /// Settings that are valid but probably unintended, with their location and advice.
    pub warnings: Vec<ConfigError>,
}

/// Validates a configuration as the daemon does, but leaves passwords and tokens unread.
/// `file_name` appears in errors only.
pub fn parse_without_credentials(
    text: &str,
    file_name: &str,
    secrets: &dyn Secrets,
) -> Result<Summary, ConfigErrors> {
    let Config { mirrors, warnings, .. } =
        super::read(&Document::new(text, file_name, secrets, false))?;
    Ok(Summary { sources: mirrors, warnings })
}
