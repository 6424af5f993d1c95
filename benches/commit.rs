//! Benchmarks the commit lane, which decides when the positions of a source's feeds are saved.

use std::time::Duration;

use divan::Bencher;
use tidegate::batch::FeedId;
use tidegate::internals::Lane;
use tidegate::time::Millis;

fn main() {
    divan::main();
}

/// One save: every partition marks the lane, and the save starts and finishes.
#[divan::bench(args = [1, 64, 1_024])]
fn save(bencher: Bencher<'_, '_>, feeds: u32) {
    let mut lane = Lane::new(Duration::ZERO, 0);
    let mut rng = fastrand::Rng::with_seed(1);
    let mut now = 0;
    bencher.bench_local(|| {
        (0..feeds).for_each(|_| lane.mark());
        lane.barrier();
        now += 1_000;
        let positions = || (0..feeds).map(|feed| (FeedId(feed), 7)).collect();
        let generation = lane.start(Millis(now), positions).expect("a barrier is due");
        lane.finished(Millis(now), generation, true, &mut rng)
    });
}
