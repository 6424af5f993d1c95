//! Keeps the number of waiting dead letters up to date, for each routed source that has a
//! dead-letter topic.
//!
//! The number is not stored. It follows from the topic and from the [`progress`] that the commands
//! `dead-letters replay` and `discard` record, so a restart and a command without a daemon cannot
//! make it wrong. A source is counted whether it runs, is paused, or runs on another member.

mod count;
pub(crate) mod progress;
pub(crate) mod runs;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use self::count::LetterCounter;
use self::progress::{FileStamp, ProgressFile};
use super::Control;
use super::mirror::discovery::is_same_cluster;
use crate::batch::{SourceKey, TopicName};
use crate::config::{ClusterPlan, Config, OnBadRecord};
use crate::iggy_client::admin::{AdminClient, ClusterAdmin};
use crate::os::notify::Latch;
use crate::status::dead_letters::LetterCount;

/// The pause between two rounds is this many times the duration of the first, within these limits.
const PAUSE_FACTOR: u32 = 9;
const MIN_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// How long a round may continue once its task is to end.
const REPLY_GRACE: Duration = Duration::from_millis(100);

/// The sources that write dead letters to this topic.
pub(crate) fn letter_writers<'c>(
    config: &'c Config,
    cluster: &ClusterPlan,
    topic: &TopicName,
) -> Vec<&'c SourceKey> {
    let mirrors = config.mirrors.iter().filter(|plan| {
        let policy = &plan.on_bad_record;
        matches!(policy, OnBadRecord::DeadLetter(own) if own == topic)
    });
    let routed = config.routed.iter().map(|plan| &plan.delivery);
    let routed = routed.filter(|plan| plan.routing.admission.dead_letter.as_ref() == Some(topic));
    let all = mirrors.map(|it| (&it.key, &it.to)).chain(routed.map(|it| (&it.key, &it.to)));
    all.filter(|(_, to)| is_same_cluster(to, cluster)).map(|(key, _)| key).collect()
}

#[derive(Default)]
pub(super) struct WaitingLetters {
    watches: RefCell<BTreeMap<SourceKey, Rc<LetterWatch>>>,
    running_tasks: Cell<usize>,
}

/// What the control thread shares with the task of one source.
struct LetterWatch {
    source: SourceKey,
    /// Every reload replaces it, upon which the task connects anew but keeps what it has read.
    target: RefCell<Rc<WatchedTopic>>,
    count: RefCell<Option<LetterCount>>,
    ending: Latch,
}

struct WatchedTopic {
    cluster: Arc<ClusterPlan>,
    topic: TopicName,
    /// The configuration has other sources that write to it.
    is_shared: bool,
}

impl WaitingLetters {
    /// Counts for the sources of `config` from now on.
    pub fn follow(&self, control: &Rc<Control>, config: &Config) {
        let mut former = self.watches.take();
        for plan in config.routed.iter().map(|plan| &plan.delivery) {
            let Some(topic) = plan.routing.admission.dead_letter.clone() else { continue };
            let is_shared = letter_writers(config, &plan.to, &topic).len() > 1;
            let target = Rc::new(WatchedTopic { cluster: plan.to.clone(), topic, is_shared });
            let watch = former.remove(&plan.key);
            let watch = watch.unwrap_or_else(|| LetterWatch::start(control, &plan.key, &target));
            watch.target.replace(target);
            self.watches.borrow_mut().insert(plan.key.clone(), watch);
        }
        former.values().for_each(|watch| watch.ending.set());
    }

    pub fn counts(&self) -> BTreeMap<SourceKey, LetterCount> {
        let watches = self.watches.borrow();
        let count = |it: &Rc<LetterWatch>| Some((it.source.clone(), it.count.borrow().clone()?));
        watches.values().filter_map(count).collect()
    }

    pub fn end(&self) {
        self.watches.borrow().values().for_each(|watch| watch.ending.set());
    }

    /// Whether a task may have a session to log out before the process ends.
    pub fn have_tasks(&self) -> bool {
        self.running_tasks.get() > 0
    }
}

impl LetterWatch {
    fn start(
        control: &Rc<Control>,
        source: &SourceKey,
        target: &Rc<WatchedTopic>,
    ) -> Rc<LetterWatch> {
        let watch = Rc::new(LetterWatch {
            source: source.clone(),
            target: RefCell::new(target.clone()),
            count: RefCell::default(),
            ending: Latch::default(),
        });
        let task = CountingTask {
            control: control.clone(),
            watch: watch.clone(),
            counter: LetterCounter::default(),
            file_stamp: None,
        };
        monoio::spawn(task.run());
        watch
    }
}

struct CountingTask {
    control: Rc<Control>,
    watch: Rc<LetterWatch>,
    counter: LetterCounter,
    /// That of the progress which `counter` has.
    file_stamp: Option<FileStamp>,
}

impl CountingTask {
    async fn run(mut self) {
        let control = self.control.clone();
        let watch = self.watch.clone();
        control.waiting_letters.running_tasks.update(|count| count + 1);
        while !watch.ending.is_set() {
            let target = watch.target.borrow().clone();
            let cluster = AdminClient::new(&target.cluster, &control.resolver);
            while !watch.ending.is_set() && Rc::ptr_eq(&target, &watch.target.borrow()) {
                let pause = watch.ending.within(REPLY_GRACE, self.round(&cluster, &target)).await;
                watch.ending.wait(pause.unwrap_or_default()).await;
            }
            cluster.close().await;
        }
        control.waiting_letters.running_tasks.update(|count| count - 1);
    }

    /// Renews the published count, and returns the pause before the next round.
    async fn round(&mut self, cluster: &AdminClient, target: &WatchedTopic) -> Duration {
        let began = self.control.clock.now().mono;
        let topic = &target.topic;
        let file_error = self.read_progress().err();
        cluster.set_outage(self.control.clusters.missing_majority(cluster.key()));
        let failure = self.counter.update(cluster, &self.watch.source, topic).await.err();
        // The source itself reports an outage.
        let refusal = failure.as_ref().filter(|error| !error.is_unavailable());
        let error = file_error.or(refusal.map(ToString::to_string));
        let mut count = self.counter.count(topic, target.is_shared);
        if failure.is_some() || error.is_some() {
            count = count.or_else(|| error.is_some().then(|| LetterCount::new(topic, 0)));
            count = count.map(|count| LetterCount { is_exact: false, error, ..count });
        }
        self.watch.count.replace(count);
        match refusal {
            Some(_) => MAX_PAUSE,
            None => {
                let took = self.control.clock.now().mono.since(began);
                (took * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)
            }
        }
    }

    /// Reads the file again if a command has replaced it.
    fn read_progress(&mut self) -> Result<(), String> {
        let dir = self.control.state_dir.access();
        let file = ProgressFile::new(&dir, &self.watch.source);
        let stamp = file.stamp();
        if stamp != self.file_stamp {
            self.counter.set_progress(file.read()?);
            self.file_stamp = stamp;
        }
        Ok(())
    }
}
