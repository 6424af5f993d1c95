//! One `psql` session for several queries.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout};

use super::{SqlRows, rows};

/// A `psql` that keeps its transaction between calls.
pub struct Session {
    child: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    asked: u32,
}

impl Session {
    /// Its standard input and output are pipes.
    pub(super) fn new(mut child: Child) -> Session {
        let input = child.stdin.take().expect("piped");
        let output = BufReader::new(child.stdout.take().expect("piped"));
        Session { child, input: Some(input), output, asked: 0 }
    }

    /// Runs statements; their rows, when all are done.
    pub fn sql(&mut self, text: &str) -> SqlRows {
        self.begin(text);
        self.finish()
    }

    /// Starts statements without waiting: they may block on a lock.
    pub fn begin(&mut self, text: &str) {
        self.asked += 1;
        let question = format!("{text};\n\\echo {}\n", self.marker());
        let input = self.input.as_mut().expect("an open session");
        input.write_all(question.as_bytes()).and_then(|()| input.flush()).expect("psql listens");
    }

    /// Waits for what [`Session::begin`] started.
    pub fn finish(&mut self) -> SqlRows {
        let end = format!("{}\n", self.marker());
        let mut text = String::new();
        while !text.ends_with(&end) {
            let read = self.output.read_line(&mut text).expect("psql answers");
            assert!(read > 0, "the session ended: {text}");
        }
        text.truncate(text.len() - end.len());
        rows(&text)
    }

    fn marker(&self) -> String {
        format!("done-{}", self.asked)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        drop(self.input.take());
        // It may wait for a lock for ever.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
