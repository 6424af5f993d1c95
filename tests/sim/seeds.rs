//! Runs seeds on all cores and reports their coverage.

use std::any::Any;
use std::cell::Cell;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, Once};
use std::time::Instant;

use crate::sim::coverage::{Coverage, LEAST};
use crate::sim::run::{self, Figures};

/// The number of seeds, from 0 on, unless the environment gives one.
const SEEDS: u64 = 500;
/// A run of this many seeds from 0 on must try every fault in every state.
/// `scripts/soak coverage` runs them.
const COVERAGE_SEEDS: u64 = 30_000;

/// A number from the environment.
pub fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text:?} is not a number")))
}

pub enum Outcome {
    Passed(Figures),
    /// With these words.
    Failed(String),
}

thread_local! {
    static IS_ATTEMPT: Cell<bool> = const { Cell::new(false) };
}

/// Runs a seed without output.
pub fn attempt(seed: u64) -> Outcome {
    quietly(|| run::run(seed, false)).map_or_else(Outcome::Failed, Outcome::Passed)
}

/// Returns the words of a panic in place of printing them.
pub fn quietly<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let usual = take_hook();
        set_hook(Box::new(move |info| {
            if !IS_ATTEMPT.get() {
                usual(info);
            }
        }));
    });
    IS_ATTEMPT.set(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_ATTEMPT.set(false);
    result.map_err(|cause| words(&*cause))
}

fn words(cause: &dyn Any) -> String {
    let text = cause.downcast_ref::<String>().cloned();
    text.or_else(|| cause.downcast_ref::<&str>().map(|&text| text.into())).unwrap_or_default()
}

/// Runs one that has to pass; a failure names it and says how to see more.
pub fn run_one(seed: u64) -> Figures {
    match attempt(seed) {
        Outcome::Passed(figures) => figures,
        Outcome::Failed(why) => {
            panic!("{why}\nreplay it: SEED={seed} cargo test --lib every_seed")
        }
    }
}

/// What `work` makes of each number below `count`, in order.
pub fn on_all_cores<T: Send>(count: usize, work: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let done = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count {
                        return;
                    }
                    let result = work(number);
                    done.lock().expect("no failure under the lock").push((number, result));
                }
            });
        }
    });
    let mut done = done.into_inner().expect("no failure under the lock");
    done.sort_unstable_by_key(|(number, _)| *number);
    done.into_iter().map(|(_, result)| result).collect()
}

/// Runs the wanted ones among the first 2,000 seeds, or among those that the environment names.
pub fn run_those(is_wanted: impl Fn(u64) -> bool) {
    let first = variable("FIRST_SEED").unwrap_or(0);
    let seeds = (first..first + variable("SEEDS").unwrap_or(2000)).filter(|it| is_wanted(*it));
    let failed = seeds.filter_map(|seed| match attempt(seed) {
        Outcome::Failed(why) => Some((seed, first_words(&why, 200))),
        Outcome::Passed(_) => None,
    });
    assert_eq!(failed.collect::<Vec<_>>(), []);
}

/// Runs a trial with the seed `SEED`, or with `SEEDS` or `count` seeds from `FIRST_SEED` on.
pub fn run_trials(count: u64, run: fn(u64)) {
    if let Some(seed) = variable("SEED") {
        return run(seed);
    }
    let first = variable("FIRST_SEED").unwrap_or(0);
    let count = variable("SEEDS").unwrap_or(count) as usize;
    let outcomes = on_all_cores(count, |number| {
        let seed = first + number as u64;
        let why = quietly(|| run(seed)).err()?;
        Some(format!("SEED={seed}: {}", first_words(&why, 300)))
    });
    let failed: Vec<_> = outcomes.into_iter().flatten().collect();
    assert!(
        failed.is_empty(),
        "{} seeds failed:\n{}",
        failed.len(),
        failed[..failed.len().min(100)].join("\n")
    );
}

/// Runs CI's seeds, or those that the environment names, and checks their coverage.
pub fn run_all() {
    let first = variable("FIRST_SEED").unwrap_or(0);
    let count = variable("SEEDS").unwrap_or(SEEDS);
    let started = Instant::now();
    let number = usize::try_from(count).expect("a number of seeds");
    let outcomes = on_all_cores(number, |n| (first + n as u64, attempt(first + n as u64)));
    let took = started.elapsed().as_secs_f64();
    let mut steps = Vec::new();
    let mut faults = Vec::new();
    let mut failed = Vec::new();
    let mut coverage = Coverage::default();
    let mut listing = 0;
    let mut large = 0;
    for (seed, outcome) in outcomes {
        match outcome {
            Outcome::Passed(figures) => {
                steps.push(figures.steps);
                faults.push(figures.faults);
                listing += u64::from(figures.lists > 0);
                large += u64::from(figures.slots > 0);
                coverage.add(&figures.coverage);
            }
            Outcome::Failed(why) => {
                failed.push(format!("SEED={seed}: {}", first_words(&why, 400)));
            }
        }
    }
    show(&format!("{count} seeds in {took:.1} s: median of {} steps", median(&mut steps)));
    show(&format!("and {} faults; {} failed\n{coverage}", median(&mut faults), failed.len()));
    show(&format!("{listing} seeds listed topics, {large} used the buffer for large messages"));
    assert!(
        failed.is_empty(),
        "{} seeds failed; replay one: SEED=n cargo test --lib every_seed\n{}",
        failed.len(),
        failed.iter().take(SHOWN).cloned().collect::<Vec<_>>().join("\n")
    );
    assert!(median(&mut steps) >= 2000 && median(&mut faults) >= 3, "too little happens");
    if first == 0 && count >= COVERAGE_SEEDS {
        assert!(listing.min(large) >= LEAST, "too few seeds list topics or run short of room");
        let findings = coverage.findings();
        assert!(findings.is_empty(), "{}", findings.join("\n"));
    }
}

/// Prints past the test harness, which hides the output of passing tests.
pub fn show(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// The beginning of a message, in one line.
pub fn first_words(text: &str, most: usize) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").chars().take(most).collect()
}

/// Failed seeds that are shown.
const SHOWN: usize = 20;

fn median(all: &mut [u64]) -> u64 {
    all.sort_unstable();
    all.get(all.len() / 2).copied().unwrap_or_default()
}
