//! Reads how much memory and CPU time this process may use. A limit that cannot be read is treated
//! as absent.

use std::fs;
use std::path::{Component, Path};

use procfs::process::MountInfo;
use procfs::{FromRead, ProcessCGroups};

use crate::os::meminfo::{self, number_after};

/// The files of cgroup v2 and v1 that limit memory. Above `memory.high` a process is throttled.
const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// The resources of this process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Machine {
    /// The CPUs of the affinity mask, or the whole CPUs of the cgroup's quota if those are fewer.
    pub cpus: u16,
    /// Bytes of physical memory.
    pub ram: u64,
    /// The tightest memory limit of the cgroup and its ancestors, in bytes.
    pub memory_limit: u64,
}

impl Machine {
    pub fn read() -> Machine {
        let read =
            |path: &Path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let cpus = std::thread::available_parallelism().ok();
        Machine {
            cpus: cpus.and_then(|cpus| u16::try_from(cpus.get()).ok()).unwrap_or(u16::MAX),
            ram: meminfo::bytes("MemTotal:").unwrap_or(u64::MAX),
            memory_limit: memory_limit(read).unwrap_or(u64::MAX),
        }
    }

    /// Whether the daemon and the gateway pin their shards, given the CPUs of the affinity mask.
    ///
    /// A CPU quota that cannot keep all of these CPUs busy means that they are shared with other
    /// processes, as in most containers. Each process would choose the same first CPUs and leave
    /// the others idle, so the kernel places the threads instead.
    pub fn should_pin(self, allowed: &[u16]) -> bool {
        allowed.len() <= usize::from(self.cpus)
    }
}

/// `read` returns the text of a file, which is empty if the file is missing.
fn memory_limit(read: impl Fn(&Path) -> String) -> Option<u64> {
    let groups = ProcessCGroups::from_read(read(Path::new("/proc/self/cgroup")).as_bytes()).ok()?;
    let mounts = read(Path::new("/proc/self/mountinfo"));
    let mut limits = Vec::new();
    for mount in mounts.lines().filter_map(|line| MountInfo::from_line(line).ok()) {
        let Some(own) = own_group(&mount, &groups) else { continue };
        for dir in own.ancestors().map(|group| mount.mount_point.join(group)) {
            let limit = |name| read(&dir.join(name)).trim().parse::<u64>().ok();
            limits.extend(LIMIT_FILES.into_iter().filter_map(limit));
            // v1 also reports the limits of ancestors above the mount.
            let statistics = read(&dir.join("memory.stat"));
            limits.extend(number_after(&statistics, "hierarchical_memory_limit "));
        }
    }
    limits.into_iter().min()
}

/// The group of this process, relative to the mount point. `None` if the mount is no cgroup
/// hierarchy that can limit memory, or if the group is outside it.
fn own_group<'g>(mount: &MountInfo, groups: &'g ProcessCGroups) -> Option<&'g Path> {
    let own = groups.0.iter().find(|group| match mount.fs_type.as_str() {
        "cgroup2" => group.controllers.is_empty(),
        "cgroup" if mount.super_options.contains_key("memory") => {
            group.controllers.iter().any(|it| it == "memory")
        }
        _ => false,
    })?;
    let own = Path::new(&own.pathname).strip_prefix(&mount.root).ok()?;
    own.components().all(|part| matches!(part, Component::Normal(_))).then_some(own)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const V2: &str = "30 24 0:26 / /cg rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate";
    const V1: &str = "40 36 0:36 /docker/c /cg/memory rw - cgroup cgroup rw,memory\n\
                      41 36 0:37 /docker/c /cg/cpu rw - cgroup cgroup rw,cpu";

    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<u64> {
        let proc = [("/proc/self/cgroup", groups), ("/proc/self/mountinfo", mounts)];
        memory_limit(|path| {
            let file = proc.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| format!("{text}\n")).unwrap_or_default()
        })
    }

    #[test]
    fn the_tightest_limit_of_a_group_and_its_ancestors_counts() {
        let v2 = |files: &[(&str, &str)]| limit("0::/slice/unit", V2, files);
        assert_eq!(v2(&[("/cg/slice/unit/memory.max", "max")]), None);
        let own = ("/cg/slice/unit/memory.max", "900");
        assert_eq!(v2(&[own, ("/cg/slice/other/memory.max", "1")]), Some(900));
        assert_eq!(v2(&[own, ("/cg/slice/unit/memory.high", "800")]), Some(800));
        assert_eq!(v2(&[own, ("/cg/slice/memory.max", "700")]), Some(700));
    }

    #[test]
    fn a_container_sees_its_group_at_the_mount_point() {
        assert_eq!(limit("0::/", V2, &[("/cg/memory.max", "600")]), Some(600));
        let groups = "5:cpu:/other\n4:memory:/docker/c\n0::/";
        let own = ("/cg/memory/memory.limit_in_bytes", "500");
        assert_eq!(limit(groups, V1, &[own]), Some(500));
        let above = ("/cg/memory/memory.stat", "cache 1\nhierarchical_memory_limit 400");
        assert_eq!(limit(groups, V1, &[own, above]), Some(400));
    }

    #[test]
    fn the_limit_of_a_foreign_group_does_not_count() {
        assert_eq!(limit("0::/../other", V2, &[("/cg/memory.max", "1")]), None);
        assert_eq!(limit("4:memory:/else", V1, &[("/cg/memory/memory.limit_in_bytes", "1")]), None);
        assert_eq!(limit("", "", &[]), None);
    }

    #[test]
    fn shards_are_pinned_only_if_the_quota_covers_every_allowed_cpu() {
        let machine = Machine { cpus: 2, ram: 0, memory_limit: 0 };
        assert!(machine.should_pin(&[6, 7]));
        assert!(!machine.should_pin(&[5, 6, 7]));
    }

    #[test]
    fn the_memory_of_this_machine_is_found() {
        assert_eq!(number_after("MemFree: 1 kB\nMemTotal:   2048 kB", "MemTotal:"), Some(2048));
        assert!((1 << 20..u64::MAX).contains(&Machine::read().ram));
    }

    proptest! {
        #[test]
        fn any_text_yields_only_a_number_of_the_files(
            groups in "([0-9:/.é,\n]|memory){0,30}",
            mounts in "([0-9 /\n]| - |cgroup2?|memory){0,30}",
        ) {
            let found = limit(&groups, &format!("{mounts}\n{V2}"), &[("/cg/memory.max", "7")]);
            prop_assert!(matches!(found, None | Some(7)));
        }
    }
}
