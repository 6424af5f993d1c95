//! Finds the systemd service that runs this process, so that advice can name its commands.
#![allow(
    clippy::disallowed_methods,
    reason = "a read at the start and at a reload, off the shards"
)]

/// The name of the packaged unit, which is assumed if the control groups show no other.
const PACKAGED_UNIT: &str = "tidegate";

/// A service of systemd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Service {
    /// The unit's name without `.service`.
    pub unit: String,
    /// Whether a user's own manager runs it, which `systemctl --user` addresses.
    pub is_of_user: bool,
}

impl Service {
    /// `INVOCATION_ID` would prove nothing, because every descendant of a service inherits it.
    pub(super) fn of_this_process() -> Option<Service> {
        let is_main_process = std::env::var("SYSTEMD_EXEC_PID")
            .is_ok_and(|pid| pid.parse::<u32>() == Ok(std::process::id()));
        let groups = || std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        (is_main_process || std::env::var_os("NOTIFY_SOCKET").is_some())
            .then(|| Service::of_control_groups(&groups()))
    }

    /// `text` has the format of `/proc/self/cgroup`. The innermost service counts.
    fn of_control_groups(text: &str) -> Service {
        let units = || text.split(['/', '\n']).filter_map(|name| name.strip_suffix(".service"));
        let is_manager = |unit: &str| unit.starts_with("user@");
        let unit = units().rfind(|unit| !is_manager(unit));
        Service {
            unit: unit.unwrap_or(PACKAGED_UNIT).to_owned(),
            is_of_user: unit.is_some() && units().any(is_manager),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_is_the_innermost_service_or_else_the_packaged_one() {
        for (text, unit, is_of_user) in [
            ("0::/system.slice/copy.service\n", "copy", false),
            ("2:cpu:/\n1:name=systemd:/system.slice/tidegate@1.service\n", "tidegate@1", false),
            ("0::/user.slice/user@1000.service/app.slice/mine.service\n", "mine", true),
            ("0::/user.slice/user@1000.service/app.slice/shell.scope\n", "tidegate", false),
            ("", "tidegate", false),
        ] {
            let expected = Service { unit: unit.to_owned(), is_of_user };
            assert_eq!(Service::of_control_groups(text), expected, "{text}");
        }
    }
}
