//! Runs a fuzz target on its seeds and on mutations of them.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs};

use super::mutate;

/// The largest input that is made.
const LARGEST: usize = 1 << 16;

fn number(name: &str) -> Option<u64> {
    env::var(name).ok().and_then(|text| text.parse().ok())
}

/// Calls the target, and leaves the input behind if it panics.
pub fn call((name, target): (&str, impl Fn(&[u8])), input: &[u8], told: &str) {
    let Err(panic) = catch_unwind(AssertUnwindSafe(|| target(input))) else { return };
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let path = root.join(format!("target/fuzz/{name}-{}", std::process::id()));
    let written =
        fs::create_dir_all(root.join("target/fuzz")).and_then(|()| fs::write(&path, input));
    eprintln!("{name}: {told} breaks a promise; the input is {} ({written:?})", path.display());
    resume_unwind(panic);
}

/// `time` applies unless the environment sets another.
pub fn run((name, target): (&str, impl Fn(&[u8])), seeds: &[Vec<u8>], time: Duration) {
    if env::var("TIDEGATE_FUZZ_TARGET").is_ok_and(|only| only != name) {
        return;
    }
    let seed = number("TIDEGATE_SEED").unwrap_or(20_240_229);
    let time = number("TIDEGATE_FUZZ_SECONDS").map_or(time, Duration::from_secs);
    for (nth, input) in seeds.iter().enumerate() {
        call((name, &target), input, &format!("seed {nth}"));
    }
    let mut rng = fastrand::Rng::with_seed(seed);
    let begun = Instant::now();
    let mut runs = 0_u64;
    while begun.elapsed() < time {
        let mut input = seeds[rng.usize(..seeds.len())].clone();
        mutate::damage(&mut rng, &mut input, seeds);
        input.truncate(LARGEST);
        call((name, &target), &input, &format!("TIDEGATE_SEED={seed}, input {runs}"));
        runs += 1;
    }
    eprintln!("{name}: {} recordings, {runs} damaged ones", seeds.len());
    assert!(runs > 20, "{name} is too slow to find anything: {runs} inputs");
}

/// Writes what `cargo fuzz` begins with.
pub fn write_corpus(name: &str, seeds: &[Vec<u8>]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(".fuzz/corpus").join(name);
    fs::create_dir_all(&folder).expect("a folder");
    for (nth, seed) in seeds.iter().enumerate() {
        fs::write(folder.join(format!("seed-{nth}")), seed).expect("a file");
    }
}
