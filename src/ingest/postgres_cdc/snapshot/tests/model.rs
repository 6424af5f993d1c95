//! A seeded model of a snapshot under writes, late visibility, cut chunks and crashes. A replay
//! must equal the table, and no snapshot row may follow a newer change of its key.

use std::collections::{BTreeMap, VecDeque};

use super::{Change, Millis, Queue, Snapshots, Verdict, Window, begun, key};

const KEYS: usize = 9;
const LIMIT: usize = 3;

/// The number of the last write of a row, and that of its TOAST value.
type Values = (usize, Option<usize>);

/// A transaction of one change. Its id is its index in the log, plus one.
#[derive(Clone, Copy)]
struct Write {
    from: Option<usize>,
    to: Option<usize>,
    keeps_toast: bool,
    is_visible: bool,
}

impl Write {
    fn apply(&self, table: &mut BTreeMap<usize, Values>, number: usize) {
        let old = self.from.and_then(|id| table.remove(&id));
        let toast = if self.keeps_toast { old.and_then(|old| old.1) } else { Some(number) };
        table.extend(self.to.map(|id| (id, (number, toast))));
    }
}

struct Chunk {
    watermark: usize,
    rows: VecDeque<(usize, Values)>,
    is_last: bool,
    /// For a chunk of keys: their number, and those whose rows were sent.
    keys: Option<(usize, Vec<Vec<u8>>)>,
}

/// A rule that a run leaves out, to show that the model notices.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Omitted {
    Writers,
    Moves,
    Rereads,
}

struct Model {
    omitted: Option<Omitted>,
    table: BTreeMap<usize, Values>,
    log: Vec<Write>,
    queue: Queue,
    id: u64,
    window: Option<Window>,
    chunk: Option<Chunk>,
    /// The writes that the stream has delivered, and that number at the end of each open batch.
    position: usize,
    batches: VecDeque<(u64, usize)>,
    next_batch: u64,
    saved: (usize, Snapshots),
    /// The consumer, which drops repeated changes by their ids.
    replay: BTreeMap<usize, Values>,
    consumed: usize,
    newest: [usize; KEYS],
    has_gone_back: bool,
}

impl Model {
    fn new(omitted: Option<Omitted>) -> Model {
        let (queue, id) = begun();
        Model {
            omitted,
            table: (0..KEYS).filter(|id| id % 3 > 0).map(|id| (id, (0, Some(0)))).collect(),
            log: Vec::new(),
            saved: (0, queue.checkpoint()),
            queue,
            id,
            window: None,
            chunk: None,
            position: 0,
            batches: VecDeque::new(),
            next_batch: 0,
            replay: BTreeMap::new(),
            consumed: 0,
            newest: [0; KEYS],
            has_gone_back: false,
        }
    }

    fn invisible(&self) -> Vec<usize> {
        (1..=self.log.len()).filter(|xid| !self.log[xid - 1].is_visible).collect()
    }

    /// Commits a write, which locks its keys until it is visible.
    fn write(&mut self, rng: &mut fastrand::Rng) {
        let (one, other) = (rng.usize(..KEYS), rng.usize(..KEYS));
        let (from, to) = match (self.table.contains_key(&one), rng.u8(..4)) {
            (false, _) => (None, Some(one)),
            (true, 0) => (Some(one), None),
            (true, 1) if !self.table.contains_key(&other) => (Some(one), Some(other)),
            (true, _) => (Some(one), Some(one)),
        };
        let is_own = |id: Option<usize>| id.is_some() && (id == from || id == to);
        if !self.log.iter().any(|it| !it.is_visible && (is_own(it.from) || is_own(it.to))) {
            let keeps_toast = from.and(to).is_some() && rng.bool();
            self.log.push(Write { from, to, keeps_toast, is_visible: false });
        }
    }

    fn reveal(&mut self, rng: &mut fastrand::Rng) {
        if let Some(xid) = rng.choice(self.invisible()) {
            self.log[xid - 1].is_visible = true;
            self.log[xid - 1].apply(&mut self.table, xid);
        }
    }

    fn deliver(&mut self) {
        let Some(write) = self.log.get(self.position).copied() else { return };
        self.position += 1;
        let change = Change {
            xid: self.position as u32,
            key: write.to.or(write.from).map(key).unwrap(),
            old_key: write
                .from
                .filter(|id| write.to.is_some_and(|to| to != *id))
                .map_or(vec![], key),
            is_partial: write.keeps_toast,
        };
        self.window.iter_mut().for_each(|window| window.record(&change));
        if change.needs_reread() && self.queue.has_begun() && self.omitted != Some(Omitted::Moves) {
            assert!(self.queue.reread(self.id, &change.key));
        }
        if self.position > self.consumed {
            self.consumed = self.position;
            write.apply(&mut self.replay, self.position);
            write.from.into_iter().chain(write.to).for_each(|id| self.newest[id] = self.position);
        }
    }

    fn begin_chunk(&mut self) {
        let invisible = self.invisible();
        let Some(entry) = self.queue.get(self.id).filter(|it| it.is_under_way()) else { return };
        let window = self.window.get_or_insert_with(|| {
            let mut window = Window::default();
            let writers = invisible.iter().filter(|_| self.omitted != Some(Omitted::Writers));
            window.set_writers(writers.map(|xid| *xid as u32).collect());
            window
        });
        let xmax = self.log.iter().rposition(|it| it.is_visible).map_or(1, |index| index + 2);
        let running = invisible.iter().filter(|xid| **xid < xmax).map(|xid| format!("{xid},"));
        window.set_visibility(format!("0:{xmax}:{}", running.collect::<String>()).parse().unwrap());
        if window.awaited_writer().is_some() {
            return;
        }
        let cursor = entry.cursor();
        let rows = self.table.iter().map(|(id, it)| (*id, *it));
        let rows: VecDeque<_> = match cursor.rereads.is_empty() {
            true => rows.filter(|(id, _)| key(*id) > cursor.after).take(LIMIT).collect(),
            false => rows.filter(|(id, _)| cursor.rereads.contains(&key(*id))).collect(),
        };
        let keys = Some((cursor.rereads.len(), Vec::new())).filter(|(count, _)| *count > 0);
        let is_last = keys.is_none() && rows.len() < LIMIT;
        self.chunk = Some(Chunk { watermark: self.log.len(), rows, is_last, keys });
    }

    fn read(&mut self) {
        let Some(chunk) = &mut self.chunk else { return self.begin_chunk() };
        if self.position < chunk.watermark {
            return;
        }
        let cursor = self.queue.get(self.id).unwrap().advance();
        let Some((id, values)) = chunk.rows.pop_front() else {
            cursor.is_at_end |= chunk.is_last;
            if let Some((count, sent)) = chunk.keys.take() {
                self.window.as_ref().unwrap().settle(&mut cursor.rereads, count, &sent);
            }
            self.chunk = None;
            return;
        };
        match (self.window.as_ref().unwrap().validate(&key(id)), &mut chunk.keys) {
            (Verdict::Send, keys) => {
                keys.iter_mut().for_each(|(_, sent)| sent.push(key(id)));
                self.has_gone_back |= values.0 < self.newest[id];
                self.replay.insert(id, values);
            }
            (Verdict::Skip, _) | (Verdict::Reread, Some(_)) => {}
            _ if self.omitted == Some(Omitted::Rereads) => {}
            (Verdict::Reread, None) => cursor.rereads.push(key(id)),
        }
        if chunk.keys.is_none() {
            cursor.after = key(id);
        }
    }

    fn seal(&mut self) {
        self.queue.sealed(self.next_batch);
        self.batches.push_back((self.next_batch, self.position));
        self.next_batch += 1;
    }

    fn ack(&mut self) {
        if let Some((batch, position)) = self.batches.pop_front() {
            self.queue.acked(batch + 1);
            self.saved = (position, self.queue.checkpoint());
        }
    }

    fn crash(&mut self) {
        self.window = None;
        self.chunk = None;
        self.position = self.saved.0;
        self.batches.clear();
        self.queue = Queue::new(self.saved.1.clone(), true, |_, _| true);
        self.id = self.queue.next(Millis(0)).map_or(0, |entry| entry.id);
    }

    /// Returns whether the guarantees have held.
    fn run(mut self, seed: u64) -> bool {
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..rng.usize(..150) {
            match rng.u8(..40) {
                0..8 => self.write(&mut rng),
                8..14 => self.reveal(&mut rng),
                14..24 => self.deliver(),
                24..34 => self.read(),
                34..36 => self.seal(),
                36..38 => self.ack(),
                38 => (self.window, self.chunk) = (None, None),
                _ => self.crash(),
            }
        }
        for _ in 0..self.log.len() + 60 {
            self.reveal(&mut rng);
            self.deliver();
            self.read();
        }
        assert!(!self.queue.has_begun(), "seed {seed}: the snapshot does not end");
        self.replay == self.table && !self.has_gone_back
    }
}

#[test]
fn a_replay_equals_the_table_and_never_goes_back() {
    for seed in 0..2_000 {
        assert!(Model::new(None).run(seed), "seed {seed}");
    }
}

#[test]
fn each_rule_is_needed() {
    for omitted in [Omitted::Writers, Omitted::Moves, Omitted::Rereads] {
        assert!(!(0..2_000).all(|seed| Model::new(Some(omitted)).run(seed)), "{omitted:?}");
    }
}
