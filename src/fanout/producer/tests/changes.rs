//! Limits and partition counts that the producer finds while it runs.

use super::*;

/// Answers what is due, as a server that closes the connection on a record above `most` bytes.
fn run_limited(world: &mut World, most: usize) {
    while let Some(ask) = world.producer.next(world.now) {
        let answer = match &ask.request {
            Request::Send { record, .. } if record.len() > most => Err(Failure::Lost),
            request => world.answer_to(request),
        };
        world.producer.answer(world.now, ask.token, answer, &mut world.rng);
    }
}

fn write_sized(world: &mut World, id: u128, bytes: usize) {
    let routed = route(
        &mut world.producer.router,
        &mut world.producer.destinations,
        &world.bound,
        &row(&[Some("a"), Some("s"), None]),
    );
    let Routed::Destination(dest, choice) = routed else { panic!("{routed:?}") };
    let label = Label { dest, choice, id, origin_us: 1_000 };
    assert_eq!(world.producer.add(label, copy_of(&vec![7; bytes], b"")), Ok(Written::Added));
}

#[test]
fn merged_and_single_groups_are_split_until_the_destination_takes_them() {
    for per_batch in [10, 800] {
        let mut world = World::new(&routed(""));
        for id in 1..=800 {
            write_sized(&mut world, id, 1000);
            if id % per_batch == 0 {
                world.producer.close(world.now);
            }
        }
        run_limited(&mut world, 100_000);
        assert_eq!(world.ids("s/a"), Vec::from_iter(1..=800));
        let producer = &world.producer;
        assert_eq!((producer.complete(), producer.pending_bytes()), (producer.batches(), 0));
        assert!(producer.describe_send_limit(world.now).is_some());
        assert_eq!(world.told().matches("sends are limited to").count(), 1);
    }
}

#[test]
fn a_message_above_the_limit_is_named_and_holds_only_what_follows_it() {
    let mut world = World::new(&routed(""));
    for (id, bytes) in [(1, 1000), (2, 300_000), (3, 1000)] {
        write_sized(&mut world, id, bytes);
    }
    world.producer.close(world.now);
    run_limited(&mut world, 100_000);
    assert_eq!((world.ids("s/a"), world.producer.complete()), (vec![1], 0));
    let named = world.producer.describe_refused_message().expect("a message");
    assert!(named.contains("id 2 for partition 0 of s/a"), "{named}");
    world.later(1);
    assert_eq!(
        (world.ids("s/a"), world.producer.describe_refused_message()),
        (vec![1, 2, 3], None)
    );
}

#[test]
fn added_partitions_are_used_once_the_earlier_messages_of_each_key_are_acked() {
    let mut world = World::new(&routed("partition_key_column = \"user\""));
    let write = |world: &mut World, first: u128| {
        for key in 0..20 {
            world.write(first + key, &[Some("a"), Some("s"), Some(&key.to_string())]);
        }
    };
    write(&mut world, 0);
    world.producer.close(world.now);
    world.run();
    world.topics.get_mut("s/a").unwrap().resize(4, Vec::new());
    // The lookup is answered under an open batch, whose send then fails once.
    write(&mut world, 100);
    world.producer.handle_timeout(world.now);
    world.run();
    write(&mut world, 200);
    world.producer.close(world.now);
    write(&mut world, 300);
    world.producer.close(world.now);
    let first = world.producer.next(world.now).expect("a send");
    assert!(world.producer.next(world.now).is_none(), "nothing overtakes it");
    world.producer.answer(world.now, first.token, Err(Failure::Lost), &mut world.rng);
    world.run();
    let logs = &world.topics["s/a"];
    assert_eq!(logs[0].iter().take_while(|id| **id < 300).count(), 60);
    assert!(logs.iter().all(|log| log.iter().any(|id| *id >= 300)), "{logs:?}");
    assert_eq!(world.ids("s/a").len(), 80);
    assert!(world.told().contains("s/a has 4 partitions now, it had 1"));
}
