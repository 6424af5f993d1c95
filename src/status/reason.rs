//! The reason codes that status reports, each with its [`Status`] and its advice for the operator.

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

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $status:ident $code:literal, $advice:literal;)*) => {
        $($(#[$doc])* pub const $name: Reason =
            Reason { code: $code, status: Status::$status, advice: $advice };)*
        /// All reason codes.
        pub const ALL: &[Reason] = &[$($name),*];
    };
}

reasons! {
    /// Copying, or caught up.
    RUNNING = Running "", "";
    /// The first connection is being established.
    CONNECTING = Starting "connecting", "";
    /// Waiting, because a request on a lost connection may still reach the server.
    SETTLING = Starting "settling", "";
    /// The ends of both logs are being compared.
    RESUMING = Starting "resuming", "";
    /// The daemon is joining its group, or the source waits for an owner.
    JOINING = Starting "joining", "";
    /// Other members of the group run the source.
    STANDBY = Running "standby", "";
    /// The member has left units to others after a failure that they did not have.
    UNITS_GIVEN_UP = Running "units_given_up",
        "see this member's log for the failure; it takes units again by itself";
    /// The daemon has no lease in etcd, so it runs no shared source.
    COORDINATION_LOST = Degraded "coordination_lost",
        "bring etcd back or correct [coordination]; retried by itself, and members that reach etcd \
         take over";
    /// etcd refuses a request or does not answer it, and the lease has not run out yet.
    COORDINATION_FAILING = Degraded "coordination_failing",
        "see the detail and etcd's log; retried by itself";
    /// A member that has offered the source for longer has another configuration of it.
    CONFIG_DISAGREES = Degraded "config_disagrees",
        "compare `tidegate config show --config <config>` on both members, give all the same \
         [sources.<source>] and cluster addresses, and reload them";
    /// A command edits the shared state, or it is being adopted or exported.
    STATE_LOCKED = Degraded "state_locked",
        "let the command end; if a move was interrupted, start the daemon or repeat the command \
         where the detail says";
    /// The source's state is in etcd, and the daemon runs it without coordination.
    STATE_SHARED = Error "state_shared",
        "put [coordination] back; to run alone, export the state with that configuration first";
    /// The source has run in a group, and etcd has no state of it.
    SHARED_STATE_MISSING = Error "shared_state_missing",
        "correct etcd and group in [coordination], or restore etcd from a backup; if the state was \
         exported, remove the source here; if it is lost, see docs/guides/coordination.md";
    /// Upstream cluster does not answer.
    UPSTREAM_UNREACHABLE = Degraded "upstream_unreachable",
        "bring the upstream cluster back or correct its address; retried by itself";
    /// Destination cluster does not answer.
    DESTINATION_UNREACHABLE = Degraded "destination_unreachable",
        "bring the destination cluster back or correct its address; retried by itself";
    /// The cluster refuses the login.
    LOGIN_REFUSED = Degraded "login_refused",
        "correct the user, password or token of the cluster; retried by itself";
    /// TLS is on at one end only, or the certificate of a cluster's node is refused.
    CLUSTER_TLS_FAILED = Degraded "cluster_tls_failed",
        "change what the detail names; a new certificate or CA file is retried by itself, and a \
         changed configuration needs a restart of the daemon";
    /// The server's version is outside the tested range.
    UNTESTED_SERVER = Degraded "untested_server",
        "run a 0.9.x or 0.10.x server or set allow_untested_server = true on the cluster";
    /// The server accepts neither of the protocols that this program speaks.
    UNKNOWN_PROTOCOL = Degraded "unknown_protocol",
        "run a 0.9.x or 0.10.x server, or a release of Tidegate that speaks the server's protocol";
    /// The user lacks a permission.
    UNAUTHORIZED = Degraded "unauthorized",
        "give the user the grant that the detail names; retried by itself";
    /// The upstream topic or partition is missing, or its log is shorter than before.
    WAITING_UPSTREAM = Degraded "waiting_upstream",
        "wait, or see whether the upstream topic was deleted or its server is still starting";
    /// The same for longer than `reset_grace`, on a node that may be lagging.
    UPSTREAM_BEHIND = Degraded "upstream_behind",
        "wait if the upstream node lags, or name one that does not first in addresses; or if the \
         topic was purged or put back to an older state, copy what is there now behind the old \
         copy: run `tidegate state reset --config <config> --source <source> --topic <topic> \
         --partition <partition> --yes`, set `on_nonempty_destination = \"append\"` in \
         [sources.<source>], and run `tidegate run --config <config>`";
    /// A source with patterns has not listed upstream since the daemon started.
    DISCOVERING = Starting "discovering", "";
    /// The patterns of a source match no upstream topic.
    NO_TOPICS = Running "no_topics",
        "nothing, if the topics are created later; otherwise correct include or exclude in \
         [sources.<source>]";
    /// Upstream gives no list of its streams or of a stream's topics.
    LISTING_FAILED = Degraded "listing_failed",
        "see the detail and the upstream server's log; retried by itself, and the known topics \
         are copied meanwhile";
    /// More topics match than `max_topics` allows.
    TOO_MANY_TOPICS = Degraded "too_many_topics",
        "raise max_topics, or narrow include or exclude, in [sources.<source>], and <reload>; the \
         other topics are copied meanwhile";
    /// A matching topic cannot have a copy under the name that the source gives it.
    TOPIC_REFUSED = Degraded "topic_refused",
        "in [sources.<source>], add <topic> to exclude, or list it in include with a to_stream or \
         to_topic, and <reload>; the other topics are copied meanwhile";
    /// A discovered topic was deleted upstream, and nothing is known to be missing from its copy.
    UPSTREAM_DELETED = Running "upstream_deleted",
        "the destination keeps the copy; to forget the topic, run `tidegate state reset --config \
         <config> --source <source> --topic <topic> --yes`, then `tidegate run --config <config>`";
    /// The destination topic or partition is missing.
    WAITING_DESTINATION = Degraded "waiting_destination",
        "create the destination topic, for a mirror with as many partitions as upstream, or set \
         auto_create = true; the detail has the server's answer";
    /// The destination's log ends before the acked offset; the server may be starting.
    DESTINATION_NOT_READY = Degraded "destination_not_ready",
        "wait: the destination is read again until its end is stable";
    /// The destination temporarily refuses sends.
    NOT_ACCEPTED = Degraded "not_accepted",
        "see whether the destination cluster has a leader; retried by itself";
    /// The destination replies to reads but not to sends.
    UNANSWERED = Degraded "unanswered",
        "see why the destination answers no sends; retried by itself. If it takes messages of \
         others, the one named may be the cause: compare it with what the destination allows";
    /// No progress for `degraded_after`.
    STALLED = Degraded "stalled",
        "see the detail, the destination's load and the last error; if memory is waited for, see \
         which source holds it, or raise max_buffered_bytes";
    /// The destination refuses a send with a code that does not blame a message.
    SEND_REFUSED = Degraded "send_refused",
        "see the error in the detail and the destination's log; nothing is skipped, and the send \
         is retried by itself";
    /// The same, and the code says that the batch is too large.
    BATCH_REFUSED = Degraded "send_refused",
        "lower `max_batch_bytes` in [sources.<source>] and <reload>; nothing is skipped";
    /// An advertised address belongs to another cluster.
    FOREIGN_NODE = Running "foreign_node",
        "correct the address that the cluster's nodes advertise, or name every node in addresses; \
         meanwhile the configured addresses are used";
    /// The last round could not sync the offsets of some consumer group.
    OFFSETS_NOT_SYNCED = Running "offsets_not_synced",
        "give the user the grant that the detail names, or correct its other cause; messages are \
         copied all the same, and the offsets are retried by themselves";
    /// No longer reported: any number of partitions runs within `max_buffered_bytes`.
    BUFFERS_SHORT = Running "buffers_short", "raise max_buffered_bytes, or lower shards";
    /// The destination closes the connection on large sends, so they are kept smaller.
    SEND_LIMITED = Running "send_limited",
        "nothing is lost; for larger sends raise message_bus.max_message_size on the destination, \
         or the limit of a proxy before it; a max_batch_bytes below the limit avoids most resets";
    /// The destination closes the connection on a send of one large message.
    MESSAGE_TOO_LARGE = Degraded "message_too_large",
        "raise message_bus.max_message_size on the destination, or the limit of a proxy before \
         it, to the size that the detail names or more; retried by itself";
    /// The same in a mirror, which can skip the message.
    MIRRORED_TOO_LARGE = Degraded "message_too_large",
        "raise message_bus.max_message_size on the destination, or the limit of a proxy before \
         it, to the size that the detail names or more, and the message is retried; or skip it \
         with a gap record: `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --partition <partition> --accept-tail <position+1> --yes`, then `tidegate run \
         --config <config>`; or skip all such messages: set `on_bad_record = \"skip\"` in \
         [sources.<source>] (\"dead_letter\" also reports them in a topic), and run `tidegate run \
         --config <config>`";
    /// `max_bytes_per_second` delays the polls of a feed that has a backlog.
    THROTTLED = Running "throttled",
        "nothing is lost; to copy faster, raise max_bytes_per_second in [sources.<source>]";
    /// A balanced copy's destination shows no message, and that alone proves no loss.
    DESTINATION_EMPTY = Running "destination_empty",
        "nothing is wrong if retention removed them, or if the configured node lags; if the topic \
         was emptied, copy it again with `tidegate state reset --config <config> --source <source> \
         --topic <topic> --yes`, then `tidegate run --config <config>`";
    /// A bad message cannot be written to the dead-letter topic.
    DEAD_LETTER_UNAVAILABLE = Degraded "dead_letter_unavailable",
        "create the dead-letter topic or remove the cause that the detail names; nothing is \
         skipped meanwhile, and it is retried by itself";
    /// A state file cannot be saved for lack of space.
    DISK_FULL = Degraded "disk_full", "free space in state_dir; resumes by itself";
    /// A state file cannot be saved for another reason.
    SAVE_FAILED = Degraded "save_failed",
        "see the error and the disk under state_dir; retried with a new file";
    /// Retention removed messages before they were copied, and the policy is `fail`.
    OFFSET_EXPIRED = Error "offset_expired",
        "retention was faster than the copy; to go on behind the gap, set `on_offset_expired = \
         \"earliest_available\"` in [sources.<source>] and <reload>";
    /// The upstream topic was replaced, and the policy is `fail`.
    HISTORY_CHANGED = Error "history_changed",
        "the upstream topic is another one; to copy it from its first message, set \
         `on_history_changed = \"restart\"` in [sources.<source>] and <reload>";
    /// The upstream topic lost messages that were copied, and the policy is `fail`.
    HISTORY_LOST = Error "history_changed",
        "the upstream topic is the same and lost messages that were copied; after a crash, go on \
         where both sides agree with `tidegate state rebuild --config <config> --source <source> \
         --topic <topic> --partition <partition> --accept-tail auto --yes`, then `tidegate run \
         --config <config>`; or after a purge, copy all that is there now: set `on_history_changed \
         = \"restart\"` in [sources.<source>] and <reload>";
    /// The destination's log differs from the copy. No policy overrides this.
    DIVERGED = Error "diverged",
        "somebody else wrote to the destination partition, it lost messages in the middle, or an \
         old state file was put back; stop any other writer, then go on where both sides agree \
         with `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --partition <partition> --accept-tail auto --yes` and `tidegate run --config <config>`; \
         or go on at the last acked position, which may repeat messages, with `tidegate state \
         rebuild --config <config> --source <source> --topic <topic> --partition <partition> \
         --accept-tail <position> --yes` and `tidegate run --config <config>`";
    /// I1: a record does not follow the previous one, so it is not sent.
    OUT_OF_ORDER = Error "out_of_order",
        "nothing is lost: <restart>, and it reads its position from the destination; please \
         report it, with the log before the stop";
    /// The destination topic was deleted, replaced or purged, and the policy is `fail`.
    DESTINATION_LOST = Error "destination_lost",
        "the destination topic was deleted, replaced or purged; to copy everything again, set \
         `on_destination_lost = \"refill\"` in [sources.<source>] and <reload>; or restore it from \
         a backup, then run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --yes` and `tidegate run --config <config>`";
    /// The destination has messages but no position is saved, and the policy is `fail`.
    NONEMPTY_DESTINATION = Error "nonempty_destination",
        "the destination has messages and there is no saved position; if they are this copy's, run \
         `tidegate state rebuild --config <config> --source <source> --yes`, then `tidegate run \
         --config <config>`; or to write behind them, set `on_nonempty_destination = \"append\"` \
         in [sources.<source>] and <reload>; or empty it and <restart>";
    /// A message cannot be copied, and the policy is `fail`.
    BAD_RECORD = Error "bad_record",
        "the message at upstream offset <position> cannot be copied; skip it, which leaves a gap \
         record, with `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --partition <partition> --accept-tail <position+1> --yes`, then `tidegate run --config \
         <config>`; or skip all such messages: set `on_bad_record = \"skip\"` in \
         [sources.<source>] (\"dead_letter\" also keeps them in a topic), and run `tidegate run \
         --config <config>`; or remove it upstream and <restart>";
    /// Too many consecutive messages are bad for `on_bad_record` to skip them.
    BAD_RECORDS = Error "bad_record",
        "a fault that hits so many messages is probably not in them: remove the cause that the \
         detail names, and <restart>; or go on at a later offset, which leaves a gap record, with \
         the option --accept-tail of the command tidegate state rebuild";
    /// The upstream topic does not exist, and the policy is `fail`.
    MISSING_UPSTREAM = Error "missing_upstream",
        "create the upstream topic <topic>, then <restart>; or set `on_missing_upstream = \
         \"wait\"` in [sources.<source>] and <reload>";
    /// The upstream and the destination are the same topic on the same server.
    ONTO_ITSELF = Error "onto_itself",
        "correct the addresses of the clusters, or give <topic> a to_stream or to_topic in \
         [sources.<source>], and <reload>";
    /// The upstream topic is a copy of a topic of the destination cluster.
    ECHO = Error "echo",
        "stop the mirror that writes to <topic>; then for a failback, go on where both sides agree \
         with `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --accept-tail auto --yes`, then `tidegate run --config <config>`; or leave <topic> out of \
         [sources.<source>] and restart the daemon with `tidegate run --config <config>`";
    /// A pattern matches topics that are copies from the destination cluster.
    COPY_SKIPPED = Running "copy_skipped",
        "nothing is wrong; to copy such a topic to a new name all the same, list it in include";
    /// The options of a topic and its copy differ.
    OPTIONS_DIFFER = Running "options_differ",
        "the copy goes on; remove the cause that the detail names, or change the topic by hand";
    /// `initial_offset` is a time that has not come.
    WAITING_START = Starting "waiting_start", "wait, or set an earlier initial_offset";
    /// The destination refuses to create or grow a topic.
    CREATE_REFUSED = Degraded "create_refused",
        "create the destination topic by hand with as many partitions as upstream, or correct \
         what the server names; retried by itself";
    /// The state file is corrupt, and the policy is `fail`.
    STATE_UNREADABLE = Error "state_unreadable",
        "read the positions back from the destination with `tidegate state rebuild --config \
         <config> --source <source> --yes`, then `tidegate run --config <config>`; or if \
         partitions are balanced, begin again at initial_offset with `tidegate state reset \
         --config <config> --source <source> --yes`, then `tidegate run --config <config>`";
    /// The file of one of Iggy's connectors has errors, or asks for what is not available.
    SOURCE_REFUSED = Error "source_refused",
        "correct what the detail names, then <reload>";
    /// A source could not get its mapping, its listener, its thread or the state directory.
    START_FAILED = Error "start_failed",
        "correct what the detail names; a mapping_url and a listener are retried by themselves, \
         and otherwise <reload>";
    /// A polled server gives no complete reply.
    SERVER_UNREACHABLE = Degraded "upstream_unreachable",
        "bring the server back, or correct url, ca_file or timeout; retried by itself";
    /// A polled server refuses the query, or its reply is partial or malformed.
    QUERY_FAILED = Degraded "query_failed",
        "correct what the detail names, on the server or in the source's keys; nothing is \
         skipped, and the query is retried by itself";
    /// The reply for a single row exceeds `max_reply_bytes`.
    REPLY_TOO_LARGE = Error "reply_too_large",
        "set `max_reply_bytes = \"60MiB\"` in [sources.<source>] and <reload>; or leave the row \
         out in the query, and <reload>";
    /// A capture is checking its slot and publication.
    SETTING_UP = Starting "setting_up", "";
    /// The server ended the replication stream.
    UPSTREAM_ENDED_STREAM = Degraded "upstream_ended_stream",
        "see the database's log; retried by itself";
    /// The database is shutting down and waits for the capture to finish.
    UPSTREAM_STOPPING = Degraded "upstream_stopping",
        "let the database stop; the capture goes on when it is back";
    /// The server violated the protocol; a new session may succeed.
    UPSTREAM_PROTOCOL = Degraded "upstream_protocol", "retried by itself; report it if it stays";
    /// The server sends data that this version does not support, and would send it again.
    UPSTREAM_UNSUITED = Error "upstream_unsuited",
        "change what the detail names, then <restart>";
    /// No TLS session with the database.
    TLS_FAILED = Degraded "tls_failed",
        "correct sslmode, sslrootcert or the server's certificate; retried by itself";
    /// `verify-ca` has no root certificate, so it accepts every public certificate.
    TLS_ANY_AUTHORITY = Running "tls_any_authority",
        "set sslrootcert to the file of the server's authority, or set sslmode=verify-full, and \
         <reload>";
    /// A spill file cannot be written or read.
    SPILL_FAILED = Degraded "spill_failed",
        "free space in state_dir or set streaming = \"off\"; retried by itself";
    /// A table lost a column that routing reads.
    ROUTING_COLUMN_MISSING = Error "routing_column_missing",
        "name the table in by_table, or change the routing of the source, and <reload>: rows that \
         were written without the column stay without it; put it back for the rows to come";
    /// A captured table has a name that is not configured, so its rows would be skipped silently.
    TABLE_RENAMED = Error "table_renamed",
        "name the table as it is called now in `tables` to have its rows, and start again; or \
         leave them out for good: take the old name out of `tables`, or if another table has it \
         now, start with --accept-gap";
    /// A listed column or its table has changed, so that an excluded value could be sent.
    COLUMNS_CHANGED = Error "columns_changed",
        "make exclude_columns and include_columns in [sources.<source>] name the table and its \
         columns as they are now, and <reload>; or, if no excluded column was renamed, \
         <restart>";
    /// The payload column is missing or does not match the payload format.
    PAYLOAD_COLUMN = Error "payload_column",
        "if the detail names the form of the value, set `payload_format = \"text\"` in \
         [sources.<source>] and <reload>; or, if rows lack the column, correct payload_column, or \
         remove it until they have passed, and <reload>";
    /// Admission holds messages.
    DESTINATION_REFUSED = Degraded "destination_refused",
        "correct the routing, admit the destination or raise max_destinations in \
         [sources.<source>.routing.admission] (the detail names a row that waits), and <reload>";
    /// Messages without a destination are held.
    NO_DESTINATION = Degraded "no_destination",
        "give the source a default destination in [sources.<source>.routing], and <reload>; or \
         drop such rows: set `on_missing_destination = \"drop\"` in \
         [sources.<source>.routing.admission] and <reload>";
    /// A destination's circuit breaker is open.
    CIRCUIT_OPEN = Degraded "circuit_open",
        "see what the destination refuses; tried again by itself after cool_down";
    /// A destination lost acked messages or was recreated.
    DESTINATION_LOST_TAIL = Degraded "destination_lost_tail",
        "the destination lost messages it had acked; give it durability = \"persisted\" and fill \
         in what is missing";
    /// A destination acks before it writes to disk, and `require_durable` refuses that.
    NOT_DURABLE = Degraded "not_durable",
        "create the topic with durability = \"persisted\"; or set `require_durable = \"warn\"` in \
         [sources.<source>] and <reload>";
    /// The source cannot commit its position upstream.
    COMMIT_FAILING = Degraded "commit_failing", "see the error; retried by itself";
    /// The same for a source that cannot repeat a commit.
    COMMIT_FAILED = Error "commit_failed",
        "correct what the error names, then <restart>";
    /// A transient problem keeps a capture from starting.
    CAPTURE_WAITING = Degraded "capture_waiting", "see the detail; retried by itself";
    /// The server sends a failover slot nothing until a standby has confirmed it.
    STANDBY_AWAITED = Degraded "standby_awaited",
        "start the standby, or remove its slot from synchronized_standby_slots; resumes by itself";
    /// A capture cannot start until an operator acts.
    CAPTURE_REFUSED = Error "capture_refused", "see the detail, then restart the source";
    /// The publication has no tables, or does not exist.
    PUBLICATION_EMPTY = Degraded "publication_empty", "add the tables; resumes by itself";
    /// With `tables = "*"`, a table has left the publication and still exists.
    TABLE_UNPUBLISHED = Degraded "table_unpublished", "add the table again; resumes by itself";
    /// The snapshot of a table cannot be read.
    SNAPSHOT_BLOCKED = Degraded "snapshot_blocked",
        "correct what the detail names; retried by itself, and changes are still delivered";
    /// A file that a glob matches is not read.
    FILE_UNREADABLE = Degraded "file_unreadable",
        "correct what the detail names, or narrow paths; retried by itself, and the other files \
         are read meanwhile";
    /// A file waits at a line above `max_line_bytes`.
    LINE_TOO_LONG = Degraded "line_too_long",
        "raise max_line_bytes, or set on_admission_failure to \"drop\" or \"dead_letter\", and \
         <reload>; the other files are read meanwhile";
    /// An MQTT broker refuses a filter.
    SUBSCRIPTION_REFUSED = Degraded "subscription_refused",
        "allow the filter at the broker, or correct it and <reload>; retried by itself, and the \
         other filters are read meanwhile";
    /// An MQTT broker grants too little for delivery at least once.
    DELIVERY_DOWNGRADED = Degraded "delivery_downgraded",
        "raise the limit at the broker and <restart>; or accept losses with qos = 0 or \
         clean_start = true, and <reload>";
    /// This connection has found that the MQTT broker had lost the session.
    SESSION_LOST = Running "session_lost",
        "the gap is recorded; against another one, turn on the broker's persistence, keep \
         client_id, and raise session_expiry_interval above the longest outage";
    /// An MQTT packet exceeds `max_packet_bytes`, and the policy is `error`.
    PACKET_TOO_LARGE = Error "packet_too_large",
        "raise max_packet_bytes, or set on_admission_failure to \"drop\" or \"dead_letter\", and \
         <reload>; the broker keeps the message meanwhile";
    /// A polled table is missing or unsuitable, or a query on it fails.
    TABLE_UNREADABLE = Degraded "table_unreadable",
        "correct what the detail names; retried by itself, and the other tables are still read";
    /// A polled table has waited for an open transaction for `degraded_after`.
    TRANSACTION_OPEN = Degraded "transaction_open",
        "let the transaction that the detail names end; resumes by itself";
    /// A poller remembers as many unsettled rows as it can, and none of them settles.
    JOURNAL_FULL = Degraded "journal_full",
        "see the detail; resumes by itself when the oldest rows settle";
    /// A count has found rows behind a poller's cursor that were not sent.
    ROWS_MISSED = Degraded "rows_missed",
        "raise look_back; to send the rows, reset the source's state and read their range again";
    /// A plug-in's library does not implement the configured ABI.
    INCOMPATIBLE_ABI = Error "incompatible_abi",
        "put a library that is built for this ABI at path, then run `tidegate restart --config \
         <config> <source>`";
    /// A plug-in has crashed, hung, sent what cannot be delivered, or refused its configuration.
    PLUGIN_FAILED = Error "plugin_failed",
        "correct what the detail and the log name, then run `tidegate restart --config <config> \
         <source>`; the plug-in continues at its saved state";
    /// A call of a plug-in has returned an error.
    PLUGIN_RETRYING = Degraded "plugin_retrying",
        "see the plug-in's error in the detail; retried by itself from the saved state";
    /// A plug-in does not know the version of its saved state.
    PLUGIN_STATE_VERSION = Error "plugin_state_version",
        "put back the library that saved the state, or set on_state_mismatch = \"reset\" to start \
         over, and <reload>";
    /// An operator paused the source.
    PAUSED = Stopped "paused", "resume it with `tidegate resume --config <config> <source>`";
    /// `tidegate cutover` has stopped the mirror for good.
    CUT_OVER = Stopped "cut_over",
        "none is needed; to copy in the opposite direction, run `tidegate failback --config \
         <config> --source <source>`; or to copy again as before, delete the file that the detail \
         names, then resume the source with `tidegate resume --config <config> <source>`";
    /// `tidegate cutover --topic` has paused a topic for its last checks.
    CUTTING_OVER = Stopped "cutting_over",
        "let the cutover end; if it was interrupted, repeat it, or copy the topic again with \
         `tidegate cutover --config <config> --source <source> --topic <topic> --undo`";
    /// `tidegate cutover --topic` has stopped one topic for good.
    TOPIC_CUT_OVER = Running "topic_cut_over",
        "none is needed; to copy the topic again, run `tidegate cutover --config <config> --source \
         <source> --topic <topic> --undo`";
    /// The pause marker file cannot be read.
    PAUSE_UNKNOWN = Error "pause_unknown",
        "make the marker file readable, then resume the source with `tidegate resume --config \
         <config> <source>`; or pause it with `tidegate pause --config <config> <source>`";
    /// An orderly stop has finished.
    DRAINED = Stopped "drained", "";
    /// An orderly stop is in progress.
    DRAINING = Stopping "draining", "";
}

/// [`UPSTREAM_UNREACHABLE`] of an MQTT source.
pub(crate) const BROKER_UNREACHABLE: Reason = Reason {
    advice: "start the broker, or correct broker_url, protocol or client_id; retried by itself",
    ..UPSTREAM_UNREACHABLE
};

/// [`LOGIN_REFUSED`] of an MQTT source.
pub(crate) const BROKER_LOGIN_REFUSED: Reason = Reason {
    advice: "allow the client at the broker, which is retried by itself; or correct username and \
             password, and <reload>",
    ..LOGIN_REFUSED
};

/// [`TLS_FAILED`] of an MQTT source.
pub(crate) const BROKER_TLS_FAILED: Reason = Reason {
    advice: "correct broker_url, the files in tls or the broker's certificate; retried by itself",
    ..TLS_FAILED
};

/// [`STATE_UNREADABLE`] of a routed source.
pub(crate) const CHECKPOINT_UNREADABLE: Reason = Reason {
    advice: "run `tidegate state reset --config <config> --source <source> --yes`, then `tidegate \
             run --config <config>`: a capture continues at its slot, sends some rows again and \
             misses none, and any other kind starts over",
    ..STATE_UNREADABLE
};

/// [`DIVERGED`] of a destination that ends below what it acked.
pub(crate) const ACKED_LOST: Reason = Reason {
    advice: "acked messages are gone from the destination partition; stop any other writer, then \
             copy them again, from where both sides agree or else from the start of the copy, \
             with `tidegate state rebuild --config <config> --source <source> --topic <topic> \
             --partition <partition> --accept-tail auto --yes` and `tidegate run --config \
             <config>`",
    ..DIVERGED
};

/// [`HISTORY_CHANGED`] after `from` and `to` were swapped. No policy overrides this.
pub(crate) const REVERSED: Reason = Reason {
    advice: "from and to were swapped; for a failback, go on where both sides agree with \
             `tidegate state rebuild --config <config> --source <source> --topic <topic> \
             --accept-tail auto --yes`, then `tidegate run --config <config>`; or if nothing was \
             ever copied, run `tidegate state reset --config <config> --source <source> --topic \
             <topic> --yes`, then `tidegate run --config <config>`; or swap them back and restart \
             the daemon with `tidegate run --config <config>`",
    ..HISTORY_CHANGED
};

/// [`WAITING_UPSTREAM`] for a partition that its topic no longer has.
pub(crate) const PARTITION_REMOVED: Reason = Reason {
    advice: "partition <partition> was removed upstream; the destination keeps its copy, and to \
             forget its position run `tidegate state reset --config <config> --source <source> \
             --topic <topic> --partition <partition> --yes`, then `tidegate run --config \
             <config>`",
    ..WAITING_UPSTREAM
};

/// [`UPSTREAM_DELETED`] before all of a partition was copied.
pub(crate) const DELETED_UNCOPIED: Reason = Reason { status: Status::Degraded, ..UPSTREAM_DELETED };

/// The reason for a destination that holds messages, given the state that it reports.
pub fn of_destination(word: &str) -> Reason {
    match word {
        "circuit_open" => CIRCUIT_OPEN,
        "no_destination" => NO_DESTINATION,
        "not_durable" => NOT_DURABLE,
        "destination_lost_tail" => DESTINATION_LOST_TAIL,
        "waiting_destination" => WAITING_DESTINATION,
        _ => DESTINATION_REFUSED,
    }
}
