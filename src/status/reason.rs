//! The reason codes that status reports, each with its [`Status`] and its advice for the operator.
//!
//! After its code, a reason has its cause, `=>`, and its remedies. The best remedy comes first, and
//! one that loses data says so and comes last. A remedy after `if Mirror` is offered only to that
//! [`Audience`]. [`super::advice`] explains the placeholders.
//!
//! A remedy may name a policy of a mirror only if that is safe for every topic at any later time.
//! Otherwise it gives one command for one topic, which works beside a running daemon.
//!
//! The tables of `docs/reference/reasons.md` are generated from the comments, so a link in a
//! comment starts at that page. `tests/golden/findings.md` is generated from the other texts.

#[macro_use]
mod macros;
mod variants;

pub(crate) use self::variants::*;
use super::Status;
use super::template::{Audience, Definition};

/// One reason code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason {
    /// Machine-readable code.
    pub code: &'static str,
    /// The status that the code implies.
    pub status: Status,
    /// What an operator should do: a template for [`super::advice`].
    pub(crate) advice: &'static Definition,
}

reasons! {
    [every]
    /// Copying, or caught up.
    RUNNING = Running "";
    /// The source is connecting, or is waiting for [a turn to log in](iggy-servers.md#logins).
    CONNECTING = Starting "connecting";
    /// The upstream server does not answer.
    UPSTREAM_UNREACHABLE = Degraded "upstream_unreachable",
        "the daemon cannot reach <from>" =>
        if FromGateway "start the gateway at <from-gateway> if it has stopped; the daemon \
         retries",
        "start <from>, or repair the network to it; the daemon retries",
        "if its address is wrong, correct it and <reload>",
        if Standby "if other nodes of <from> still run, list them in addresses and <reload>",
        if Standby "if <from> will not return soon, see which messages a failover to <to> would \
         lose: run `tidegate cutover --config <config> --source <source> --dry-run`";
    /// The destination cluster does not answer.
    DESTINATION_UNREACHABLE = Degraded "destination_unreachable",
        "the daemon cannot reach <to>" =>
        if ToGateway "start the gateway at <to-gateway> if it has stopped; the daemon retries",
        "start <to>, or repair the network to it; the daemon retries",
        "if its address is wrong, correct it and <reload>";
    /// Too few of the destination's [nodes](status.md#nodes) answer; `detail` names the others.
    DESTINATION_NO_MAJORITY = Degraded "destination_no_majority",
        "no majority of the nodes of <to> answers, and it needs one to store messages" =>
        "start the silent nodes of <to>, or repair the network to them; the daemon retries",
        "if their addresses have changed, list every node in addresses, and <reload>";
    /// Only one end of the connection uses TLS, or a node's certificate does not match `ca_file` or
    /// `domain` of [the cluster's `tls` table](config.md#tls). Behind a
    /// [gateway](gateway.md#tls), either hop may have failed. Or the connection has no TLS and
    /// leads to a public address, which is a [risk](risks.md).
    CLUSTER_TLS_FAILED = Degraded "cluster_tls_failed",
        "the TLS handshake with a cluster fails" =>
        if FromGateway "if the error names an option of the gateway at <from-gateway>, correct \
         it and restart that gateway",
        if ToGateway "if the error names an option of the gateway at <to-gateway>, correct it \
         and restart that gateway",
        "correct the server's certificate or the CA file; the daemon retries",
        "correct the cluster's tls table, and <reload>";
    /// A cluster or a database (see its `pg_hba.conf`) refuses the login.
    LOGIN_REFUSED = Degraded "login_refused",
        "a server refuses the login" =>
        "correct the credentials in the configuration, and <reload>",
        "create or correct the user on that server; the daemon retries";
    /// The Iggy server is not 0.8.x, 0.9.x or 0.10.x. Read its release notes before you set
    /// `allow_untested_server`.
    UNTESTED_SERVER = Degraded "untested_server",
        "Tidegate was not tested with this version of Iggy" =>
        "run a 0.9.x or 0.10.x server",
        "read the server's release notes, then set allow_untested_server = true on the cluster, \
         and <reload>";
    /// Tidegate does not speak the server's protocol, or an [Iggy 0.8](iggy-servers.md#iggy-08)
    /// server is a destination or behind a gateway. `detail` says which.
    UNKNOWN_PROTOCOL = Degraded "unknown_protocol",
        "the server speaks a protocol that this release does not know" =>
        "run a 0.9.x or 0.10.x server",
        "install a release of Tidegate that speaks the server's protocol";
    /// The user lacks a [permission](iggy-servers.md#permissions).
    UNAUTHORIZED = Degraded "unauthorized",
        "the daemon's Iggy user lacks a permission" =>
        "grant the user that permission; the daemon retries";
    /// The destination topic or partition is missing. A mirror's copy needs as many partitions as
    /// upstream has.
    WAITING_DESTINATION = Degraded "waiting_destination",
        "a topic or a partition is missing on <to>" =>
        "create the topic or its missing partitions on <to>; the daemon retries",
        "if the daemon may create them, set `auto_create = true` in [sources.<source>] and \
         <reload>";
    /// A feed has work and has not moved for `degraded_after`, or had `commit_failure_threshold`
    /// consecutive failures. It may be waiting for the topic that `pending.held_by` names, or
    /// for [memory](../../tuning.md#memory).
    STALLED = Degraded "stalled",
        "the source has work to do, and makes no progress" =>
        "if it waits for <to> or for state_dir, check the load and the log of that machine; the \
         daemon retries",
        "if it waits for memory, repair the source that holds the memory, or raise \
         max_buffered_bytes and <restart-daemon>";
    /// `exactly_once` [could not tell](../guides/exactly-once.md#when-it-repeats) whether the
    /// destination had some messages, so it sent them again.
    POSSIBLE_REPEATS = Running "possible_repeats",
        "the daemon could not tell which messages <to> already had, and sent them again" =>
        "have the consumers of that partition drop duplicates by message id";
    /// The destination closed the connection on large sends, so [they are
    /// split](../../tuning.md#the-destinations-frame-limit); `detail` has the size limit.
    SEND_LIMITED = Running "send_limited",
        "<to> closes the connection on large requests, so the daemon sends smaller ones and \
         loses no message" =>
        "raise message_bus.max_message_size on <to>, or the limit of its proxy",
        "set max_batch_bytes below that limit, which avoids most connection resets, and \
         <reload>";
    /// The destination closes the connection on one message, which `detail` names. For a capture,
    /// you can abandon the batch with that message.
    MESSAGE_TOO_LARGE = Degraded "message_too_large",
        "one message is larger than <to> accepts" =>
        "raise message_bus.max_message_size on <to>, or the limit of its proxy, to at least the \
         size of that message; the daemon retries";
    /// The destination closes the connection on one message of a mirror. An operator can [skip that
    /// message](../guides/recovery.md#name-the-position).
    MIRRORED_TOO_LARGE = Degraded "message_too_large",
        "one message is larger than <to> accepts" =>
        "raise message_bus.max_message_size on <to>, or the limit of its proxy, to at least the \
         size of that message; the daemon retries",
        "skip the message, which <to> then never gets: run `tidegate state rebuild --config \
         <config> --source <source> --topic <topic> --partition <partition> --accept-tail \
         <position+1>`<start>";
    /// The buffers are too small for all partitions. No source reports this.
    #[cfg(test)]
    BUFFERS_SHORT = Running "buffers_short",
        "the buffers are too small for all partitions" =>
        "raise max_buffered_bytes",
        "lower shards";
    /// A state file cannot be saved for lack of space.
    DISK_FULL = Degraded "disk_full",
        "the disk of <state-dir> is full, so the position cannot be saved" =>
        "free space on that disk; the daemon retries";
    /// A state file cannot be saved, although the disk is not full.
    SAVE_FAILED = Degraded "save_failed",
        "the position cannot be saved in <state-dir>" =>
        "check the permissions and the disk of that directory; the daemon retries with a new \
         file";
    /// A state file or checkpoint is [unreadable](../guides/recovery.md#lost-or-damaged-state).
    STATE_UNREADABLE = Error "state_unreadable",
        "the saved position cannot be read" =>
        if Mirror "read the positions back from <to>: run `tidegate state rebuild --config \
         <config> --source <source> --yes`<start>",
        if Mirror "if partitions are balanced, start again at initial_offset, which may repeat \
         or lose messages: run `tidegate state reset --config <config> --source \
         <source>`<start>",
        if Routed "to discard the state, run `tidegate state reset --config <config> --source \
         <source>`<start>; <after-reset>";
    /// With `--iggy-connectors`: a connector file has an error, or asks for [what is not
    /// available](iggy-connectors.md#what-is-refused).
    SOURCE_REFUSED = Error "source_refused",
        "the connector's file has an error, or asks for a feature that is not available" =>
        "correct the file, then <reload>";
    /// A source [could not get](reload.md#a-source-that-cannot-start) something that it needs: its
    /// mapping, its listener, a thread, the state directory, or sole use of its destination topic.
    START_FAILED = Error "start_failed",
        "the source could not start" =>
        "if its mapping_url or its listener is unavailable, make it available; the daemon \
         retries",
        "correct any other error, and <reload>";
    /// In `/readyz` only: a shard's event loop is stuck.
    SHARD_STUCK = Error "shard_stuck",
        "a thread of the daemon is stuck" =>
        "<restart-daemon> and report the stuck shard with the log";
    /// In `/readyz` only: the disk of `state_dir` does not answer, and blocks the daemon.
    DISK_HUNG = Error "disk_hung",
        "the disk of state_dir does not answer" =>
        "repair that disk or network volume; a restart of the daemon does not help";
    /// An orderly stop is in progress.
    DRAINING = Stopping "draining";
    /// An orderly stop has finished.
    DRAINED = Stopped "drained";
    /// An operator paused the source. A paused capture still logs in every 10 s to query the
    /// retained WAL. After a refused login, it waits 15 minutes.
    PAUSED = Stopped "paused", "" =>
        "resume it with `tidegate resume --config <config> <source>`<needs-admin>";
    /// [`tidegate cutover`](cutover.md) has stopped the mirror for good, unless you
    /// [undo it](cutover.md#undo-a-cutover).
    CUT_OVER = Stopped "cut_over",
        "the mirror was cut over, so it no longer copies from <from> to <to>" =>
        "no action is needed, unless status also lists a loss",
        "to copy from <to> back to <from>, run `tidegate failback --config <config> --source \
         <source>`",
        "if no client has written to <to>, copy as before: delete the marker file, then resume \
         the source with `tidegate resume --config <config> <source>`<needs-admin>";
    /// [`cutover --topic`](cutover.md#one-topic-at-a-time) has paused a topic for its last checks.
    CUTTING_OVER = Stopped "cutting_over",
        "a cutover has paused <topic> for its last checks" =>
        "let the cutover end, or repeat it if it was interrupted",
        "to copy the topic again, run `tidegate cutover --config <config> --source <source> \
         --topic <topic> --undo`";
    /// `cutover --topic` has stopped one topic for good, and the other topics are still copied.
    TOPIC_CUT_OVER = Running "topic_cut_over",
        "<topic> was cut over, and the other topics are still copied" =>
        "no action is needed, unless status also lists a loss",
        "to copy the topic again, run `tidegate cutover --config <config> --source <source> \
         --topic <topic> --undo`";
    /// The pause marker or the list of cut-over topics in `state_dir` cannot be read.
    PAUSE_UNKNOWN = Error "pause_unknown",
        "the daemon cannot read whether the source is paused" =>
        "make the marker file readable, then resume the source with `tidegate resume --config \
         <config> <source>`<needs-admin>",
        "pause it with `tidegate pause --config <config> <source>`<needs-admin>";

    [groups]
    /// The daemon is joining the group. Or the source waits for a member to own it, for the owner's
    /// report, or for a member that may have its saved state.
    JOINING = Starting "joining";
    /// Other members own all units of the source; `detail` names them.
    STANDBY = Running "standby";
    /// Units of the source have failed only on this member, so it [takes no units for a
    /// while](groups.md#a-member-that-cannot-run-a-source).
    UNITS_GIVEN_UP = Running "units_given_up",
        "the source failed on this member alone, which leaves it to the others for a while" =>
        "look for the failure in this member's log; the member tries again later";
    /// etcd refuses a request or does not answer it, and the lease has not run out yet.
    COORDINATION_FAILING = Degraded "coordination_failing",
        "etcd refuses a request or does not answer it" =>
        "check the health and the log of etcd; the daemon retries";
    /// The daemon has no lease in etcd, so it runs no shared source.
    COORDINATION_LOST = Degraded "coordination_lost",
        "this member has lost its lease in etcd, so the members that reach etcd take over" =>
        "restore etcd, or the network to it; the daemon retries",
        "correct [coordination], and <restart-daemon>";
    /// This source is [configured
    /// differently](../guides/coordination.md#stops-upgrades-and-changes) on a member that has had
    /// the source for longer.
    CONFIG_DISAGREES = Degraded "config_disagrees",
        "another member has a different configuration of this source" =>
        "compare `tidegate config show --config <config>` on both members, give all the same \
         [sources.<source>] and cluster addresses, and reload them";
    /// A `state` command or a failback is changing the source's state, or the state is being moved
    /// into or out of etcd.
    STATE_LOCKED = Degraded "state_locked",
        "a command is changing the source's state" =>
        "wait for the command to end",
        "if it was interrupted, start the daemon or repeat the command on the machine where it \
         ran";
    /// The source has run in a group, but etcd has [no state](groups.md#a-lost-or-restored-etcd)
    /// for the source.
    SHARED_STATE_MISSING = Error "shared_state_missing",
        "the source has run in a group, but etcd has no state of it" =>
        "correct etcd and group in [coordination], and <restart-daemon>",
        "if the state was exported, remove the source from this member's configuration",
        "if etcd has lost its data, restore it as docs/reference/groups.md describes";
    /// The source's state is in etcd, and the daemon has [no
    /// `[coordination]`](../guides/coordination.md#leave-the-group).
    STATE_SHARED = Error "state_shared",
        "the source's state is in etcd, but the configuration has no [coordination]" =>
        "restore [coordination], and <restart-daemon>",
        "to run without a group, first export the state with the former configuration";

    [mirrors]
    /// No partition is known yet, or a source with patterns has not listed upstream yet. If this
    /// persists, read the source's `findings`.
    DISCOVERING = Starting "discovering";
    /// The feed waits for the time `settle`, because the destination may still store a send from a
    /// broken connection.
    SETTLING = Starting "settling";
    /// The feed is comparing the upstream partition with its copy, or is waiting for its turn. If
    /// this persists, read `detail`.
    RESUMING = Starting "resuming";
    /// The upstream topic or partition is missing, or its log is shorter than before. With
    /// `on_history_changed = "follow"`, a removed partition does not degrade the source.
    WAITING_UPSTREAM = Degraded "waiting_upstream",
        "<from> lacks the topic or the partition, or has fewer messages in it than before" =>
        "wait if <from> is still starting; the daemon retries",
        "if the topic has never existed, create it on <from>",
        "if the name is wrong, correct it in [sources.<source>] and <reload>";
    /// Too few of upstream's [nodes](status.md#nodes) answer; `detail` names the others. The mirror
    /// still copies what it can read.
    UPSTREAM_NO_MAJORITY = Degraded "upstream_no_majority",
        "no majority of the nodes of <from> answers, so it may have messages that the daemon \
         cannot see" =>
        "start the silent nodes of <from>, or repair the network to them; the daemon retries",
        "if their addresses have changed, list every node in addresses, and <reload>",
        if Standby "if they are down and will not return soon, see which messages a failover to \
         <to> would lose: run `tidegate cutover --config <config> --source <source> --dry-run`";
    /// The known addresses do not lead to a majority of upstream's nodes, for example behind a load
    /// balancer. Lag and other figures come from one node, which may be behind.
    UPSTREAM_ONE_NODE = Running "upstream_one_node",
        "the daemon cannot compare the nodes of <from>, so it would not notice if the one that it \
         reads fell behind" =>
        "list every node of <from> in addresses, and <reload>",
        if FromGateway "give the gateway at <from-gateway> a --to for every node, and restart it";
    /// The upstream node that Tidegate reads has lacked a partition, or messages that were already
    /// copied, for longer than `reset_grace`. `on_history_changed` applies only once a majority of
    /// nodes confirms the loss. This reason also appears if all reachable nodes are behind and the
    /// source's lag has not fallen for 15 s.
    UPSTREAM_BEHIND = Degraded "upstream_behind",
        "a node of <from> lacks the partition, or has fewer messages in it than before, and no \
         majority of the nodes confirms that" =>
        "wait if that node lags behind its cluster; the daemon moves to a current node when it \
         reaches one",
        "start the silent nodes of <from>, list every node in addresses, and <reload>",
        "if you know that the topic was purged, and no majority can be reached, append its \
         messages to the old copy: run `tidegate state reset --config <config> --source <source> \
         --topic <topic> --partition <partition> --append`<start>";
    /// The [patterns](../guides/mirror.md#mirror-a-whole-cluster) match no upstream topic.
    NO_TOPICS = Running "no_topics",
        "no topic on <from> matches the patterns" =>
        "no action is needed if the topics are created later",
        "correct include or exclude in [sources.<source>], and <reload>";
    /// Tidegate cannot list upstream's streams or a stream's topics.
    LISTING_FAILED = Degraded "listing_failed",
        "<from> does not list its topics, so only the known ones are copied" =>
        "look for the error in the log of <from>; the daemon retries";
    /// More topics match than `max_topics` allows.
    TOO_MANY_TOPICS = Degraded "too_many_topics",
        "more topics match than max_topics allows, so some are not copied" =>
        "raise max_topics in [sources.<source>], and <reload>",
        "narrow include or exclude in [sources.<source>], and <reload>";
    /// A topic matches `include` but is not copied, because the name of its copy would be too long,
    /// or the copy already has another writer.
    TOPIC_REFUSED = Degraded "topic_refused",
        "<topic> is not copied, because the name of its copy is too long or has another writer" =>
        "give it another name on <to>: list it in include with a to_stream or to_topic in \
         [sources.<source>], and <reload>",
        "to merge several topics in one, use routed mirrors, because only they can share a \
         topic",
        "leave it without a copy: add it to exclude in [sources.<source>], and <reload>";
    /// A discovered topic was [deleted upstream](upstream-changes.md#deleted-topics). The status is
    /// `Degraded` until its uncopied messages are recorded as a gap.
    UPSTREAM_DELETED = Running "upstream_deleted",
        "<topic> was deleted on <from>, and <to> keeps what was copied" =>
        "no action is needed, unless status also lists a loss; the topic leaves the status after \
         reset_grace";
    /// The destination refuses to create a topic or to add partitions.
    CREATE_REFUSED = Degraded "create_refused",
        "<to> refuses to create a topic or to add partitions" =>
        "correct the error that <to> reports; the daemon retries",
        "create the topic on <to> yourself, with as many partitions as on <from>";
    /// Too few of the destination's nodes answer, or it does not show all messages that it acked,
    /// as can happen while it starts. If `detail` asks for it, list every node in `addresses`.
    DESTINATION_NOT_READY = Degraded "destination_not_ready",
        "<to> does not show all messages that it acked, as happens while it starts or lacks \
         nodes" =>
        "wait while <to> starts; the daemon retries",
        "if this persists, start the missing nodes of <to>, list every node in addresses, and \
         <reload>";
    /// The destination refuses sends for now (code 58), or its nodes name each other as primary.
    NOT_ACCEPTED = Degraded "not_accepted",
        "<to> accepts no messages at the moment" =>
        "check whether <to> has a leader; the daemon retries";
    /// The destination answers reads but none of this source's sends.
    UNANSWERED = Degraded "unanswered",
        "<to> answers reads, but does not answer this source's writes" =>
        "check the log of <to>; the daemon retries",
        "if other clients can write, compare the waiting message with the limits of <to>";
    /// The destination refuses sends, but not because of a particular message. For example, the
    /// topic is full, or Tidegate does not know the error code.
    SEND_REFUSED = Degraded "send_refused",
        "<to> refuses the messages, for example because the topic is full" =>
        "correct the error that <to> reports; the daemon retries, and skips no message";
    /// The destination refuses sends with an error code that says the batch is too large.
    BATCH_REFUSED = Degraded "send_refused",
        "<to> refuses a batch as too large" =>
        "lower `max_batch_bytes` in [sources.<source>] and <reload>; no message is skipped";
    /// With `partitions = "balanced"`, the destination topic seems to have no messages, but [too
    /// few messages were copied](mirrors.md#a-purged-destination) to prove a loss.
    DESTINATION_EMPTY = Running "destination_empty",
        "the copy on <to> shows no messages" =>
        "no action is needed if retention removed the messages, or if the configured node lags",
        "to copy an emptied topic again, run `tidegate state reset --config <config> --source \
         <source> --topic <topic> --refill`<start>";
    /// [`max_bytes_per_second`](delivery.md#the-bandwidth-limit) delays a partition with a backlog.
    THROTTLED = Running "throttled",
        "the bandwidth limit delays the copy, and no message is lost" =>
        "to copy faster, raise max_bytes_per_second in [sources.<source>], and <reload>";
    /// A [bad message](delivery.md#bad-records) cannot be written to the dead-letter topic, and its
    /// partition waits.
    DEAD_LETTER_UNAVAILABLE = Degraded "dead_letter_unavailable",
        "a partition waits, because a bad message cannot be written to the dead-letter topic" =>
        "create the dead-letter topic on <to>, or correct the error that <to> reports; the \
         daemon retries";
    /// A cluster advertises a node address that leads to a different cluster, so Tidegate ignores
    /// that address.
    FOREIGN_NODE = Running "foreign_node", "" =>
        "correct the address that the cluster's nodes advertise, or name every node in \
         addresses; meanwhile the configured addresses are used";
    /// The last round of `sync_consumer_offsets` could not [sync a consumer
    /// group](consumer-offsets.md#problems).
    OFFSETS_NOT_SYNCED = Running "offsets_not_synced",
        "consumer offsets are not copied from <from> to <to>, so consumers would read more \
         messages twice after a failover" =>
        "correct the reported error; the daemon retries";
    /// Upstream's retention deleted messages before they were copied, and `on_offset_expired` is
    /// `fail`. If you restore the messages upstream, the copy has no gap.
    OFFSET_EXPIRED = Error "offset_expired",
        "retention on <from> removed messages before they were copied" =>
        "continue after the gap, which loses those messages: set `on_offset_expired = \
         \"earliest_available\"` in [sources.<source>] and <reload>";
    /// The upstream topic was recreated or `from` names [another
    /// cluster](../guides/topologies.md#follow-a-new-primary), and `on_history_changed` is `fail`;
    /// or `from` and `to` were [swapped](cutover.md#fail-back). `detail` says which.
    HISTORY_CHANGED = Error "history_changed",
        "the topic on <from> is not the one that was copied" =>
        if ExactCopy "if it holds the same messages, as after a failover, continue where both \
         sides agree: run `tidegate state rebuild --config <config> --source <source> \
         --accept-tail auto`<start>",
        if ExactCopy "if the topic was recreated, copy its messages after the old ones, now and \
         whenever that repeats none: set `on_history_changed = \"follow\"` in [sources.<source>] \
         and <reload>",
        if InexactCopy "if the topic was recreated, copy all of its messages, which repeats any \
         that were copied before: run `tidegate state reset --config <config> --source <source> \
         --topic <topic> --append`<start>";
    /// The upstream topic was purged or [lost its
    /// tail](../guides/recovery.md#after-an-upstream-crash), and `on_history_changed` is `fail`.
    HISTORY_LOST = Error "history_changed",
        "<from> has lost messages of <topic> that were already copied" =>
        if ExactCopy "after a crash, continue where both sides agree: run `tidegate state \
         rebuild --config <config> --source <source> --topic <topic> --partition <partition> \
         --accept-tail auto`<start>",
        if ExactCopy "after a purge, or if the partition was removed and added again, copy the \
         new messages after the old ones, now and whenever that repeats none: set \
         `on_history_changed = \"follow\"` in [sources.<source>] and <reload>",
        if InexactCopy "copy all messages of the partition, which repeats none after a purge, \
         and the surviving ones after a crash: run `tidegate state reset --config <config> \
         --source <source> --topic <topic> --partition <partition> --append`<start>";
    /// The destination partition differs from what the mirror copied. Possible causes include
    /// another producer, a send that was stored later than `settle`, and a [frozen
    /// member](groups.md#a-process-that-is-frozen-past-its-lease). No setting overrides this error.
    /// Restore the destination if necessary, then [rebuild the
    /// position](../guides/recovery.md#rebuild-a-mirrors-position). A destination that [does not
    /// return what it acked](mirrors.md#reading-back) gets other advice.
    DIVERGED = Error "diverged",
        "the partition on <to> differs from what was copied: another client wrote to it, it \
         lost messages, or an old state file was restored" =>
        "stop any other writer (several sites can share a topic only through routed mirrors \
         with exactly_once), and continue where both sides agree: run `tidegate state rebuild \
         --config <config> --source <source> --topic <topic> --partition <partition> \
         --accept-tail auto`<start>",
        "continue at the last acked position, which may repeat messages: run `tidegate state \
         rebuild --config <config> --source <source> --topic <topic> --partition <partition> \
         --accept-tail <position>`<start>";
    /// An internal check withheld a batch that does not follow the previous batch.
    OUT_OF_ORDER = Error "out_of_order",
        "an internal check withheld a batch, and no message is lost" =>
        "<restart>, after which the source reads its position from <to>; please report this \
         error with the log before it";
    /// The destination topic was deleted, replaced or purged, and `on_destination_lost` is `fail`.
    /// `state reset --refill` [copies the topic again](../guides/recovery.md#copy-a-topic-again).
    DESTINATION_LOST = Error "destination_lost",
        "the copy of <topic> on <to> was deleted, replaced or purged" =>
        "copy everything that <from> still has: run `tidegate state reset --config <config> \
         --source <source> --topic <topic> --refill`<start>",
        "restore the copy from a backup, and run `tidegate state rebuild --config <config> \
         --source <source> --topic <topic> --yes`<start>";
    /// The destination has messages but no position is saved, and `on_nonempty_destination` is
    /// `fail`. If another mirror wrote them, [merge the sites](../guides/topologies.md#fan-in).
    NONEMPTY_DESTINATION = Error "nonempty_destination",
        "the topic on <to> already has messages, and no position is saved" =>
        "<outside-group>if this mirror wrote them, run `tidegate state rebuild --config \
         <config> --source <source> --yes`<start>",
        "if <from> has none of those messages, and nothing else writes there any more, copy the \
         whole partition after them: run `tidegate state reset --config <config> --source \
         <source> --topic <topic> --partition <partition> --append`<start>",
        "purge the topic on <to>, which loses those messages, and <restart>";
    /// A [message](delivery.md#bad-records) is corrupt, too large for a frame, refused for its
    /// content, or never acked while others are, and `on_bad_record` is `fail`.
    BAD_RECORD = Error "bad_record",
        "the message at offset <position> on <from> cannot be copied" =>
        "skip it, so that <to> never gets it: run `tidegate state rebuild --config <config> \
         --source <source> --topic <topic> --partition <partition> --accept-tail \
         <position+1>`<start>";
    /// The mirror is set to skip bad messages, but more than 100 in a row are bad.
    BAD_RECORDS = Error "bad_record",
        "so many consecutive messages fail that the fault is probably not in the messages" =>
        "correct the reported error, and <restart>",
        "continue at a later offset, which loses the messages before it, with the option \
         --accept-tail of tidegate state rebuild";
    /// The upstream topic is a [copy of the destination](mirrors.md#mirrors-in-both-directions).
    ECHO = Error "echo",
        "<topic> on <from> is itself a copy from <to>, so its messages would return there" =>
        "for a failback, stop the mirror that writes to <topic>, and continue where both sides \
         agree: run `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --accept-tail auto`<start>",
        "remove <topic> from [sources.<source>] and <reload>";
    /// Some upstream topics match `include` but are skipped, because they were themselves mirrored
    /// from the destination cluster.
    COPY_SKIPPED = Running "copy_skipped",
        "some matching topics are left out, because they are themselves copies from <to>" =>
        "no action is needed",
        "to copy such a topic under a new name, list it in include, and <reload>";
    /// A topic and its copy have [different options](mirrors.md#topic-options); `detail` says why.
    /// `sync_topic_options = true` copies the options.
    OPTIONS_DIFFER = Running "options_differ",
        "a topic has other options on <to> than on <from>, and its messages are still copied" =>
        "correct the reported error, if there is one; the daemon retries",
        "change the topic's options on <to> yourself";
    /// `initial_offset` is a time in the future.
    WAITING_START = Starting "waiting_start",
        "the time in initial_offset has not come yet" =>
        "wait for that time",
        "set an earlier initial_offset, and <reload>";
    /// The upstream and the destination are the same topic on the same server.
    ONTO_ITSELF = Error "onto_itself",
        "<from> and <to> are the same server, so <topic> would be copied onto itself" =>
        "correct the addresses of the clusters, and <reload>",
        "give <topic> a to_stream or to_topic in [sources.<source>], and <reload>";
    /// The upstream topic does not exist, and `on_missing_upstream` is `fail`.
    MISSING_UPSTREAM = Error "missing_upstream",
        "<from> has no topic <topic>" =>
        "create the topic on <from>, then <restart>",
        "if the name is wrong, correct it in [sources.<source>] and <reload>",
        "wait for the topic: set `on_missing_upstream = \"wait\"` in [sources.<source>] and \
         <reload>";

    [routed]
    /// A message is held; `detail` has the destination and one of `cap`, `denylist`, `unknown`,
    /// `invalid_name`, `partition_id_out_of_range`, `too_large`. You can make the message a [dead
    /// letter](dead-letters.md), or [abandon its
    /// batch](../guides/recover-capture.md#abandon-a-batch). For a poller, you can correct the row
    /// and restart the source.
    DESTINATION_REFUSED = Degraded "destination_refused",
        "a message is held, because the source may not write to its topic" =>
        "admit the topic in [sources.<source>.routing.admission], or correct the routing, and \
         <reload>",
        if Polled "correct the row where it is stored, and <restart>",
        "keep such messages as dead letters: <set-dead-letter>, and <reload>";
    /// A message is held, because routing gives it no topic.
    NO_DESTINATION = Degraded "no_destination",
        "a message is held, because the routing gives it no topic" =>
        "send such messages to a default topic: <set-default>, and <reload>",
        if Polled "correct the row where it is stored, and <restart>",
        "drop them, which loses them: set `on_missing_destination = \"drop\"` in \
         [sources.<source>.routing.admission] and <reload>";
    /// A transform [refuses a payload](transforms.md#unreadable-payloads), or routing
    /// [cannot read a value](routing.md#unknown-values), and the message is held.
    UNREADABLE = Degraded "unreadable",
        "a message is held, because routing or a transform cannot read or encode it" =>
        "if routing cannot read it, correct the rule, or keep such messages as dead letters: set \
         on_admission_failure to \"dead_letter\" and name a dead_letter topic in \
         [sources.<source>.routing.admission], and <reload>",
        if Capture "if Postgres has not sent a routing column, give the table REPLICA IDENTITY \
         FULL so that later changes have it, and keep the held change as a dead letter: \
         <set-dead-letter>, and <reload>",
        if Encoding "if encode refuses it, correct the Avro schema, and <reload>",
        if Polled "correct the row where it is stored, and <restart>",
        if EditingFields "if a field transform refuses it, send such messages with all their \
         fields: set on_unreadable to \"pass\" in that transform, and <reload>",
        if Transforming "if a transform refuses it, drop such messages, which loses them: \
         <set-drop> and <reload>",
        if HidingFields "if the source hides fields, a dead letter may not have such a payload, so \
         record only the keys, which loses the payloads: <accept-bare-letters>, and <reload>";
    /// Sends to a topic have failed repeatedly and are paused (its circuit breaker is open);
    /// `/connectors/{key}/destinations` has the topic's error.
    CIRCUIT_OPEN = Degraded "circuit_open",
        "writes to a topic on <to> have failed repeatedly, so the daemon pauses them" =>
        "correct the error that <to> reports; the daemon retries after cool_down";
    /// A message is held, because its stream or topic has a [numeric
    /// name](admission.md#names-of-digits), which Iggy's clients mistake for an id.
    NUMERIC_NAME = Degraded "numeric_name",
        "a message is held, because Iggy's clients take the name of its stream or topic for a \
         numeric id, so a consumer could get the messages of another one" =>
        "give such names a prefix in the routing, as in \"tenant-7\", and <reload>; consumers \
         must move to the new names",
        "accept the risk with `accept_risks = [\"numeric_name\"]` in [sources.<source>] and \
         <reload>";
    /// Messages are held, because their topic acks before it writes to disk, which
    /// `require_durable` refuses.
    NOT_DURABLE = Degraded "not_durable",
        "messages are held, because <to> acks their topic's messages before they are on disk, \
         and would lose them in a crash" =>
        "route the messages to a new topic, and <reload>; the daemon creates durable topics",
        "if nobody needs the topic's messages, delete it and create it again with durability = \
         \"persisted\" (on a server without that option, enforce_fsync = true and \
         messages_required_to_save = 1)",
        "accept that a crash of <to> can lose messages: set `require_durable = \"warn\"` in \
         [sources.<source>] and <reload>";
    /// A destination does not return messages that it acked, or was recreated while Tidegate was
    /// not connected. The messages are not resent. This reason lasts for the time `degraded_after`.
    /// The loss is reported until you acknowledge it.
    DESTINATION_LOST_TAIL = Degraded "destination_lost_tail",
        "<to> has lost acked messages, and the daemon does not send them again" =>
        "send the missing messages again from their origin, and give the topic durability = \
         \"persisted\" to prevent another loss (on a server without that option, enforce_fsync = \
         true and messages_required_to_save = 1)";
    /// Reading of a file has stopped at a line longer than `max_line_bytes`; `detail` has the
    /// line's offset.
    LINE_TOO_LONG = Degraded "line_too_long",
        "a file waits at a line that is longer than max_line_bytes, while the other files are \
         read" =>
        "raise max_line_bytes, and <reload>",
        "drop such lines, which loses them: <set-drop> and <reload>",
        "record only their places as dead letters, which loses their content: \
         <accept-bare-letters>, and <reload>";
    /// One of the source's files cannot be read. Each scan retries the file.
    FILE_UNREADABLE = Degraded "file_unreadable",
        "a file cannot be read, while the other files are" =>
        "make the file readable for the daemon's user; the daemon retries",
        "leave the file out: narrow paths, and <reload>";
    /// A plug-in's library does not implement the configured `abi`; `detail` names both ABIs.
    INCOMPATIBLE_ABI = Error "incompatible_abi",
        "the plug-in's library does not implement the configured ABI" =>
        "install a library that is built for this ABI at path, then <restart>";
    /// A plug-in has crashed, hung, sent undeliverable data, or refused its configuration.
    PLUGIN_FAILED = Error "plugin_failed",
        "the plug-in has failed" =>
        "correct the error, which the log may explain, then <apply>; the plug-in continues at \
         its saved state";
    /// A plug-in's call returned an error, and the plug-in is opened again with back-off.
    PLUGIN_RETRYING = Degraded "plugin_retrying",
        "the plug-in returns an error" =>
        "correct that error; the daemon retries from the saved state";
    /// A plug-in does not know the version of its saved state.
    PLUGIN_STATE_VERSION = Error "plugin_state_version",
        "the plug-in does not know the version of its saved state" =>
        "restore the library that saved the state, and <restart>",
        "discard the state, which may repeat or lose messages: set `on_state_mismatch = \
         \"reset\"` in [sources.<source>] and <reload>";
    /// The source cannot commit its position upstream.
    COMMIT_FAILING = Degraded "commit_failing",
        "the source cannot confirm its position to <from>" =>
        "correct the reported error; the daemon retries";
    /// The source cannot commit its position upstream, and cannot repeat that commit.
    COMMIT_FAILED = Error "commit_failed",
        "the source cannot confirm its position to <from>" =>
        "correct the reported error, then <restart>";

    [pollers]
    /// A polled server gives no complete reply.
    SERVER_UNREACHABLE = Degraded "upstream_unreachable",
        "the polled server gives no complete reply" =>
        "start the server, or repair the network to it; the daemon retries",
        "correct url, ca_file or timeout, and <reload>";
    /// The server refuses the query, or its reply is partial or malformed; no row of the reply is
    /// used.
    QUERY_FAILED = Degraded "query_failed",
        "the query fails, and no row is skipped" =>
        "correct the error on the server; the daemon retries",
        "correct the query in [sources.<source>], and <reload>";
    /// The reply for one row exceeds `max_reply_bytes`; the rows before it are delivered.
    REPLY_TOO_LARGE = Error "reply_too_large",
        "the reply for one row is larger than max_reply_bytes" =>
        "set `max_reply_bytes = \"60MiB\"` in [sources.<source>] and <reload>",
        if Polled "correct the row where it is stored, and <restart>",
        "exclude the row in the query, so that it is never sent, and <reload>";

    [mqtt]
    /// The broker has lost the session, or may have lost it during an interrupted login. Messages
    /// may be missing; `detail` has the times of the gap.
    SESSION_LOST = Running "session_lost",
        "the broker has lost the session, so messages may be missing; the gap is recorded" =>
        "to prevent another gap, turn on the broker's persistence, keep client_id, and let \
         neither session_expiry_interval nor the broker end a session within the longest outage";
    /// Within the last hour, messages have waited in [the broker's
    /// queue](../guides/mqtt.md#the-brokers-queue), which silently drops messages when it is full.
    POSSIBLE_DROPS = Running "possible_drops",
        "messages have waited in the broker's queue, which drops them without notice when it is \
         full" =>
        "look for dropped messages in the broker's log or metrics; to prevent drops, give the \
         broker's queue room for all messages of the longest outage";
    /// The broker refuses the subscription to a topic filter.
    SUBSCRIPTION_REFUSED = Degraded "subscription_refused",
        "the broker refuses a filter, while the other filters are read" =>
        "allow the filter at the broker; the daemon retries",
        "correct the filter, and <reload>";
    /// The broker grants only QoS 0, or keeps no session.
    DELIVERY_DOWNGRADED = Degraded "delivery_downgraded",
        "the broker grants only QoS 0 or keeps no session, so messages can be lost" =>
        "raise the limit at the broker and <restart>",
        "if it limits a filter, accept losses: give that filter qos = 0, and <reload>",
        "if it keeps no session, accept losses: set `clean_start = true` in [sources.<source>] \
         and <reload>";
    /// A packet exceeds `max_packet_bytes`, and `on_admission_failure` is not `drop`.
    PACKET_TOO_LARGE = Error "packet_too_large",
        "a message is larger than max_packet_bytes; the broker keeps it" =>
        "raise max_packet_bytes in [sources.<source>] to the size of that message, and <reload>",
        "drop such messages, which loses them: <set-drop> and <reload>";
    /// The packet of a message is not valid MQTT, and `on_admission_failure` is not `drop`.
    PACKET_MALFORMED = Error "packet_malformed",
        "the packet of a message cannot be decoded; the broker keeps the message" =>
        "if a property of MQTT 5 is at fault, read without properties: set \
         `protocol = \"mqtt311\"` in [sources.<source>] and <reload>",
        "drop such messages, which loses them: <set-drop> and <reload>";
    /// A file of [the spool](../guides/mqtt.md#the-spool) cannot be opened or read.
    SPOOL_UNREADABLE = Degraded "spool_unreadable",
        "the spool in <state-dir> cannot be read, and newer messages wait at the broker" =>
        "correct the reported error; the daemon retries";
    /// The broker has [a session](../guides/mqtt.md#the-session) under the default `client_id`,
    /// and the source has no saved state of it.
    FOREIGN_SESSION = Error "foreign_session",
        "the session may belong to another daemon, which would lose every message that this \
         source reads" =>
        "give this source a client_id of its own in [sources.<source>], and <apply>",
        "if the session is this source's, restore the state directory, or write the session's id \
         as client_id in [sources.<source>], and <apply>";

    [captures]
    /// The capture checks or creates its publication and slot. If this persists, read `detail`.
    SETTING_UP = Starting "setting_up";
    /// The capture found a problem in the database, and keeps checking. `detail` starts with the
    /// [code of the finding](postgres-setup.md#findings).
    CAPTURE_WAITING = Degraded "capture_waiting",
        "the database is not ready for the capture" =>
        "correct the reported problem; the daemon retries";
    /// A capture cannot start until an operator acts.
    CAPTURE_REFUSED = Error "capture_refused",
        "the capture cannot start" =>
        "correct the reported problem";
    /// Postgres holds the changes of a failover slot back [for a
    /// standby](../guides/postgres-failover.md#while-a-standby-is-down).
    STANDBY_AWAITED = Degraded "standby_awaited",
        "Postgres holds changes back until a standby has them" =>
        "start the standby; the capture then continues",
        "remove its slot from synchronized_standby_slots; a failover to that standby can then \
         lose changes";
    /// The publication has no tables, or does not exist. Changes of a table are not captured until
    /// you add the table, so send its existing rows again.
    PUBLICATION_EMPTY = Degraded "publication_empty",
        "the publication has no tables, so no change is captured" =>
        "add the tables to the publication; the capture then continues";
    /// With `tables = "*"`, a table that still exists has [left the
    /// publication](postgres-setup.md#tables-that-leave-the-publication), and needs a backfill.
    TABLE_UNPUBLISHED = Degraded "table_unpublished",
        "a table has left the publication, so its changes are not captured" =>
        "add the table to the publication again; the capture then continues";
    /// Postgres refuses the application's UPDATE and DELETE of a published table, for lack of a
    /// [replica identity](postgres-setup.md#replica-identity). The source stays `Running` unless it
    /// has `snapshot = "initial"` and `row_headers`.
    TABLE_UNWRITABLE = Degraded "table_unwritable",
        "the application cannot update or delete the rows of a published table" =>
        "give the table a primary key or another replica identity";
    /// The TLS handshake failed.
    TLS_FAILED = Degraded "tls_failed",
        "the TLS handshake with the database fails" =>
        "correct the server's certificate; the daemon retries",
        "correct sslmode or sslrootcert, and <reload>";
    /// The source uses `sslmode=verify-ca` without a [root
    /// certificate](postgres-setup.md#root-certificates), so it accepts any certificate from a
    /// public authority.
    TLS_ANY_AUTHORITY = Running "tls_any_authority",
        "without a root certificate, sslmode=verify-ca accepts any public certificate" =>
        "set sslrootcert to the file of the server's authority, and <reload>",
        "set sslmode=verify-full, and <reload>";
    /// The server ended the replication stream. For a poller, the standby that it reads has paused
    /// its replay or lost its primary for the time `degraded_after`. Resume the replay, or see the
    /// standby's log. With a `restore_command`, a lost primary shows only in `detail`.
    UPSTREAM_ENDED_STREAM = Degraded "upstream_ended_stream",
        "the database has stopped sending changes" =>
        "check the database's log; the daemon reconnects";
    /// Tidegate disconnected so that undelivered rows do not block the server's shutdown. The rows
    /// are read again.
    UPSTREAM_STOPPING = Degraded "upstream_stopping",
        "the database is shutting down" =>
        "let the database stop; the capture continues when the database has restarted";
    /// The server sent inconsistent data; a new session may succeed.
    UPSTREAM_PROTOCOL = Degraded "upstream_protocol",
        "<from> sent inconsistent data" =>
        "wait while the daemon retries, and please report the error if it persists";
    /// The server sends data that this version of Tidegate does not support, and a retry would get
    /// the same data.
    UPSTREAM_UNSUITED = Error "upstream_unsuited",
        "<from> sends data that this release does not support" =>
        "correct the reported problem, then <apply>";
    /// The [snapshot](captures.md#requirements) of a table cannot be read.
    SNAPSHOT_BLOCKED = Degraded "snapshot_blocked",
        "the existing rows of a table cannot be read, while changes are still delivered" =>
        "correct the reported problem; the daemon retries";
    /// A [migration](captures.md#migrations) has changed rows without producing messages. The
    /// source stays `Running` unless it has `snapshot = "initial"` and `row_headers`.
    ROWS_MIGRATED = Degraded "rows_migrated",
        "a migration has changed the rows of a table, and Postgres sends no messages for that" =>
        "request a snapshot of the table";
    /// The file that buffers a large transaction in `state_dir` cannot be written or read.
    SPILL_FAILED = Degraded "spill_failed",
        "a large transaction cannot be buffered in <state-dir>" =>
        "free space on that disk; the daemon retries",
        "set `streaming = \"off\"` in [sources.<source>] and <reload>";
    /// A table lost a column that routing reads. The error persists across restarts.
    ROUTING_COLUMN_MISSING = Error "routing_column_missing",
        "a table has lost a column that the routing reads; restoring it helps only later rows" =>
        "name the table in by_table, and <reload>",
        "change the routing of the source, and <reload>";
    /// A [listed column](postgres-messages.md#schema-changes) or its table has changed, so that an
    /// excluded value could be sent.
    COLUMNS_CHANGED = Error "columns_changed",
        "a table or a listed column has changed, so an excluded value could be sent" =>
        "make exclude_columns and include_columns in [sources.<source>] name the table and its \
         columns as they are now, and <reload>",
        "if no excluded column was renamed, <restart>";
    /// The payload column is missing or does not match `payload_format`.
    PAYLOAD_COLUMN = Error "payload_column",
        "a row lacks the payload column, or its value does not match payload_format" =>
        "if the value has another form, set `payload_format = \"text\"` in [sources.<source>] \
         and <reload>",
        "if rows lack the column, correct payload_column, or remove it until they have passed, \
         and <reload>",
        if Polled "correct the row where it is stored, and <restart>";
    /// Rows of a captured table arrive under a [new
    /// name](../guides/recover-capture.md#rename-a-table), and are held.
    TABLE_RENAMED = Error "table_renamed",
        "rows of a captured table arrive under a new name, and are held" =>
        "to capture the table, write its new name in `tables` and <reload>",
        "to skip its rows, which loses them, remove the old name from `tables` and <reload>",
        "if another table has the old name now, skip them, which loses them, with <restart \
         --accept-gap>";

    [polling]
    /// One table cannot be read; `detail` starts with `table_missing`, `column_missing`,
    /// `no_primary_key`, `key_not_unique`, `privilege_missing`, `not_writable`, `processed_column`,
    /// `column_rule`, `routing_column`, `hidden_column`, `query_failed` or the code of a
    /// [risk](risks.md).
    TABLE_UNREADABLE = Degraded "table_unreadable",
        "a table cannot be read, while the other tables are" =>
        "correct the reported problem; the daemon retries";
    /// Polling of a table has [waited for an open transaction](pollers.md#when-a-value-settles) for
    /// the time `degraded_after`; `detail` has the transaction's pid.
    TRANSACTION_OPEN = Degraded "transaction_open",
        "polling waits for an open transaction, which may still commit earlier rows" =>
        "end that transaction; polling then continues";
    /// A table has too many rows that are [so recent that earlier ones may still
    /// appear](pollers.md#when-a-value-settles). Lower `look_back`, track a finer column, or move
    /// the sequence past the rows.
    JOURNAL_FULL = Degraded "journal_full",
        "too many rows are so recent that earlier ones may still appear" =>
        "wait; polling continues when the oldest rows have settled",
        "if this persists, lower look_back or track a finer column, and <reload>";
    /// Within the last hour, the poller found unsent rows behind its position.
    ROWS_MISSED = Degraded "rows_missed",
        "rows have appeared behind the poller's position, and were not sent" =>
        "raise look_back in [sources.<source>] and <reload>; to send the missed rows, reset the \
         source's state, which sends the other rows again too";
}

/// [`UPSTREAM_DELETED`] before all of a partition was copied.
pub(crate) const DELETED_UNCOPIED: Reason = Reason { status: Status::Degraded, ..UPSTREAM_DELETED };

/// The reasons for which a cluster that can be reached gives no session.
pub(crate) const SESSION_REFUSALS: [Reason; 4] =
    [LOGIN_REFUSED, CLUSTER_TLS_FAILED, UNTESTED_SERVER, UNKNOWN_PROTOCOL];

/// Whether this code concerns a whole server, so that every topic and task that uses it reports it.
pub(crate) fn is_outage(code: &str) -> bool {
    let of_upstream = [UPSTREAM_UNREACHABLE, UPSTREAM_NO_MAJORITY];
    let of_destination = [DESTINATION_UNREACHABLE, DESTINATION_NO_MAJORITY];
    of_upstream.iter().chain(&of_destination).chain(&SESSION_REFUSALS).any(|it| it.code == code)
}
