//! The checks of `[coordination]`: whether its files can be read, whether etcd answers, and whether
//! this configuration agrees with the members that are running.

use std::sync::Arc;

use crate::config::{Config, CoordinationPlan};
use crate::coordination::View;
use crate::coordination::store::Txn;
use crate::ops::finding::{Class, Finding};
use crate::workers::etcd::{EtcdClient, check_tls_files};

pub(super) fn findings(config: &Config, offline: bool) -> Vec<Finding> {
    let Some(plan) = &config.coordination else { return Vec::new() };
    if let Err(seen) = check_tls_files(plan) {
        let expected = "certificates and an unencrypted key, in PEM files";
        let advice = "correct the paths, and let this user read the files";
        return vec![Finding::new(Class::Config, "coordination.tls", seen, expected, advice)];
    }
    if offline {
        return Vec::new();
    }
    match inventory(plan) {
        Ok(view) => disagreements(config, &view),
        Err(finding) => vec![*finding],
    }
}

/// Reads the keys of the group, and finds out whether they may be written.
fn inventory(plan: &Arc<CoordinationPlan>) -> Result<View, Box<Finding>> {
    let prefix = plan.prefix();
    let refused = |seen: String, right: &str| Finding {
        class: Class::Peer,
        expected: format!("an etcd in which this daemon may {right} the keys below {prefix}"),
        ..Finding::note("coordination", seen)
    };
    let client = EtcdClient::connect(plan).map_err(|why| refused(why, "read"))?;
    let view = client.read().map_err(|why| refused(why, "read"))?;
    client.commit(Txn::trial()).map_err(|why| refused(why, "write"))?;
    Ok(view)
}

/// These are warnings, because every rolling change begins with one.
fn disagreements(config: &Config, view: &View) -> Vec<Finding> {
    let disagreement = |source: &str| {
        let (member, offer) = view.oldest_offer(source).filter(|_| config.is_shared(source))?;
        let seen = format!(
            "member {:?} ({}) has another configuration of this source or its clusters, so a \
             daemon with this file would not run it",
            member.profile.name, member.profile.home
        );
        (offer.digest != config.source_digest(source)).then(|| Finding {
            class: Class::Warning,
            expected: "the same configuration on every member".to_owned(),
            advice: "compare `tidegate config show` on both; a change applies once every member \
                     has it"
                .into(),
            ..Finding::note(format!("sources.{source}"), seen)
        })
    };
    config.sources().filter_map(|(source, _)| disagreement(source)).collect()
}
