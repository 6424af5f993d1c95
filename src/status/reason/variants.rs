//! Holds alternative advice for the situations in which the default advice of a reason code does
//! not apply.

use super::*;

variants! {
    /// This and the next four are for an MQTT source.
    BROKER_UNREACHABLE = UPSTREAM_UNREACHABLE,
        "the daemon cannot reach the broker" =>
        "start the broker, or repair the network to it; the daemon retries",
        "correct broker_url, protocol or client_id, and <reload>";
    BROKER_LOGIN_REFUSED = LOGIN_REFUSED,
        "the broker refuses the login" =>
        "correct username and password, and <reload>",
        "allow the client at the broker; the daemon retries";
    BROKER_PROTOCOL_REFUSED = UPSTREAM_PROTOCOL,
        "the broker refuses this version of MQTT" =>
        "set protocol to a version that the broker speaks, and <reload>";
    BROKER_TLS_FAILED = TLS_FAILED,
        "the TLS handshake with the broker fails" =>
        "correct the broker's certificate or the files in tls; the daemon retries",
        "correct broker_url, and <reload>";
    BROKER_NEEDS_TLS = TLS_FAILED,
        "the password would travel in clear text to an address that is not private" =>
        "enable TLS on the broker, write broker_url with mqtts://, and <reload>",
        "accept the risk with `accept_risks = [\"clear_text_credentials\"]` in [sources.<source>] \
         and <reload>";
    /// [`UNKNOWN_PROTOCOL`] for a server that is understood, but cannot be written to.
    READ_ONLY_SERVER = UNKNOWN_PROTOCOL,
        "a source must write to Iggy 0.8 or older, which Tidegate can only read" =>
        "name a cluster of Iggy 0.9 or 0.10 in [sources.<source>], and <reload>";
    /// [`UPSTREAM_UNREACHABLE`] while the cluster is healthy, which is no reason for a failover.
    NODE_UNREACHABLE = UPSTREAM_UNREACHABLE,
        "the daemon cannot reach a node of <from>, but a majority answered when last asked" =>
        "no action is needed if this ends soon; the daemon moves to a node that answers",
        "if this persists, check that node and the network to it";
    /// [`UPSTREAM_BEHIND`] while the majority has the messages, so that no reset is called for.
    BEST_NODE_BEHIND = UPSTREAM_BEHIND,
        "every node of <from> that answers lacks something that the cluster has" =>
        "no action is needed while the nodes catch up, as after a restart; the daemon retries",
        "if this persists, start the silent nodes of <from>, and check the logs of the others";
    /// [`WAITING_DESTINATION`] while the daemon may add the partitions, and is about to.
    PARTITIONS_PENDING = WAITING_DESTINATION,
        "partitions are missing on <to>, and an earlier request to add them may still take \
         effect" =>
        "no action is needed; the daemon adds them within seconds, or in a group the member that \
         copies partition 0";
    /// [`ROWS_MISSED`] of a table that is polled by a random UUID, which no delay puts in order.
    RANDOM_CURSOR = ROWS_MISSED,
        "the tracking column holds random UUIDs, so most new rows fall behind the cursor" =>
        "track another column, such as an identity column or a timestamptz DEFAULT now(), and \
         <reload>",
        "read the table with a capture, which needs no cursor";
    /// [`STATE_UNREADABLE`] of a routed source.
    CHECKPOINT_UNREADABLE = STATE_UNREADABLE,
        "the saved position cannot be read" =>
        "to discard the state, run `tidegate state reset --config <config> --source \
         <source>`<start>; <after-reset>";
    /// [`DIVERGED`] of a destination that ends below what it acked.
    ACKED_LOST = DIVERGED,
        "the partition on <to> has lost acked messages" =>
        "stop any other writer, and copy them again, from where both sides agree or else from \
         the start of the copy: run `tidegate state rebuild --config <config> --source <source> \
         --topic <topic> --partition <partition> --accept-tail auto`<start>";
    /// [`DIVERGED`] of a destination that counts acked messages, and does not return them.
    UNREADABLE_COPY = DIVERGED,
        "the files of <to> are damaged, as after a full disk, and later messages would be \
         unreadable too" =>
        "restore <to> from a backup, and run `tidegate state rebuild --config <config> --source \
         <source> --topic <topic> --yes`<start>; if that changes no position, also run `tidegate \
         restart --config <config> <source>`<needs-admin>",
        "copy the topic again, which loses the messages that <from> no longer has unless you \
         save them first: delete the topic on <to>, and run `tidegate state reset --config \
         <config> --source <source> --topic <topic> --refill`<start>";
    /// The same for a mirror with balanced partitions, whose state cannot be rebuilt.
    UNREADABLE_BALANCED_COPY = DIVERGED,
        "the files of <to> are damaged, as after a full disk, and later messages would be \
         unreadable too" =>
        "copy the topic again, which loses the messages that <from> no longer has unless you \
         save them first: delete the topic on <to>, and run `tidegate state reset --config \
         <config> --source <source> --topic <topic> --refill`<start>",
        "restore <to> from a backup, and <restart>";
    /// [`NONEMPTY_DESTINATION`] of a topic that is marked as the copy of another one.
    OTHER_MIRROR = NONEMPTY_DESTINATION,
        "another mirror has written to the topic on <to>, and a second writer would stop both" =>
        "to merge several sites in one topic, make every source that writes there a routed \
         mirror with exactly_once, the other site's first (see docs/guides/topologies.md)",
        "give <topic> a copy of its own with to_topic or topic_prefix, and <reload>",
        "if the other mirror has ended and <from> holds the same messages, as after a failover, \
         run `tidegate state rebuild --config <config> --source <source> --yes`<start>",
        "if this mirror wrote them before <topic> was recreated, copy the new topic after them \
         (see docs/guides/recovery.md#copy-a-topic-again)";
    /// [`HISTORY_CHANGED`] after `from` and `to` were swapped. No policy overrides this.
    REVERSED = HISTORY_CHANGED,
        "from and to were swapped, so the saved position is that of a copy from <to> to <from>" =>
        "for a failback, continue where both sides agree: run `tidegate state rebuild --config \
         <config> --source <source> --topic <topic> --accept-tail auto`<start>",
        "if nothing was ever copied, run `tidegate state reset --config <config> --source \
         <source> --topic <topic>`<start>",
        "swap them back and <reload>";
    /// [`HISTORY_CHANGED`] of a log that the policy `follow` cannot prove to be new.
    HISTORY_FORKED = HISTORY_CHANGED,
        "<topic> on <from> has changed, and copying it from its start could repeat messages" =>
        if ExactCopy "after a crash or a failover, continue where both sides agree: run \
         `tidegate state rebuild --config <config> --source <source> --topic <topic> --partition \
         <partition> --accept-tail auto`<start>",
        "if all its messages are new, or you accept repeats, copy the whole partition after the \
         old messages: run `tidegate state reset --config <config> --source <source> --topic \
         <topic> --partition <partition> --append`<start>";
    /// [`HISTORY_CHANGED`] of an older topic, which the policy `follow` takes for no recreation.
    OLDER_UPSTREAM_TOPIC = HISTORY_CHANGED,
        "<topic> on <from> is older than the one that was copied" =>
        "check that the addresses of <from> lead to the right cluster; the copy continues by \
         itself when its topic is back",
        if ExactCopy "if <from> was restored from a backup, continue where both sides agree: run \
         `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --accept-tail auto`<start>",
        "if the topic was renamed into place, copy all of its messages after the old ones: run \
         `tidegate state reset --config <config> --source <source> --topic <topic> \
         --append`<start>";
    /// This and the next one are for a new topic whose polls a deleted topic still answers.
    UPSTREAM_REMOVING = WAITING_UPSTREAM,
        "<from> still returns messages that were deleted there" =>
        "wait until <from> has removed them; the daemon retries";
    DESTINATION_REMOVING = DESTINATION_NOT_READY,
        "<to> still returns messages that were deleted there" =>
        "wait until <to> has removed them; the daemon retries";
    /// [`WAITING_UPSTREAM`] for a partition that its topic no longer has.
    PARTITION_REMOVED = WAITING_UPSTREAM,
        "partition <partition> was removed on <from>, and <to> keeps its copy" =>
        if ExactCopy "accept that partitions are removed and added again: set \
         `on_history_changed = \"follow\"` in [sources.<source>] and <reload>",
        "to forget its position, and copy the partition after the old messages if it is added \
         again, run `tidegate state reset --config <config> --source <source> --topic <topic> \
         --partition <partition> --append`<start>";
    /// [`WAITING_UPSTREAM`] for a topic that the mirror has seen before.
    TOPIC_GONE = WAITING_UPSTREAM,
        "<from> no longer has <topic>, and <to> keeps what was copied" =>
        "no action is needed if <from> is still starting; the daemon retries",
        "if the topic was deleted and include lists it, remove that entry from \
         [sources.<source>] and <reload>";
    /// [`DESTINATION_LOST`] of a mirror with balanced partitions, whose state cannot be rebuilt.
    BALANCED_COPY_LOST = DESTINATION_LOST,
        "the copy of <topic> on <to> was deleted, replaced or purged" =>
        "copy everything that <from> still has: run `tidegate state reset --config <config> \
         --source <source> --topic <topic> --refill`<start>",
        "restore the copy from a backup, and <restart>";
    /// This and the next three are for a routed mirror, whose state cannot be rebuilt.
    ROUTED_HISTORY_LOST = HISTORY_LOST,
        "the topic on <from> was purged, or lost messages in a crash" =>
        "copy all messages of the partition, which repeats none after a purge, and the surviving \
         ones after a crash: run `tidegate state reset --config <config> --source <source> \
         --topic <topic> --partition <partition> --append`<start>",
        "do that for all partitions at once, which also repeats the messages of those that have \
         lost none: run `tidegate state reset --config <config> --source <source> --topic \
         <topic> --append`<start>";
    ROUTED_UPSTREAM_BEHIND = UPSTREAM_BEHIND,
        "a node of <from> lacks the partition, or has fewer messages in it than before, and no \
         majority of the nodes confirms that" =>
        "wait if that node lags behind its cluster; the daemon moves to a current node when it \
         reaches one",
        "start the silent nodes of <from>, list every node in addresses, and <reload>",
        "if you know that the topic was purged, and no majority can be reached, copy all of its \
         messages, which may repeat some: run `tidegate state reset --config <config> --source \
         <source> --topic <topic> --append`<start>";
    ROUTED_MISSING_UPSTREAM = MISSING_UPSTREAM,
        "<from> lacks a topic that the source reads" =>
        "create the topic on <from>, then <restart>",
        "if the name is wrong, correct it in [sources.<source>] and <reload>",
        "wait for the topic: set `on_missing_upstream = \"wait\"` in [sources.<source>] and \
         <reload>";
    ROUTED_BAD_RECORD = BAD_RECORD,
        "a message on <from> cannot be copied" =>
        "if only its checksum is wrong, set `verify_checksums = false` in [sources.<source>] \
         and <reload>",
        "delete the segments up to that message on <from>, which loses their messages, and \
         <restart>";
    /// This and the next three are for a message that no change of the allowlist would release.
    INVALID_NAME = DESTINATION_REFUSED,
        "a message is held, because the name of its stream or topic is blank, is longer than \
         255 bytes, or is not printable text" =>
        if Polled "correct the row where it is stored, and <restart>",
        "keep such messages as dead letters: <set-dead-letter>, and <reload>",
        "drop such messages, which loses them: <set-drop> and <reload>";
    TOO_MANY_DESTINATIONS = DESTINATION_REFUSED,
        "a message is held, because its topic would exceed max_destinations" =>
        "if you want a topic for each such value, raise max_destinations in \
         [sources.<source>.routing.admission], and <reload>",
        if Polled "correct the row where it is stored, and <restart>",
        "if the values are a mistake, keep such messages as dead letters: <set-dead-letter>, \
         refuse their topics with the denylist or the allowlist, which frees their places, and \
         <reload>",
        "free places by deleting topics on <to> that nobody needs, which loses their messages";
    NO_SUCH_PARTITION = DESTINATION_REFUSED,
        "a message is held, because its topic has no partition with that number" =>
        "add partitions to the topic on <to>, and <restart>",
        if Polled "correct the row where it is stored, and <restart>",
        "keep such messages as dead letters: <set-dead-letter>, and <reload>",
        "drop such messages, which loses them: <set-drop> and <reload>";
    HELD_TOO_LARGE = DESTINATION_REFUSED,
        "a message is held, because it is larger than Iggy allows, even as a dead letter" =>
        if Polled "correct the row where it is stored, and <restart>",
        "drop such messages, which loses them: <set-drop> and <reload>",
        "record only their keys as dead letters, which loses their payloads: \
         <accept-bare-letters>, and <reload>";
}
