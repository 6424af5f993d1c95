//! Holds alternative advice for the situations in which the default advice of a reason code does
//! not apply.

use super::*;

variants! {
    /// This and the next three are for an MQTT source.
    BROKER_UNREACHABLE = UPSTREAM_UNREACHABLE,
        "start the broker, and the daemon retries; or correct broker_url, protocol or client_id, \
         and <reload>";
    BROKER_LOGIN_REFUSED = LOGIN_REFUSED,
        "allow the client at the broker, and the daemon retries; or correct username and \
         password, and <reload>";
    BROKER_PROTOCOL_REFUSED = UPSTREAM_PROTOCOL,
        "give the source the protocol that the detail names, and <reload>";
    BROKER_TLS_FAILED = TLS_FAILED,
        "correct the broker's certificate or the files in tls, and the daemon retries; or correct \
         broker_url, and <reload>";
    /// [`STATE_UNREADABLE`] of a routed source.
    CHECKPOINT_UNREADABLE = STATE_UNREADABLE,
        "to discard the state, run `tidegate state reset --config <config> --source \
         <source>`<start>; <after-reset>";
    /// [`DIVERGED`] of a destination that ends below what it acked.
    ACKED_LOST = DIVERGED,
        "the destination partition has lost acked messages; stop any other writer, and copy them \
         again, from where both sides agree or else from the start of the copy: run `tidegate \
         state rebuild --config <config> --source <source> --topic <topic> --partition <partition> \
         --accept-tail auto`<start>";
    /// [`DIVERGED`] of a destination that counts acked messages, and does not return them.
    UNREADABLE_COPY = DIVERGED,
        "the destination's files are damaged, as after a full disk, and later messages would be \
         unreadable too; to copy the topic again, save what upstream no longer has, delete the \
         destination topic, set `on_destination_lost = \"refill\"` in [sources.<source>] and \
         <reload>; or restore the destination from a backup, and run `tidegate state rebuild \
         --config <config> --source <source> --topic <topic> --yes`<start>";
    /// [`NONEMPTY_DESTINATION`] of a topic that is marked as the copy of another one.
    OTHER_MIRROR = NONEMPTY_DESTINATION,
        "another mirror has written to the destination topic, and a second writer would stop both; \
         to merge several sites in one topic, make every source that writes there a routed mirror \
         with exactly_once, the other site's first (see docs/guides/topologies.md); or give \
         <topic> a destination of its own, with to_topic or topic_prefix; or if the other mirror \
         has ended and upstream holds the same messages, as after a failover, run `tidegate state \
         rebuild --config <config> --source <source> --yes`<start>";
    /// [`HISTORY_CHANGED`] after `from` and `to` were swapped. No policy overrides this.
    REVERSED = HISTORY_CHANGED,
        "from and to were swapped; for a failback, continue where both sides agree: run `tidegate \
         state rebuild --config <config> --source <source> --topic <topic> --accept-tail \
         auto`<start>; or if nothing was ever copied, run `tidegate state reset --config <config> \
         --source <source> --topic <topic>`<start>; or swap them back and <reload>";
    /// [`WAITING_UPSTREAM`] for a partition that its topic no longer has.
    PARTITION_REMOVED = WAITING_UPSTREAM,
        "partition <partition> was removed upstream, and the destination keeps its copy; to forget \
         its position, <pause>run `tidegate state reset --config <config> --source <source> \
         --topic <topic> --partition <partition>`<resume>";
    /// This and the next three are for a routed mirror, whose state cannot be rebuilt.
    ROUTED_HISTORY_LOST = HISTORY_LOST,
        "the upstream topic was purged or lost messages in a crash; to copy all messages of the \
         partition, set `on_history_changed = \"restart\"` in [sources.<source>] and <reload>";
    ROUTED_UPSTREAM_BEHIND = UPSTREAM_BEHIND,
        "wait if the upstream node lags, or list a current node first in addresses; or if the \
         topic was purged, copy all topics again: <pause>run `tidegate state reset --config \
         <config> --source <source>`<resume>";
    ROUTED_MISSING_UPSTREAM = MISSING_UPSTREAM,
        "create the upstream topic, then <restart>; or set `on_missing_upstream = \"wait\"` in \
         [sources.<source>] and <reload>";
    ROUTED_BAD_RECORD = BAD_RECORD,
        "remove the message upstream and <restart>; or if only its checksum is wrong, set \
         `verify_checksums = false` in [sources.<source>] and <reload>";
}
