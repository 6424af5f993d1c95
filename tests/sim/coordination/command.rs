//! A state command: it locks a source, waits until no unit has an owner, and edits the records.

use super::oracle;
use super::world::World;
use crate::batch::SourceKey;
use crate::coordination::store::{LeaseId, Write};
use crate::coordination::{Header, Key};

pub struct Command {
    source: SourceKey,
    lease: LeaseId,
}

impl Command {
    /// `None` if the source has no complete state, or is locked.
    pub fn lock(world: &mut World, source: &SourceKey) -> Option<Command> {
        let header = oracle::header(&world.etcd, source).filter(|it| it.moving.is_none())?;
        let lock = Key::Lock(source.clone());
        let lease = LeaseId(world.rng.i64(1..));
        if world.etcd.stored(&lock).is_some() || world.now < world.etcd_down_until {
            return None;
        }
        let header = Header { edits: header.edits + 1, ..header };
        world.etcd.grant(world.now, lease, world.habits.lease);
        world.etcd.write(vec![
            Write::Put(lock, "a command".into(), Some(lease)),
            Write::Put(Key::Source(source.clone()), header.encode(), None),
        ]);
        Some(Command { source: source.clone(), lease })
    }

    /// Returns whether the command has ended. It resets the source, or rebuilds its positions.
    pub fn poll(&self, world: &mut World) -> bool {
        let Command { source, lease } = self;
        if world.now < world.etcd_down_until {
            return false;
        }
        if !world.etcd.renew(world.now, *lease) {
            return true;
        }
        let mut units = Vec::new();
        for (key, _) in world.etcd.keys() {
            match key {
                Key::Owner(unit) if unit.source == *source => return false,
                Key::State(unit) if unit.source == *source => units.push(unit.clone()),
                _ => {}
            }
        }
        let runs =
            world.senders().flat_map(|host| host.feeds.keys()).any(|it| it.source == *source);
        assert!(!runs, "{source} runs during an edit");
        let is_reset = world.rng.bool();
        world.story.tell(|| format!("a command edits {source}; reset: {is_reset}"));
        if is_reset {
            world.oracle.handle_reset(source);
        }
        for unit in units {
            let rebuilt = oracle::stored(&world.etcd, &unit).unwrap_or_default().changed(true);
            let (value, key) = (rebuilt.record(&unit).encode(), Key::State(unit));
            let write = if is_reset { Write::Delete(key) } else { Write::Put(key, value, None) };
            world.etcd.write(vec![write]);
        }
        world.etcd.revoke(*lease);
        true
    }
}
