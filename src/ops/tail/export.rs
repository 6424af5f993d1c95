//! Words the `tidegate tail` command that saves the messages which a loss report lists.

use twox_hash::XxHash32;

use crate::batch::TopicName;
use crate::config::Config;
use crate::config::iggy_connectors::{risk_flags, unmarked};
use crate::status::advice::shell_word;

/// The most characters of a topic's name that become part of a file's name.
const MAX_NAME_CHARS: usize = 120;

/// Words the commands that read from one cluster.
#[derive(Debug, Default)]
pub(crate) struct ExportCommand {
    cluster: String,
    /// The option that names the configuration, with a leading space.
    config_option: String,
}

impl ExportCommand {
    pub fn new(config: &Config, cluster: &str) -> ExportCommand {
        let config_option = config.file.as_deref().map(|file| {
            let flag = if config.is_translated() { "--iggy-connectors" } else { "--config" };
            let path = unmarked(file).unwrap_or(file).display().to_string();
            format!(" {flag} {}{}", shell_word(&path), risk_flags(file))
        });
        ExportCommand {
            cluster: cluster.to_owned(),
            config_option: config_option.unwrap_or_default(),
        }
    }

    /// The command for the offsets from `start` up to `end`, or up to the partition's end if `end`
    /// is unknown. It writes a file in the working directory, whose name is unique to the range. It
    /// appends, so that running it again after the messages are gone does not empty the file.
    pub fn line(&self, topic: &TopicName, partition: u32, start: u64, end: Option<u64>) -> String {
        let ExportCommand { cluster, config_option } = self;
        let last = end.map(|end| end.saturating_sub(1));
        let to_offset = last.map(|last| format!(" --to-offset {last}")).unwrap_or_default();
        let options = format!(
            "--partition {partition} --from-offset {start}{to_offset} --json{config_option}"
        );
        let topic_word = shell_word(&topic.to_string());
        let names = format!("{} {topic_word}", shell_word(cluster));
        let arguments = match cluster.starts_with('-') || topic.stream.starts_with('-') {
            true => format!("{options} -- {names}"),
            false => format!("{names} {options}"),
        };
        let last = last.map_or("end".to_owned(), |last| last.to_string());
        let file = format!("{cluster}.{}.{partition}.{start}-{last}.jsonl", file_name_part(topic));
        format!("tidegate tail {arguments} >> {}", shell_word(&file))
    }
}

/// `stream.topic`. A name that has to be simplified gets a hash, so that topics share no file.
fn file_name_part(topic: &TopicName) -> String {
    let name = topic.to_string();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-');
    let simple: String =
        name.chars().take(MAX_NAME_CHARS).map(|c| if is_plain(c) { c } else { '.' }).collect();
    match simple.len() == name.len() && simple.matches('.').count() == 1 {
        true => simple,
        false => format!("{simple}.{:08x}", XxHash32::oneshot(0, name.as_bytes())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_its_range_and_quotes_the_topic() {
        let east = ExportCommand { cluster: "east".into(), ..ExportCommand::default() };
        assert_eq!(
            east.line(&TopicName::new("shop", "orders"), 2, 100, Some(107)),
            "tidegate tail east shop/orders --partition 2 --from-offset 100 --to-offset 106 --json \
             >> east.shop.orders.2.100-106.jsonl"
        );
        let odd = east.line(&TopicName::new("-s", "a $(b)"), 0, 5, None);
        assert!(odd.contains("--from-offset 5 --json -- east '-s/a $(b)' >> east.-s.a"), "{odd}");
        let [one, other] = [("a.b", "c"), ("a", "b.c")].map(|name| TopicName::new(name.0, name.1));
        assert_ne!(file_name_part(&one), file_name_part(&other));
    }
}
