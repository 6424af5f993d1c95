//! Formats the members of a group of daemons and what each one owns, for `tidegate status`.
//!
//! The members write these texts to etcd themselves, so every text and list is cut to a limit.

use indicatif::HumanCount;

use super::model::{Group, Member, Owned, Text, Units};
use super::tables::TextTable;

const MAX_MEMBERS: usize = 100;
/// The topics and routed sources that are listed for one owner.
const MAX_ROWS_PER_OWNER: usize = 10;
const MAX_RANGES: usize = 12;
const MAX_CELL_CHARS: usize = 80;

impl Group {
    pub fn own(&self) -> Option<&Member> {
        self.members.iter().find(|member| member.is_self)
    }

    /// The lines above the members.
    pub fn heading(&self, is_partial: bool) -> String {
        let Group { name, member, .. } = self;
        let scope = if is_partial { "only the units that it owns" } else { "all members" };
        let mut text = format!("member {member} of group {name}: states and figures count {scope}");
        if !self.has_lease {
            text.push_str("\n  it has no lease, so it runs no shared source and its lists are old");
        }
        text.extend(self.problem.iter().map(|problem| format!("\n  etcd: {problem}")));
        text
    }

    fn by_name(&self) -> Vec<&Member> {
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_by(|a, b| a.name.cmp(&b.name));
        members
    }

    pub fn members(&self) -> TextTable {
        let row = |it: &Member| {
            let differs: Vec<&str> = it.disagrees.iter().map(|source| &**source).collect();
            let notes = [
                it.is_self.then(|| "this member".to_owned()),
                it.is_leaving.then(|| "leaving".to_owned()),
                (!differs.is_empty()).then(|| format!("disagrees on {}", differs.join(", "))),
            ];
            let notes = Vec::from_iter(notes.into_iter().flatten()).join("; ");
            let units = it.units.to_string();
            let admin = it.admin.as_deref().unwrap_or("-");
            [&*it.name, &*units, &*it.version, admin, &*it.home, &*notes].map(cut).to_vec()
        };
        let mut rows: Vec<_> = self.by_name().into_iter().take(MAX_MEMBERS).map(row).collect();
        rows.extend(more(self.members.len(), MAX_MEMBERS).map(|text| vec![text]));
        TextTable { head: &["MEMBER", "UNITS", "VERSION", "ADMIN", "HOME", "NOTE"], rows }
    }

    /// Who owns the units of one source, or of all. Those without an owner come first.
    pub fn owners(&self, only: Option<&Text>) -> TextTable {
        let members = self.by_name().into_iter().take(MAX_MEMBERS);
        let owners = members.map(|member| (&*member.name, &member.owns));
        let is_shown = |it: &&Owned| only.is_none_or(|key| *key == it.source);
        let mut rows = Vec::new();
        for (owner, owns) in [("(none)", &self.unowned)].into_iter().chain(owners) {
            let owns: Vec<&Owned> = owns.iter().filter(is_shown).collect();
            rows.extend(owns.iter().take(MAX_ROWS_PER_OWNER).map(|it| {
                let partitions = match &it.topic {
                    Some(topic) => format!("{}: {}", cut(topic), ranges(&it.partitions)),
                    None => "-".to_owned(),
                };
                vec![cut(owner), cut(&it.source), partitions]
            }));
            rows.extend(more(owns.len(), MAX_ROWS_PER_OWNER).map(|text| vec![cut(owner), text]));
        }
        TextTable { head: &["OWNER", "SOURCE", "PARTITIONS"], rows }
    }
}

impl Member {
    pub fn owned<'a>(&'a self, source: &'a Text) -> impl Iterator<Item = &'a Owned> {
        self.owns.iter().filter(move |it| it.source == *source)
    }

    /// Its name, and its admin address as it has announced it.
    pub fn label(&self) -> String {
        match &self.admin {
            Some(admin) => format!("{} (admin {})", cut(&self.name), cut(admin)),
            None => format!("{} (no admin interface)", cut(&self.name)),
        }
    }
}

impl Units {
    /// The source has units, and none of them is on the member that reports.
    pub fn is_elsewhere(self) -> bool {
        self.owned == 0 && self.total > 0
    }
}

fn more(count: usize, shown: usize) -> Option<String> {
    (count > shown).then(|| format!("and {} more", HumanCount((count - shown) as u64)))
}

fn cut(text: &str) -> String {
    match text.char_indices().nth(MAX_CELL_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// `0-3, 7, 9-10`.
fn ranges(partitions: &[u32]) -> String {
    let runs = || partitions.chunk_by(|a, b| a.checked_add(1) == Some(*b));
    let shown = runs().take(MAX_RANGES).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    let text = shown.collect::<Vec<_>>().join(", ");
    match more(partitions.len(), runs().take(MAX_RANGES).map(<[u32]>::len).sum()) {
        Some(more) => format!("{text} {more}"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::report::table;

    #[test]
    fn partitions_are_shown_as_ranges() {
        assert_eq!(ranges(&[0, 1, 2, 3, 7, 9, 10, u32::MAX]), "0-3, 7, 9-10, 4294967295");
        let odd = Vec::from_iter((1..4096).step_by(2));
        assert!(ranges(&odd).ends_with("21, 23 and 2,036 more"), "{}", ranges(&odd));
    }

    #[test]
    fn a_large_group_with_hostile_texts_stays_short_and_printable() {
        let hostile = format!("\u{1b}[2J\n\u{202e}{}", "é".repeat(5_000));
        let partitions = Vec::from_iter((0..100).step_by(2));
        let units = json!({"source": "orders", "topic": hostile, "partitions": partitions});
        let member = json!({
            "name": hostile, "home": hostile, "admin": hostile, "version": hostile,
            "disagrees": [hostile], "units": 1_000, "owns": vec![units; 20],
        });
        let member: Member = serde_json::from_value(member).unwrap();
        let mut members = vec![member];
        members.resize_with(500, || Member { name: "z".to_owned().into(), ..Member::default() });
        let group = Group { members, ..Group::default() };
        for (shown, last, rows) in
            [(group.members(), "and 400 more", 101), (group.owners(None), "and 10 more", 11)]
        {
            let text = table(shown.head, &shown.rows);
            assert_eq!(text.lines().count(), 1 + rows);
            assert!(text.trim_end().ends_with(last), "{text}");
            assert!(text.lines().all(|it| it.chars().count() < 450), "{text}");
            assert!(!text.contains(['\u{1b}', '\u{202e}']));
        }
    }
}
