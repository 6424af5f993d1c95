//! The reason codes that status reports, each with its [`Status`] and its advice for the operator.
//!
//! The tables of `docs/reference/reasons.md` are generated from the comments and the advice, so a
//! link in a comment starts at that page.

#[macro_use]
mod macros;
mod variants;

pub(crate) use self::variants::*;
use super::Status;

/// One reason code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason {
    /// Machine-readable code.
    pub code: &'static str,
    /// The status that the code implies.
    pub status: Status,
    /// What an operator should do: a template for [`super::advice`].
    pub advice: &'static str,
}

reasons! {
    [every]
    /// Copying, or caught up.
    RUNNING = Running "", "";
    /// Connections are being opened, or wait for [a turn to log in](iggy-servers.md#logins).
    CONNECTING = Starting "connecting", "";
    /// The upstream server does not answer.
    UPSTREAM_UNREACHABLE = Degraded "upstream_unreachable",
        "restore the upstream server, or correct its address and <reload>; the daemon retries";
    /// The destination cluster does not answer.
    DESTINATION_UNREACHABLE = Degraded "destination_unreachable",
        "restore the destination cluster, or correct its address and <reload>; the daemon retries";
    /// TLS is on at one end only, or a node's certificate is refused under `ca_file` or `domain` of
    /// [the cluster's `tls` table](config.md#tls).
    CLUSTER_TLS_FAILED = Degraded "cluster_tls_failed",
        "correct the certificate or CA file that the detail names, and the daemon retries; or \
         correct the cluster's tls table, and <reload>";
    /// A cluster or a database (see its `pg_hba.conf`) refuses the login.
    LOGIN_REFUSED = Degraded "login_refused",
        "correct the user on the server that the detail names, and the daemon retries; or correct \
         the credentials in the configuration, and <reload>";
    /// The server is neither 0.9.x nor 0.10.x. Read its release notes before you allow it.
    UNTESTED_SERVER = Degraded "untested_server",
        "run a 0.9.x or 0.10.x server or set allow_untested_server = true on the cluster";
    /// The server accepts neither protocol 0.11.0 nor 0.12.2; `detail` names its own.
    UNKNOWN_PROTOCOL = Degraded "unknown_protocol",
        "run a 0.9.x or 0.10.x server, or a release of Tidegate that speaks the server's protocol";
    /// The user lacks a [permission](iggy-servers.md#permissions).
    UNAUTHORIZED = Degraded "unauthorized",
        "give the user the grant that the detail names; the daemon retries";
    /// The destination topic or partition is missing. A mirror needs upstream's partition count.
    WAITING_DESTINATION = Degraded "waiting_destination",
        "create the destination topic or its missing partitions, and the daemon retries; or if the \
         daemon may create them, set `auto_create = true` in [sources.<source>] and <reload>";
    /// A feed has work and has not moved for `degraded_after`, or had `commit_failure_threshold`
    /// consecutive failures. It may wait for `pending.held_by` or [memory](../../tuning.md#memory).
    STALLED = Degraded "stalled",
        "check the detail, the last error and the destination's load; if the source waits for \
         memory, find the source that holds it, or raise max_buffered_bytes";
    /// `exactly_once` [could not tell](../guides/exactly-once.md#when-it-repeats) what the
    /// destination had, and sent it again.
    POSSIBLE_REPEATS = Running "possible_repeats",
        "have the consumers of that partition drop repeats by message id";
    /// The destination closed the connection on large sends, so [they are
    /// split](../../tuning.md#the-destinations-frame-limit); `detail` has the size.
    SEND_LIMITED = Running "send_limited",
        "no message is lost; for larger sends, raise message_bus.max_message_size on the \
         destination, or the limit of its proxy; a max_batch_bytes below the limit avoids most \
         connection resets";
    /// The destination closes the connection on one message, which `detail` names. A capture can
    /// abandon its batch.
    MESSAGE_TOO_LARGE = Degraded "message_too_large",
        "raise message_bus.max_message_size on the destination, or the limit of its proxy, to at \
         least the size in the detail; the daemon retries";
    /// The destination closes the connection on one message of a mirror. An operator can [skip that
    /// message](../guides/recovery.md#name-the-position).
    MIRRORED_TOO_LARGE = Degraded "message_too_large",
        "raise message_bus.max_message_size on the destination, or the limit of its proxy, to at \
         least the size in the detail, and the daemon retries; or skip the message with a gap \
         record: <pause>run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --partition <partition> --accept-tail <position+1>`<resume>; or skip all such \
         messages: set `on_bad_record = \"skip\"` in [sources.<source>] and <reload>";
    /// The buffers are too small for all partitions. Only release 0.1.0 reports this.
    BUFFERS_SHORT = Running "buffers_short", "raise max_buffered_bytes, or lower shards";
    /// A state file cannot be saved for lack of space.
    DISK_FULL = Degraded "disk_full",
        "free space in state_dir; the daemon retries the save";
    /// A state file cannot be saved for another reason.
    SAVE_FAILED = Degraded "save_failed",
        "check the disk of state_dir for the error in the detail; the daemon retries with a new \
         file";
    /// A state file or checkpoint is [unreadable](../guides/recovery.md#lost-or-damaged-state).
    STATE_UNREADABLE = Error "state_unreadable",
        "to read the positions back from the destination, run `tidegate state rebuild --config \
         <config> --source <source> --yes`<start>; or if partitions are balanced, start again at \
         initial_offset: run `tidegate state reset --config <config> --source <source>`<start>";
    /// With `--iggy-connectors`: a connector file has an error, or asks for [what is not
    /// available](iggy-connectors.md#what-is-refused).
    SOURCE_REFUSED = Error "source_refused",
        "correct what the detail names, then <reload>";
    /// A source [could not get](reload.md#a-source-that-cannot-start) its mapping, its listener, a
    /// thread, the state directory, or its destination topic to itself.
    START_FAILED = Error "start_failed",
        "remove the cause that the detail names; the daemon retries a mapping_url and a listener, \
         and for any other cause <reload>";
    /// In `/readyz` only: a shard's event loop is stuck.
    SHARD_STUCK = Error "shard_stuck",
        "restart the daemon and report the stuck shard with the log";
    /// An orderly stop is in progress.
    DRAINING = Stopping "draining", "";
    /// An orderly stop has finished.
    DRAINED = Stopped "drained", "";
    /// An operator paused the source. A paused capture logs in every 10 s to query retained WAL, or
    /// 15 minutes after a refused login.
    PAUSED = Stopped "paused", "resume it with `tidegate resume --config <config> <source>`";
    /// [`tidegate cutover`](cutover.md) has stopped the mirror for good, unless you
    /// [undo it](cutover.md#undo-a-cutover).
    CUT_OVER = Stopped "cut_over",
        "no action is needed; to copy in the opposite direction, run `tidegate failback --config \
         <config> --source <source>`; or to copy again as before, delete the file that the detail \
         names, then resume the source with `tidegate resume --config <config> <source>`";
    /// [`cutover --topic`](cutover.md#one-topic-at-a-time) has paused a topic for its last checks.
    CUTTING_OVER = Stopped "cutting_over",
        "let the cutover end; if it was interrupted, repeat it, or copy the topic again with \
         `tidegate cutover --config <config> --source <source> --topic <topic> --undo`";
    /// `cutover --topic` has stopped one topic for good, and the others are copied.
    TOPIC_CUT_OVER = Running "topic_cut_over",
        "no action is needed; to copy the topic again, run `tidegate cutover --config <config> \
         --source <source> --topic <topic> --undo`";
    /// The pause marker or the list of cut-over topics in `state_dir` cannot be read.
    PAUSE_UNKNOWN = Error "pause_unknown",
        "make the marker file readable, then resume the source with `tidegate resume --config \
         <config> <source>`; or pause it with `tidegate pause --config <config> <source>`";

    [groups]
    /// The daemon is joining, or the source waits for an owner, for its report, or for a member
    /// that may have its state.
    JOINING = Starting "joining", "";
    /// Other members own all units of the source; `detail` names them.
    STANDBY = Running "standby", "";
    /// Units have failed on this member alone, and it [takes none for a
    /// while](groups.md#a-member-that-cannot-run-a-source).
    UNITS_GIVEN_UP = Running "units_given_up",
        "look for the failure in this member's log; the member takes units again later";
    /// etcd refuses a request or does not answer it, and the lease has not run out yet.
    COORDINATION_FAILING = Degraded "coordination_failing",
        "check etcd's log for the error in the detail; the daemon retries";
    /// The daemon has no lease in etcd, so it runs no shared source.
    COORDINATION_LOST = Degraded "coordination_lost",
        "restore etcd, or correct [coordination]; the daemon retries, and members that reach etcd \
         take over";
    /// A member that has offered the source for longer has [another
    /// configuration](../guides/coordination.md#stops-upgrades-and-changes) of it.
    CONFIG_DISAGREES = Degraded "config_disagrees",
        "compare `tidegate config show --config <config>` on both members, give all the same \
         [sources.<source>] and cluster addresses, and reload them";
    /// A `state` command or a failback edits the source, or its state is being adopted or exported.
    STATE_LOCKED = Degraded "state_locked",
        "wait for the command to end; if it was interrupted, start the daemon or repeat the \
         command on the machine that the detail names";
    /// The source has run in a group, and etcd has [no state](groups.md#a-lost-or-restored-etcd) of
    /// it.
    SHARED_STATE_MISSING = Error "shared_state_missing",
        "correct etcd and group in [coordination], or restore etcd from a backup; if the state was \
         exported, remove the source here; if it is lost, see docs/reference/groups.md";
    /// The source's state is in etcd, and the daemon has [no
    /// `[coordination]`](../guides/coordination.md#leave-the-group).
    STATE_SHARED = Error "state_shared",
        "restore [coordination]; to run without a group, first export the state with that \
         configuration";

    [mirrors]
    /// No partition is known yet, or a source with patterns has not listed upstream yet. If this
    /// persists, read the source's `findings`.
    DISCOVERING = Starting "discovering", "";
    /// The feed waits for `settle`, because a request on a lost connection may still append.
    SETTLING = Starting "settling", "";
    /// The feed compares both logs, or is queued for that. If this persists, read `detail`.
    RESUMING = Starting "resuming", "";
    /// The upstream topic or partition is missing, or its log is shorter than before.
    /// [Reset](../guides/recovery.md#reset-a-position) a partition that was removed.
    WAITING_UPSTREAM = Degraded "waiting_upstream",
        "check whether the upstream topic was deleted or its server is still starting; the daemon \
         retries";
    /// A multi-node upstream has lacked the partition, or shown a shorter log than before, for
    /// longer than `reset_grace`.
    UPSTREAM_BEHIND = Degraded "upstream_behind",
        "wait if the upstream node lags, or list a current node first in addresses; or if the \
         topic was purged or restored, append its messages to the old copy: set \
         `on_nonempty_destination = \"append\"` in [sources.<source>] and <reload>, then \
         <pause>run `tidegate state reset --config <config> --source <source> --topic <topic> \
         --partition <partition>`<resume>";
    /// The [patterns](../guides/mirror.md#mirror-a-whole-cluster) match no upstream topic.
    NO_TOPICS = Running "no_topics",
        "no action is needed if the topics are created later; otherwise correct include or exclude \
         in [sources.<source>], and <reload>";
    /// Upstream gives no list of its streams or of a stream's topics.
    LISTING_FAILED = Degraded "listing_failed",
        "check the upstream server's log for the error in the detail; the daemon retries, and \
         keeps copying the known topics";
    /// More topics match than `max_topics` allows.
    TOO_MANY_TOPICS = Degraded "too_many_topics",
        "raise max_topics, or narrow include or exclude, in [sources.<source>], and <reload>; the \
         other topics are copied meanwhile";
    /// The name of a matching topic's copy is too long, or has another writer.
    TOPIC_REFUSED = Degraded "topic_refused",
        "in [sources.<source>], add <topic> to exclude, or list it in include with a to_stream or \
         to_topic, and <reload>; only routed mirrors can share a destination topic; the other \
         topics are copied meanwhile";
    /// A discovered topic was [deleted upstream](mirrors.md#deleted-topics). The status is
    /// `Degraded` if messages were still uncopied.
    UPSTREAM_DELETED = Running "upstream_deleted",
        "the destination keeps the copy; to forget the topic, <pause>run `tidegate state reset \
         --config <config> --source <source> --topic <topic>`<resume>";
    /// The destination refuses to create or grow a topic.
    CREATE_REFUSED = Degraded "create_refused",
        "create the destination topic with as many partitions as upstream, or correct the server's \
         error in the detail; the daemon retries";
    /// The destination ends below its acks, as it may while it starts, or too few nodes answer. If
    /// `detail` says so, list every node in `addresses`.
    DESTINATION_NOT_READY = Degraded "destination_not_ready",
        "no action is needed: the daemon reads the destination until its end offset is stable";
    /// The destination refuses sends for now (code 58), or its nodes name each other as primary.
    NOT_ACCEPTED = Degraded "not_accepted",
        "check whether the destination cluster has a leader; the daemon retries";
    /// The destination answers reads but none of this source's sends.
    UNANSWERED = Degraded "unanswered",
        "check the destination's log; the daemon retries. If other clients can send, compare the \
         message in the detail with the destination's limits";
    /// The destination refuses sends with an error that blames no message, such as a full topic or
    /// an unknown code.
    SEND_REFUSED = Degraded "send_refused",
        "check the destination's log for the error in the detail; the daemon retries the send, and \
         skips no message";
    /// The destination refuses sends with an error code that says the batch is too large.
    BATCH_REFUSED = Degraded "send_refused",
        "lower `max_batch_bytes` in [sources.<source>] and <reload>; no message is skipped";
    /// The destination of a balanced copy shows no message, but [too few were
    /// copied](mirrors.md#a-purged-destination) to prove a loss.
    DESTINATION_EMPTY = Running "destination_empty",
        "no action is needed if retention removed the messages, or if the configured node lags; to \
         copy an emptied topic again, <pause>run `tidegate state reset --config <config> --source \
         <source> --topic <topic>`<resume>";
    /// [`max_bytes_per_second`](delivery.md#the-bandwidth-limit) delays a partition with a backlog.
    THROTTLED = Running "throttled",
        "no message is lost; to copy faster, raise max_bytes_per_second in [sources.<source>], and \
         <reload>";
    /// A [bad message](delivery.md#bad-records) cannot be written to the dead-letter topic, and its
    /// partition waits.
    DEAD_LETTER_UNAVAILABLE = Degraded "dead_letter_unavailable",
        "create the dead-letter topic, or remove the cause that the detail names; the daemon \
         retries, and skips no message meanwhile";
    /// An advertised address belongs to another cluster.
    FOREIGN_NODE = Running "foreign_node",
        "correct the address that the cluster's nodes advertise, or name every node in addresses; \
         meanwhile the configured addresses are used";
    /// The last round could not [sync a consumer group](cutover.md#problems).
    OFFSETS_NOT_SYNCED = Running "offsets_not_synced",
        "give the user the grant that the detail names, or correct the other cause that it names; \
         the daemon keeps copying messages, and retries the offsets";
    /// Upstream's retention deleted messages before they were copied, and the policy is `fail`. If
    /// you restore them upstream, the copy has no gap.
    OFFSET_EXPIRED = Error "offset_expired",
        "retention removed messages before they were copied; to continue after the gap, set \
         `on_offset_expired = \"earliest_available\"` in [sources.<source>] and <reload>";
    /// The upstream topic was recreated or `from` names [another
    /// cluster](../guides/topologies.md#follow-a-new-primary), and the policy is `fail`; or `from`
    /// and `to` were [swapped](cutover.md#fail-back). `detail` says which.
    HISTORY_CHANGED = Error "history_changed",
        "upstream is not the topic that was copied; if it holds the same messages, as after a \
         failover, continue where both sides agree: run `tidegate state rebuild --config <config> \
         --source <source> --accept-tail auto`<start>; or if the topic was recreated and all its \
         messages are new, copy them after the old ones: set `on_history_changed = \"restart\"` in \
         [sources.<source>] and <reload>";
    /// The upstream topic was purged or [lost its
    /// tail](../guides/recovery.md#after-an-upstream-crash), and the policy is `fail`.
    HISTORY_LOST = Error "history_changed",
        "the upstream topic has lost messages that were copied; after a crash, continue where both \
         sides agree: run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --partition <partition> --accept-tail auto`<start>; or after a purge, copy all of \
         its messages: set `on_history_changed = \"restart\"` in [sources.<source>] and <reload>";
    /// The destination differs from the copy, also after an append later than `settle` or by a
    /// [frozen member](groups.md#a-process-that-is-frozen-past-its-lease). No policy overrides
    /// this: [rebuild](../guides/recovery.md#rebuild-a-mirrors-position), if need be after
    /// restoring the destination. A destination that [does not return what it
    /// acked](mirrors.md#reading-back) gets other advice.
    DIVERGED = Error "diverged",
        "another client wrote to the destination partition, the partition lost messages, or an old \
         state file was restored; stop any other writer (several sites can share a topic only \
         through routed mirrors with exactly_once), and continue where both sides agree: run \
         `tidegate state rebuild --config <config> --source <source> --topic <topic> --partition \
         <partition> --accept-tail auto`<start>; or continue at the last acked position, which may \
         repeat messages: run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --partition <partition> --accept-tail <position>`<start>";
    /// An internal check withheld a batch that does not follow the last one.
    OUT_OF_ORDER = Error "out_of_order",
        "no message is lost: <restart>, after which the source reads its position from the \
         destination; please report this stop with the log before it";
    /// The destination topic was deleted, replaced or purged, and the policy is `fail`. A
    /// [reset](../guides/recovery.md#reset-a-position) also ends the error.
    DESTINATION_LOST = Error "destination_lost",
        "the destination topic was deleted, replaced or purged; to copy everything again, set \
         `on_destination_lost = \"refill\"` in [sources.<source>] and <reload>; or restore it from \
         a backup, and run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --yes`<start>";
    /// The destination has messages but no position is saved, and the policy is `fail`. If another
    /// mirror wrote them, the advice is to [merge the sites](../guides/topologies.md#fan-in).
    NONEMPTY_DESTINATION = Error "nonempty_destination",
        "the destination has messages and no position is saved; if this mirror wrote them, run \
         `tidegate state rebuild --config <config> --source <source> --yes`<start>; or if nothing \
         else writes there any more, write after them: set `on_nonempty_destination = \"append\"` \
         in [sources.<source>] and <reload>; or empty the topic and <restart>";
    /// A [message](delivery.md#bad-records) is corrupt, too large for a frame, refused for its
    /// content, or never acked while others are, and the policy is `fail`.
    BAD_RECORD = Error "bad_record",
        "the message at upstream offset <position> cannot be copied; to skip it with a gap record, \
         run `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --partition <partition> --accept-tail <position+1>`<start>; or skip all such messages: \
         set `on_bad_record = \"skip\"` in [sources.<source>] and <reload>; or remove it upstream \
         and <restart>";
    /// Under a policy that skips, more than 100 consecutive messages are bad.
    BAD_RECORDS = Error "bad_record",
        "so many consecutive failures probably have a cause outside the messages: remove the cause \
         that the detail names, and <restart>; or continue at a later offset, which leaves a gap \
         record, with the option --accept-tail of tidegate state rebuild";
    /// The upstream topic is a [copy of the destination](mirrors.md#mirrors-in-both-directions).
    ECHO = Error "echo",
        "stop the mirror that writes to <topic>; then for a failback, continue where both sides \
         agree: run `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --accept-tail auto`<start>; or remove <topic> from [sources.<source>] and <reload>";
    /// A pattern matches topics that are copies from the destination cluster.
    COPY_SKIPPED = Running "copy_skipped",
        "no action is needed; to copy such a topic under a new name, list it in include";
    /// A topic and its copy have [different options](mirrors.md#topic-options); `detail` says why.
    /// `sync_topic_options = true` copies them.
    OPTIONS_DIFFER = Running "options_differ",
        "the mirror keeps copying; remove the cause that the detail names, or change the topic's \
         options yourself";
    /// `initial_offset` is a time that has not come.
    WAITING_START = Starting "waiting_start", "wait, or set an earlier initial_offset";
    /// The upstream and the destination are the same topic on the same server.
    ONTO_ITSELF = Error "onto_itself",
        "correct the addresses of the clusters, or give <topic> a to_stream or to_topic in \
         [sources.<source>], and <reload>";
    /// The upstream topic does not exist, and the policy is `fail`.
    MISSING_UPSTREAM = Error "missing_upstream",
        "create the upstream topic <topic>, then <restart>; or set `on_missing_upstream = \
         \"wait\"` in [sources.<source>] and <reload>";

    [routed]
    /// A message is held; `detail` has the destination and one of `cap`, `denylist`, `unknown`,
    /// `invalid_name`, `partition_id_out_of_range`, `too_large`. It can become a [dead
    /// letter](dead-letters.md), or its batch be
    /// [abandoned](../guides/recover-capture.md#abandon-a-batch). A polled row can be corrected
    /// before a restart.
    DESTINATION_REFUSED = Degraded "destination_refused",
        "correct the routing, admit the destination or raise max_destinations in \
         [sources.<source>.routing.admission] (the detail names a held message), and <reload>; or \
         keep such messages as dead letters: <set-dead-letter>, and <reload><at-origin>";
    /// Messages without a destination are held.
    NO_DESTINATION = Degraded "no_destination",
        "send such messages to a default topic: <set-default>, and <reload>; or drop them: set \
         `on_missing_destination = \"drop\"` in [sources.<source>.routing.admission] and \
         <reload><at-origin>";
    /// A transform [refuses a payload](transforms.md#unreadable-payloads), and the message is held.
    UNREADABLE = Degraded "unreadable",
        "drop such messages: set `on_admission_failure = \"drop\"` in \
         [sources.<source>.routing.admission] and <reload>; or send them with all their fields: \
         set on_unreadable to \"pass\" in the field transform that the detail names, and \
         <reload>; or correct the Avro schema if the detail names encode, and <reload><at-origin>";
    /// A destination's circuit breaker is open; `/connectors/{key}/destinations` has its error.
    CIRCUIT_OPEN = Degraded "circuit_open",
        "remove the cause of the destination's error in the detail; the daemon retries after \
         cool_down";
    /// A destination acks before it writes to disk, and `require_durable` refuses that.
    NOT_DURABLE = Degraded "not_durable",
        "create the topic with durability = \"persisted\"; or set `require_durable = \"warn\"` in \
         [sources.<source>] and <reload>";
    /// A destination does not return messages that it acked, or was recreated. They are not resent.
    /// The reason is shown for `degraded_after`, and the loss stays among the outcomes.
    DESTINATION_LOST_TAIL = Degraded "destination_lost_tail",
        "the destination has lost acked messages; give its topic durability = \"persisted\", and \
         send the missing messages again";
    /// A file waits at a line above `max_line_bytes`, and `detail` has its offset.
    LINE_TOO_LONG = Degraded "line_too_long",
        "raise max_line_bytes, or set on_admission_failure to \"drop\" or \"dead_letter\", and \
         <reload>; the other files are read meanwhile";
    /// A matched file is not read, and each scan tries again.
    FILE_UNREADABLE = Degraded "file_unreadable",
        "remove the cause that the detail names, or narrow paths and <reload>; the daemon retries, \
         and keeps reading the other files";
    /// A plug-in's library does not implement the configured `abi`; `detail` has both.
    INCOMPATIBLE_ABI = Error "incompatible_abi",
        "install a library that is built for this ABI at path, then <restart>";
    /// A plug-in has crashed, hung, sent what cannot be delivered, or refused its configuration.
    PLUGIN_FAILED = Error "plugin_failed",
        "remove the cause that the detail and the log name, then <apply>; the plug-in continues at \
         its saved state";
    /// A plug-in's call returned an error, and the plug-in is opened again with back-off.
    PLUGIN_RETRYING = Degraded "plugin_retrying",
        "remove the cause of the plug-in's error in the detail; the daemon retries from the saved \
         state";
    /// A plug-in does not know the version of its saved state.
    PLUGIN_STATE_VERSION = Error "plugin_state_version",
        "restore the library that saved the state, and <restart>; or discard the state: set \
         `on_state_mismatch = \"reset\"` in [sources.<source>] and <reload>";
    /// The source cannot commit its position upstream.
    COMMIT_FAILING = Degraded "commit_failing",
        "remove the cause of the error in the detail; the daemon retries";
    /// The source cannot commit its position upstream, and cannot repeat that commit.
    COMMIT_FAILED = Error "commit_failed",
        "remove the cause of the error in the detail, then <restart>";

    [pollers]
    /// A polled server gives no complete reply.
    SERVER_UNREACHABLE = Degraded "upstream_unreachable",
        "restore the server, and the daemon retries; or correct url, ca_file or timeout, and \
         <reload>";
    /// The server refuses the query, or its reply is partial or malformed; no row of it is used.
    QUERY_FAILED = Degraded "query_failed",
        "correct the error in the detail on the server, and the daemon retries; or correct it in \
         [sources.<source>], and <reload>; no row is skipped";
    /// The reply for one row exceeds `max_reply_bytes`; the rows before it are delivered.
    REPLY_TOO_LARGE = Error "reply_too_large",
        "set `max_reply_bytes = \"60MiB\"` in [sources.<source>] and <reload>; or exclude the row \
         in the query, and <reload><at-origin>";

    [mqtt]
    /// This connection found the session lost, or follows an interrupted login; `detail` has the
    /// times of the gap.
    SESSION_LOST = Running "session_lost",
        "the gap is recorded; to prevent another, turn on the broker's persistence, keep \
         client_id, and raise session_expiry_interval above the longest outage";
    /// Within the last hour, messages have waited in [the broker's
    /// queue](../guides/mqtt.md#the-brokers-queue), which drops without notice when it is full.
    POSSIBLE_DROPS = Running "possible_drops",
        "look for dropped messages in the broker's log or metrics; to prevent drops, give the \
         broker's queue room for all messages of the longest outage";
    /// An MQTT broker refuses a filter.
    SUBSCRIPTION_REFUSED = Degraded "subscription_refused",
        "allow the filter at the broker, or correct it and <reload>; the daemon retries, and \
         keeps reading the other filters";
    /// The broker grants only QoS 0, or keeps no session.
    DELIVERY_DOWNGRADED = Degraded "delivery_downgraded",
        "raise the limit at the broker and <restart>; or accept losses: give the filter that the \
         detail names qos = 0, and <reload>; or if it names none, set `clean_start = true` in \
         [sources.<source>] and <reload>";
    /// A packet exceeds `max_packet_bytes` under `on_admission_failure = "error"`.
    PACKET_TOO_LARGE = Error "packet_too_large",
        "raise max_packet_bytes in [sources.<source>] to the size in the detail, and <reload>; or \
         drop such messages: set `on_admission_failure = \"drop\"` in \
         [sources.<source>.routing.admission] and <reload>; the broker keeps a message of QoS 1 or \
         2 meanwhile";

    [captures]
    /// The capture checks or creates its publication and slot. If this persists, read `detail`.
    SETTING_UP = Starting "setting_up", "";
    /// The capture's checks of the database found a problem, and are repeated. `detail` starts with
    /// the [code of the finding](postgres-setup.md#findings).
    CAPTURE_WAITING = Degraded "capture_waiting",
        "remove the cause that the detail names; the daemon retries";
    /// A capture cannot start until an operator acts.
    CAPTURE_REFUSED = Error "capture_refused",
        "remove the cause that the detail names";
    /// Postgres holds the changes of a failover slot back [for a
    /// standby](../guides/postgres-failover.md#while-a-standby-is-down).
    STANDBY_AWAITED = Degraded "standby_awaited",
        "start the standby, or remove its slot from synchronized_standby_slots; the capture then \
         continues";
    /// The publication has no tables, or does not exist. Changes of a table are not captured until
    /// you add it, so send its existing rows again.
    PUBLICATION_EMPTY = Degraded "publication_empty",
        "add the tables to the publication; the capture then continues";
    /// With `tables = "*"`, a table that still exists has [left the
    /// publication](postgres-setup.md#tables-that-leave-the-publication), and needs a backfill.
    TABLE_UNPUBLISHED = Degraded "table_unpublished",
        "add the table to the publication again; the capture then continues";
    /// The TLS handshake failed.
    TLS_FAILED = Degraded "tls_failed",
        "correct the server's certificate, and the daemon retries; or correct sslmode or \
         sslrootcert, and <reload>";
    /// `sslmode=verify-ca` has no [root certificate](postgres-setup.md#root-certificates), and
    /// accepts any public certificate.
    TLS_ANY_AUTHORITY = Running "tls_any_authority",
        "set sslrootcert to the file of the server's authority, or set sslmode=verify-full, and \
         <reload>";
    /// The server ended the replication stream. For a poller: a standby has paused its replay or
    /// lost its primary for `degraded_after`, so resume the replay or see the standby's log. With a
    /// `restore_command`, a lost primary shows only in `detail`.
    UPSTREAM_ENDED_STREAM = Degraded "upstream_ended_stream",
        "check the database's log; the daemon reconnects";
    /// Tidegate disconnected so that undelivered rows do not block the server's shutdown. The rows
    /// are read again.
    UPSTREAM_STOPPING = Degraded "upstream_stopping",
        "let the database stop; the capture continues when the database has restarted";
    /// The server sent inconsistent data; a new session may succeed.
    UPSTREAM_PROTOCOL = Degraded "upstream_protocol",
        "the daemon retries; please report the error if it persists";
    /// The server sends data that this version does not support, and would send it again.
    UPSTREAM_UNSUITED = Error "upstream_unsuited",
        "remove the cause that the detail names, then <apply>";
    /// The [snapshot](captures.md#requirements) of a table cannot be read.
    SNAPSHOT_BLOCKED = Degraded "snapshot_blocked",
        "remove the cause that the detail names; the daemon retries, and keeps delivering changes";
    /// A spill file cannot be written or read.
    SPILL_FAILED = Degraded "spill_failed",
        "free space in state_dir, and the daemon retries; or set `streaming = \"off\"` in \
         [sources.<source>] and <reload>";
    /// A table lost a column that routing reads. This is remembered across restarts.
    ROUTING_COLUMN_MISSING = Error "routing_column_missing",
        "name the table in by_table, or change the routing of the source, and <reload>; restoring \
         the column helps only the rows that are written afterwards";
    /// A [listed column](postgres-messages.md#schema-changes) or its table has changed, so that an
    /// excluded value could be sent.
    COLUMNS_CHANGED = Error "columns_changed",
        "make exclude_columns and include_columns in [sources.<source>] name the table and its \
         columns as they are now, and <reload>; or, if no excluded column was renamed, \
         <restart>";
    /// The payload column is missing or does not match `payload_format`.
    PAYLOAD_COLUMN = Error "payload_column",
        "if the detail names the form of the value, set `payload_format = \"text\"` in \
         [sources.<source>] and <reload>; or, if rows lack the column, correct payload_column, or \
         remove it until they have passed, and <reload><at-origin>";
    /// Rows of a captured table arrive under a [new
    /// name](../guides/recover-capture.md#rename-a-table), and are held.
    TABLE_RENAMED = Error "table_renamed",
        "to capture the table, write its new name in `tables` and <reload>; or to skip its rows, \
         remove the old name from `tables` and <reload>; or if another table has the old name now, \
         skip them with <restart --accept-gap>";

    [polling]
    /// One table cannot be read; `detail` starts with `table_missing`, `column_missing`,
    /// `no_primary_key`, `key_not_unique`, `privilege_missing`, `not_writable`, `processed_column`,
    /// `column_rule` or `query_failed`.
    TABLE_UNREADABLE = Degraded "table_unreadable",
        "remove the cause that the detail names; the daemon retries, and keeps reading the other \
         tables";
    /// A table has [waited for a transaction](pollers.md#when-a-value-settles) for
    /// `degraded_after`; `detail` has its pid.
    TRANSACTION_OPEN = Degraded "transaction_open",
        "end the transaction that the detail names; polling then continues";
    /// A table has [too many rows that cannot settle](pollers.md#when-a-value-settles). Lower
    /// `look_back`, track a finer column, or move the sequence past the rows.
    JOURNAL_FULL = Degraded "journal_full",
        "polling continues when the oldest rows have settled; the detail says what they wait for";
    /// Within the last hour, a count found unsent rows behind a poller's cursor.
    ROWS_MISSED = Degraded "rows_missed",
        "raise look_back in [sources.<source>] and <reload>; to send the missed rows, reset the \
         source's state, which sends the other rows again too";
}

/// [`UPSTREAM_DELETED`] before all of a partition was copied.
pub(crate) const DELETED_UNCOPIED: Reason = Reason { status: Status::Degraded, ..UPSTREAM_DELETED };

/// The reason for a destination that holds messages, given the state that it reports.
pub fn of_destination(word: &str) -> Reason {
    match word {
        "circuit_open" => CIRCUIT_OPEN,
        "no_destination" => NO_DESTINATION,
        "unreadable" => UNREADABLE,
        "not_durable" => NOT_DURABLE,
        "destination_lost_tail" => DESTINATION_LOST_TAIL,
        "waiting_destination" => WAITING_DESTINATION,
        _ => DESTINATION_REFUSED,
    }
}
