//! A source of `kind = "file"` in every fifth seed, with writers that rotate their logs.
//!
//! Every line must arrive, in the order of its log, and always under the same id. A file that was
//! read twice, such as a copy, would show as a second id.

use std::collections::HashMap;

use crate::ingest::file::tests::saved_offset;
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};

use crate::sim::daemon::Daemon;
use crate::sim::file_system::FileSystem;
use crate::sim::scenario::WEST;
use crate::sim::world::World;

pub const KEY: &str = "logs";
pub const TOPIC: (&str, &str) = ("files", "lines");
/// The first bytes of a line, which no other line begins with.
const LABEL_BYTES: usize = 12;
/// How long a writer may go on with a renamed file, or take from a copy to the truncation, ms.
const ROTATION: u64 = 1_000;

/// The content of a log from one rotation to the next.
struct Generation {
    log: usize,
    name: String,
    bytes: Vec<u8>,
    /// The label of each line, the offset of its end, and whether it came after the rotation.
    lines: Vec<(Vec<u8>, u64, bool)>,
    rotated_at: Option<u64>,
    is_renamed: bool,
}

pub struct Logs {
    /// The source's `[sources.…]` table.
    pub config: String,
    rng: fastrand::Rng,
    files: FileSystem,
    /// The glob matches rotated files too.
    matches_all: bool,
    generations: Vec<Generation>,
    /// The end of a line that is half written, and its generation.
    unfinished: Option<(usize, Vec<u8>)>,
    /// The log that is copied and not truncated yet.
    copied: Option<usize>,
    acts_left: u32,
    act_at: u64,
    written: usize,
    /// The id and the rank of each label at the destination.
    arrived: HashMap<Vec<u8>, (u128, usize)>,
    read: u64,
    /// The checkpoint that was checked last.
    checked: Vec<u8>,
}

impl Logs {
    /// Draws from a generator of its own, so that the other seeds keep their stories.
    pub fn of(seed: u64) -> Option<Logs> {
        let mut rng = (seed % 5 == 3).then(|| fastrand::Rng::with_seed(!seed))?;
        let matches_all = rng.bool();
        let (stream, topic) = TOPIC;
        let config = format!(
            "[sources.{KEY}]\nkind = \"file\"\nto = \"west\"\nstream = {stream:?}\n\
             topic = {topic:?}\npaths = [\"/logs/*.log{}\"]\npoll_interval = \"{}ms\"\n\
             rotate_wait = \"5s\"\nmax_batch_bytes = \"4KiB\"\nretry_interval = \"50ms\"\n\
             max_retry_interval = \"1s\"\n",
            if matches_all { "*" } else { "" },
            rng.u32(200..900),
        );
        let mut logs = Logs {
            config,
            files: FileSystem::new(rng.bool()),
            acts_left: rng.u32(10..120),
            rng,
            matches_all,
            generations: Vec::new(),
            unfinished: None,
            copied: None,
            act_at: 0,
            written: 0,
            arrived: HashMap::new(),
            read: 0,
            checked: Vec::new(),
        };
        for log in 0..logs.rng.usize(1..4) {
            logs.files.create(&name_of(log), b"");
            logs.begin(log);
        }
        Some(logs)
    }

    pub fn reboot(&mut self) {
        self.files.reboot(self.rng.u8(0..4) == 0);
    }

    /// Lets the writers catch up, also with the time without a daemon, and plays the worker.
    pub fn turn(&mut self, world: &mut World, daemon: &mut Daemon) {
        let is_ours = |request: &mut WorkerRequest| matches!(request, WorkerRequest::File(_));
        // An earlier request is that of a feed that has been removed.
        let request = daemon.worker_requests.extract_if(.., is_ours).last();
        self.check(world);
        while self.act_at <= world.agenda.now() && !self.is_written() {
            self.act(world);
            self.act_at += self.rng.u64(0..ROTATION / 2);
        }
        let Some(WorkerRequest::File(request)) = request else { return };
        // Files also change between a scan and a read, and between two reads.
        while self.rng.u8(0..4) == 0 && !self.is_written() {
            self.act(world);
        }
        let event = self.files.answer(request, |name| self.matches_all || name.ends_with(".log"));
        daemon.send_from_worker(KEY, WorkerEvent::File(event));
    }

    pub fn is_at_rest(&self) -> bool {
        self.is_written() && self.arrived.len() == self.written
    }

    fn is_written(&self) -> bool {
        self.acts_left == 0 && self.unfinished.is_none() && self.copied.is_none()
    }

    fn act(&mut self, world: &mut World) {
        if let Some((at, rest)) = self.unfinished.take() {
            return self.files.append(&self.generations[at].name, &rest);
        }
        if let Some(log) = self.copied.take() {
            world.story.tell(|| format!("{} is truncated", name_of(log)));
            self.files.truncate(&name_of(log));
            self.begin(log);
            // It may grow past its old size before the next scan.
            let count = self.rng.u32(0..30);
            return self.write(self.generations.len() - 1, count);
        }
        self.acts_left -= 1;
        let now = world.agenda.now();
        let at = self.rng.usize(0..self.generations.len());
        let Generation { log, name, bytes, lines, rotated_at, is_renamed } = &self.generations[at];
        let is_delivered = lines.iter().all(|(label, ..)| self.arrived.contains_key(label));
        // Siblings from before the first save count as older than the first start. With a glob
        // that matches rotated files, their order is only known once their heads are saved.
        let is_known = match self.matches_all {
            true => saved_offset_of(&self.checked, bytes).is_some(),
            false => !self.checked.is_empty() && !bytes.is_empty(),
        };
        match (*rotated_at, self.rng.u8(0..3)) {
            (None, 0) if is_known => self.rotate(world, at),
            (Some(then), 0) if now - then > ROTATION && !name.ends_with(".gz") => {
                let archive = format!("{name}.gz");
                world.story.tell(|| format!("{name} is compressed"));
                self.files.compress(name, &archive, self.rng.bool());
                self.generations[at].name = archive;
            }
            (Some(then), _) if now - then > ROTATION && is_delivered => {
                world.story.tell(|| format!("{name} is deleted"));
                self.files.delete(name);
                self.generations.remove(at);
            }
            (Some(then), _) if now - then <= ROTATION && *is_renamed => {
                self.write(at, 2);
            }
            _ => {
                let is_current = |it: &Generation| it.log == *log && it.rotated_at.is_none();
                let at = self.generations.iter().position(is_current).expect("a current one");
                let count = self.rng.u32(1..15);
                self.write(at, count);
            }
        }
    }

    fn rotate(&mut self, world: &mut World, at: usize) {
        let old = &mut self.generations[at];
        let is_copy = self.rng.bool();
        let log = old.log;
        let how = if is_copy { "copied" } else { "renamed" };
        old.name = format!("{}-{}", name_of(log), 20260999 - self.acts_left);
        old.is_renamed = !is_copy;
        old.rotated_at = Some(world.agenda.now());
        world.story.tell(|| format!("{} is {how} with {} bytes", old.name, old.bytes.len()));
        if is_copy {
            self.files.create(&old.name, &old.bytes);
            self.copied = Some(log);
        } else {
            self.files.rename(&name_of(log), &old.name);
            self.files.create(&name_of(log), b"");
            self.begin(log);
        }
    }

    fn begin(&mut self, log: usize) {
        let name = name_of(log);
        let bytes = Vec::new();
        let lines = Vec::new();
        let rotated_at = None;
        let is_renamed = false;
        self.generations.push(Generation { log, name, bytes, lines, rotated_at, is_renamed });
    }

    fn write(&mut self, at: usize, count: u32) {
        let file = &mut self.generations[at];
        let start = file.bytes.len();
        for _ in 0..count {
            let label = format!("{:07}:{:03} ", self.written, file.log).into_bytes();
            let size = if self.rng.u16(0..400) == 0 { 300_000 } else { 200 };
            file.bytes.extend(&label);
            file.bytes.resize(file.bytes.len() + self.rng.usize(0..size), b'x');
            file.bytes.extend([&b"\n"[..], b"\r\n", b"\n\n"][self.rng.usize(0..3)]);
            let end = file.bytes.len() as u64;
            file.lines.push((label, end, file.rotated_at.is_some()));
            self.written += 1;
        }
        let is_cut = file.rotated_at.is_none() && self.rng.u8(0..4) == 0;
        let cut = if is_cut { self.rng.usize(start..=file.bytes.len()) } else { file.bytes.len() };
        self.files.append(&file.name, &file.bytes[start..cut]);
        self.unfinished = is_cut.then(|| (at, file.bytes[cut..].to_vec()));
    }

    /// Reads the destination. I1: every line below a saved offset is there.
    fn check(&mut self, world: &mut World) {
        let before = self.arrived.len();
        self.read = world.clusters[WEST].read_from(TOPIC, 0, self.read, |id, payload| {
            let (label, text) = payload.split_at(LABEL_BYTES);
            assert!(text.iter().all(|byte| *byte == b'x'), "{:?}", payload.escape_ascii());
            let rank = self.arrived.len();
            let first = self.arrived.entry(label.into()).or_insert((id, rank)).0;
            assert_eq!(first, id, "line {} has two ids", label.escape_ascii());
        });
        if self.arrived.len() > before {
            self.check_order();
        }
        let Some(saved) = world.disk.checkpoint(KEY).map(|it| &it.checkpoint.bytes) else { return };
        if *saved == self.checked {
            return;
        }
        self.checked.clone_from(saved);
        for file in &self.generations {
            let offset = saved_offset_of(saved, &file.bytes).unwrap_or(0);
            let mut below = file.lines.iter().take_while(|(_, end, _)| *end <= offset);
            let lost = below.find(|(label, ..)| !self.arrived.contains_key(label));
            assert!(
                lost.is_none(),
                "I1: {offset} of {} is saved, and a line is missing",
                file.name
            );
        }
    }

    /// The lines that were written to a log before each rotation arrive in order.
    fn check_order(&self) {
        let mut last: HashMap<usize, usize> = HashMap::new();
        for file in &self.generations {
            for (label, ..) in file.lines.iter().filter(|(.., is_late)| !is_late) {
                let rank = self.arrived.get(label).map_or(usize::MAX, |(_, rank)| *rank);
                let before = last.insert(file.log, rank).unwrap_or(0);
                let label = label.escape_ascii();
                assert!(before <= rank, "line {label} of {} came early", file.name);
            }
        }
    }
}

fn name_of(log: usize) -> String {
    format!("{log}.log")
}

fn saved_offset_of(checkpoint: &[u8], content: &[u8]) -> Option<u64> {
    (!checkpoint.is_empty()).then(|| saved_offset(checkpoint, content, LABEL_BYTES))?
}
