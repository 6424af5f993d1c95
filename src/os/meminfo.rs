//! The memory of the host. procfs is not used, because it refuses the shortened `/proc/meminfo` of
//! some sandboxes.

/// A figure such as `MemTotal:`, in bytes.
pub(crate) fn bytes(label: &str) -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    number_after(&text, label).map(|kibibytes| kibibytes.saturating_mul(1024))
}

/// The number that follows `label` at the start of a line.
pub(crate) fn number_after(text: &str, label: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}
