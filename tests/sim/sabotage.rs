//! Tests the simulator itself: it must catch each planted bug.

use crate::sabotage::{Sabotage, choose};

use crate::sim::seeds::{self, Outcome};

/// Seeds within which each has to be caught.
const WITHIN: u64 = 2000;

/// The first seed that fails with this fault in the program, and why.
fn catch(sabotage: Sabotage) -> Option<(u64, String)> {
    (0..WITHIN).find_map(|seed| {
        choose(Some(sabotage));
        let outcome = seeds::attempt(seed);
        choose(None);
        match outcome {
            Outcome::Failed(why) => Some((seed, why)),
            Outcome::Passed(_) => None,
        }
    })
}

#[test]
fn every_broken_program_is_caught() {
    let caught = seeds::on_all_cores(Sabotage::ALL.len(), |number| {
        let sabotage = Sabotage::ALL[number];
        (sabotage, catch(sabotage))
    });
    let mut escaped = Vec::new();
    for (sabotage, catch) in caught {
        match catch {
            Some((seed, why)) => {
                let why = seeds::first_words(&why, 100);
                seeds::show(&format!("{:28} seed {seed:4}: {why}", format!("{sabotage:?}")));
            }
            None => escaped.push(sabotage),
        }
    }
    assert!(escaped.is_empty(), "not caught within {WITHIN} seeds: {escaped:?}");
}
