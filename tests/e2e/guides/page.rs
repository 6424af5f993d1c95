//! The fenced blocks of a guide, handed out once each and in order.

use std::collections::VecDeque;

/// The line before a block that no test can run. A reason follows.
const NOT_RUN: &str = "<!-- not run: ";

#[derive(Debug)]
pub struct Block {
    /// The nearest heading above it.
    pub heading: String,
    pub language: String,
    pub text: String,
}

/// The blocks of a page that are still to run.
pub struct Page(VecDeque<Block>);

impl Page {
    /// `docs/<name>.md`. Tests start in the package's directory.
    pub fn open(name: &str) -> Page {
        Page::parse(&std::fs::read_to_string(format!("docs/{name}.md")).expect("a guide"))
    }

    fn parse(markdown: &str) -> Page {
        let mut blocks = VecDeque::new();
        let mut heading = "";
        let mut previous = "";
        let mut lines = markdown.lines().map(str::trim_end);
        while let Some(line) = lines.next() {
            if let Some(language) = line.trim_start().strip_prefix("```") {
                let body = lines.by_ref().take_while(|line| line.trim_start() != "```");
                let text = body.flat_map(|line| [line, "\n"]).collect();
                if !previous.starts_with(NOT_RUN) {
                    let heading = heading.to_owned();
                    let language = language.to_owned();
                    blocks.push_back(Block { heading, language, text });
                }
            } else if line.starts_with('#') {
                heading = line.trim_start_matches(['#', ' ']);
            }
            previous = line;
        }
        Page(blocks)
    }

    /// The next block, which must be in this section.
    #[track_caller]
    pub fn take(&mut self, heading: &str) -> Block {
        let block = self.0.pop_front().unwrap_or_else(|| panic!("no block under {heading:?}"));
        assert_eq!(block.heading, heading, "no test runs this block:\n{}", block.text);
        block
    }

    /// The section of the next block.
    pub fn next_heading(&self) -> Option<String> {
        self.0.front().map(|block| block.heading.clone())
    }

    /// Whether the next block ends with the start of a daemon.
    pub fn starts_next(&self) -> bool {
        let last = self.0.front().and_then(|block| block.text.lines().last());
        last.is_some_and(|line| line.starts_with("tidegate run "))
    }

    /// Removes the blocks in this language, which are to be compared and not run.
    pub fn extract(&mut self, language: &str) -> Vec<String> {
        let (found, rest): (VecDeque<_>, _) =
            self.0.drain(..).partition(|block| block.language == language);
        self.0 = rest;
        found.into_iter().map(|block| block.text).collect()
    }

    /// The output that the page shows for the block that was taken last.
    pub fn take_output(&mut self) -> Option<String> {
        self.0.front().filter(|block| block.language == "text")?;
        self.0.pop_front().map(|block| block.text)
    }

    /// The blocks before this section, and the others.
    pub fn split(mut self, heading: &str) -> (Page, Page) {
        let at = self.0.iter().position(|block| block.heading == heading).expect("a section");
        let rest = self.0.split_off(at);
        (self, Page(rest))
    }

    #[track_caller]
    pub fn assert_all_ran(self) {
        assert!(
            self.0.is_empty(),
            "run these blocks, or put `{NOT_RUN}why -->` before: {:#?}",
            self.0
        );
    }
}

#[test]
#[should_panic(expected = "forgotten")]
fn a_block_that_is_neither_run_nor_marked_fails() {
    let mut page = Page::parse(
        "# A\n<!-- not run: needs root -->\n```sh\nmarked\n```\n```sh\n# first\n```\n\
         ```text\nshown\n```\n```sh\nforgotten\n```\n",
    );
    assert_eq!(page.take("A").text, "# first\n");
    assert_eq!(page.take_output().as_deref(), Some("shown\n"));
    assert_eq!(page.take_output(), None);
    page.assert_all_ran();
}
