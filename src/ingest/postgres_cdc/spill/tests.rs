//! Tests spilling transactions to an in-memory file and reading them back.

use super::*;
use proptest::prelude::*;

/// Files in memory.
#[derive(Default)]
struct Disk(std::collections::HashMap<u32, Vec<u8>>);

impl Disk {
    fn perform(&mut self, spill: Option<Spill>) {
        match spill {
            Some(Spill::Append { xid, offset, bytes }) => {
                let file = self.0.entry(xid).or_default();
                assert_eq!(file.len() as u64, offset, "appends are contiguous");
                file.extend(bytes);
            }
            Some(Spill::Drop { xid }) => drop(self.0.remove(&xid).expect("a file")),
            Some(Spill::Read { .. }) => panic!("nothing is read while writing"),
            None => {}
        }
    }

    fn read(&self, spill: &Spill) -> &[u8] {
        let Spill::Read { xid, offset, length } = spill else { panic!("{spill:?}") };
        &self.0[xid][*offset as usize..*offset as usize + length]
    }

    fn replay(&self, mut replay: Replay) -> Result<Vec<Vec<u8>>, SpillError> {
        let mut messages = Vec::new();
        loop {
            match replay.step()? {
                ReplayStep::Message(range) => messages.push(replay.bytes()[range].to_vec()),
                ReplayStep::Read(read) => {
                    assert_eq!(replay.step()?, ReplayStep::Read(read.clone()), "asks again");
                    replay.chunk(self.read(&read))?;
                }
                ReplayStep::End => return Ok(messages),
            }
        }
    }
}

#[test]
fn what_comes_back_is_counted_and_a_large_message_leaves_no_large_buffer() {
    let mut spool = Spool::new(0);
    let mut disk = Disk::default();
    disk.perform(spool.append(1, &message(1, 20 * BODY)).unwrap());
    for n in 2..40 {
        disk.perform(spool.append(1, &message(n, BODY / 2)).unwrap());
    }
    assert!(spool.open[&1].tail.capacity() <= 4 * CHUNK);
    let mut replay = spool.take(1);
    let mut most = 0;
    let mut messages = 0;
    loop {
        assert!(replay.in_memory() >= replay.left());
        most = most.max(replay.in_memory());
        match replay.step().unwrap() {
            ReplayStep::Message(_) => messages += 1,
            ReplayStep::Read(read) => replay.chunk(disk.read(&read)).unwrap(),
            ReplayStep::End => break,
        }
    }
    assert_eq!(messages, 39);
    assert!((20 * BODY..50 * BODY).contains(&most), "{most}");
    assert!(replay.in_memory() <= 4 * CHUNK, "{}", replay.in_memory());
}

fn message(n: usize, length: usize) -> Vec<u8> {
    (0..length).map(|at| (n * 31 + at) as u8).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn messages_come_back_as_they_were_whatever_their_sizes(
        sizes in prop::collection::vec((0u32..4, prop_oneof![
            8 => 0usize..3_000, 2 => BODY - 8..BODY + 8, 1 => 2 * BODY..3 * BODY + 9,
        ]), 0..40),
        memory in prop_oneof![Just(0), Just(50_000), Just(usize::MAX)],
    ) {
        let mut spool = Spool::new(memory);
        let mut disk = Disk::default();
        let mut expected = vec![Vec::new(); 4];
        for (n, (xid, size)) in sizes.iter().enumerate() {
            let message = message(n, *size);
            disk.perform(spool.append(*xid, &message).unwrap());
            expected[*xid as usize].push(message);
            prop_assert!(spool.in_memory() <= memory);
            prop_assert!(spool.in_memory() < 4 * BODY);
        }
        for (xid, expected) in expected.into_iter().enumerate() {
            let replay = spool.take(xid as u32);
            prop_assert_eq!(disk.replay(replay).unwrap(), expected);
        }
        prop_assert_eq!((spool.in_memory(), spool.len()), (0, 0));
    }
}

#[test]
fn a_chunk_is_frozen() {
    let mut file = Vec::new();
    put_chunk(&mut file, 0x0102_0304, 5, b"body");
    assert_eq!(file.len(), CHUNK);
    assert_eq!(&file[..24], b"TGSP\x04\x03\x02\x01\x05\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0");
    assert_eq!(&file[32..38], b"body\0\0");
    let sum = u64::from_le_bytes(file[24..32].try_into().unwrap());
    assert_eq!(sum, checksum(file[..32].first_chunk().unwrap(), b"body"));
}

fn two_chunks() -> (Spool, Disk) {
    let mut spool = Spool::new(usize::MAX);
    let mut disk = Disk::default();
    disk.perform(spool.append(7, &message(1, 2 * BODY)).unwrap());
    disk.perform(spool.append(8, &message(2, 2 * BODY)).unwrap());
    (spool, disk)
}

#[test]
fn every_kind_of_damage_is_noticed_and_named() {
    type Change = fn(&mut Disk);
    let changes: [(&str, Change); 8] = [
        ("magic", |disk| disk.0.get_mut(&7).unwrap()[0] ^= 1),
        ("zero", |disk| disk.0.get_mut(&7).unwrap()[20] ^= 1),
        ("checksum", |disk| disk.0.get_mut(&7).unwrap()[24] ^= 1),
        ("checksum", |disk| disk.0.get_mut(&7).unwrap()[CHUNK - 1] ^= 1),
        ("length of the body", |disk| disk.0.get_mut(&7).unwrap()[19] ^= 0x80),
        ("number", |disk| disk.0.get_mut(&7).unwrap().rotate_left(CHUNK)),
        ("magic", |disk| disk.0.get_mut(&7).unwrap()[CHUNK..].fill(0)),
        ("transaction", |disk| {
            let other = disk.0[&8].clone();
            disk.0.insert(7, other);
        }),
    ];
    for (expected, change) in changes {
        let (mut spool, mut disk) = two_chunks();
        change(&mut disk);
        let error = disk.replay(spool.take(7)).expect_err(expected);
        assert!(
            matches!(error, SpillError::Damaged { xid: 7, what, .. } if what == expected),
            "{expected}: {error}"
        );
        assert!(error.to_string().contains("read again from the server"));
    }
    let (mut spool, _) = two_chunks();
    let mut replay = spool.take(7);
    assert!(replay.chunk(&[0; 100]).is_err());
}

#[test]
fn an_aborted_transaction_leaves_nothing() {
    let (mut spool, mut disk) = two_chunks();
    disk.perform(spool.abort(7, 7).unwrap());
    assert_eq!(spool.abort(7, 7).unwrap(), None, "known no more");
    assert_eq!(disk.replay(spool.take(7)).unwrap(), Vec::<Vec<u8>>::new());
    assert_eq!(spool.clear(), [8]);
    assert_eq!((spool.in_memory(), disk.0.len()), (0, 1));
}

#[test]
fn too_many_open_transactions_are_refused_with_a_way_out() {
    let mut spool = Spool::new(usize::MAX);
    for xid in 0..MAX_OPEN as u32 {
        spool.begin(xid).unwrap();
    }
    spool.begin(0).unwrap();
    let error = spool.begin(u32::MAX).unwrap_err();
    assert!(error.to_string().contains("streaming = \"off\""), "{error}");
}

#[test]
fn a_large_message_between_small_ones_comes_back_in_a_window_of_its_size() {
    // The length field lies before, across and after the end of a chunk.
    for before in [1, BODY - 8, BODY - 6, BODY - 4] {
        let large = (0..LARGE + 5 * BODY).map(|n| (n % 251) as u8).collect();
        let messages = [vec![1; before], large, vec![2; BODY], vec![3]];
        let mut spool = Spool::new(1 << 20);
        let mut file = Vec::new();
        for message in &messages {
            if let Some(Spill::Append { bytes, .. }) = spool.append(9, message).unwrap() {
                file.extend(bytes);
            }
        }
        let mut replay = spool.take(9);
        let mut back = Vec::new();
        let mut chunks = file.chunks(CHUNK);
        loop {
            match replay.step().unwrap() {
                ReplayStep::Message(range) => back.push(replay.bytes()[range].to_vec()),
                ReplayStep::Read(_) => replay.chunk(chunks.next().unwrap()).unwrap(),
                ReplayStep::End => break,
            }
            assert!(replay.window.capacity() <= messages[1].len() + CHUNK);
        }
        assert!(back == messages && spool.in_memory() == 0);
    }
}
