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
        #[cfg(test)]
        pub(crate) const NAMED: &[(&str, Reason)] = &[$((stringify!($name), $name)),*];
    };
}

/// Reasons with the code and status of another, and advice of their own.
macro_rules! variants {
    ($($(#[$doc:meta])* $name:ident = $base:ident, $advice:literal;)*) => {
        $($(#[$doc])* pub(crate) const $name: Reason = Reason { advice: $advice, ..$base };)*
        #[cfg(test)]
        pub(crate) const VARIANTS: &[(&str, Reason)] = &[$((stringify!($name), $name)),*];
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
        "look for the failure in this member's log; the member takes units again later";
    /// The daemon has no lease in etcd, so it runs no shared source.
    COORDINATION_LOST = Degraded "coordination_lost",
        "restore etcd, or correct [coordination]; the daemon retries, and members that reach etcd \
         take over";
    /// etcd refuses a request or does not answer it, and the lease has not run out yet.
    COORDINATION_FAILING = Degraded "coordination_failing",
        "check etcd's log for the error in the detail; the daemon retries";
    /// A member that has offered the source for longer has another configuration of it.
    CONFIG_DISAGREES = Degraded "config_disagrees",
        "compare `tidegate config show --config <config>` on both members, give all the same \
         [sources.<source>] and cluster addresses, and reload them";
    /// A command edits the shared state, or it is being adopted or exported.
    STATE_LOCKED = Degraded "state_locked",
        "wait for the command to end; if it was interrupted, start the daemon or repeat the \
         command on the machine that the detail names";
    /// The source's state is in etcd, and the daemon runs it without coordination.
    STATE_SHARED = Error "state_shared",
        "restore [coordination]; to run without a group, first export the state with that \
         configuration";
    /// The source has run in a group, and etcd has no state of it.
    SHARED_STATE_MISSING = Error "shared_state_missing",
        "correct etcd and group in [coordination], or restore etcd from a backup; if the state was \
         exported, remove the source here; if it is lost, see docs/guides/coordination.md";
    /// Upstream cluster does not answer.
    UPSTREAM_UNREACHABLE = Degraded "upstream_unreachable",
        "restore the upstream server, or correct its address and <reload>; the daemon retries";
    /// Destination cluster does not answer.
    DESTINATION_UNREACHABLE = Degraded "destination_unreachable",
        "restore the destination cluster, or correct its address and <reload>; the daemon retries";
    /// The cluster refuses the login.
    LOGIN_REFUSED = Degraded "login_refused",
        "correct the user on the server that the detail names, and the daemon retries; or correct \
         the credentials in the configuration, and <reload>";
    /// TLS is on at one end only, or the certificate of a cluster's node is refused.
    CLUSTER_TLS_FAILED = Degraded "cluster_tls_failed",
        "correct the certificate or CA file that the detail names, and the daemon retries; or \
         correct the cluster's tls table, and <reload>";
    /// The server's version is outside the tested range.
    UNTESTED_SERVER = Degraded "untested_server",
        "run a 0.9.x or 0.10.x server or set allow_untested_server = true on the cluster";
    /// The server accepts neither of the protocols that this program speaks.
    UNKNOWN_PROTOCOL = Degraded "unknown_protocol",
        "run a 0.9.x or 0.10.x server, or a release of Tidegate that speaks the server's protocol";
    /// The user lacks a permission.
    UNAUTHORIZED = Degraded "unauthorized",
        "give the user the grant that the detail names; the daemon retries";
    /// The upstream topic or partition is missing, or its log is shorter than before.
    WAITING_UPSTREAM = Degraded "waiting_upstream",
        "check whether the upstream topic was deleted or its server is still starting; the daemon \
         retries";
    /// The same for longer than `reset_grace`, on a node that may be lagging.
    UPSTREAM_BEHIND = Degraded "upstream_behind",
        "wait if the upstream node lags, or list a current node first in addresses; or if the \
         topic was purged or restored, append its messages to the old copy: set \
         `on_nonempty_destination = \"append\"` in [sources.<source>] and <reload>, then \
         <pause>run `tidegate state reset --config <config> --source <source> --topic <topic> \
         --partition <partition>`<resume>";
    /// A source with patterns has not listed upstream since the daemon started.
    DISCOVERING = Starting "discovering", "";
    /// The patterns of a source match no upstream topic.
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
    /// A matching topic cannot have a copy under the name that the source gives it.
    TOPIC_REFUSED = Degraded "topic_refused",
        "in [sources.<source>], add <topic> to exclude, or list it in include with a to_stream or \
         to_topic, and <reload>; the other topics are copied meanwhile";
    /// A discovered topic was deleted upstream, and nothing is known to be missing from its copy.
    UPSTREAM_DELETED = Running "upstream_deleted",
        "the destination keeps the copy; to forget the topic, <pause>run `tidegate state reset \
         --config <config> --source <source> --topic <topic>`<resume>";
    /// The destination topic or partition is missing.
    WAITING_DESTINATION = Degraded "waiting_destination",
        "create the destination topic or its missing partitions, and the daemon retries; or if the \
         daemon may create them, set `auto_create = true` in [sources.<source>] and <reload>";
    /// The destination's log ends before the acked offset; the server may be starting.
    DESTINATION_NOT_READY = Degraded "destination_not_ready",
        "no action is needed: the daemon reads the destination until its end offset is stable";
    /// The destination temporarily refuses sends.
    NOT_ACCEPTED = Degraded "not_accepted",
        "check whether the destination cluster has a leader; the daemon retries";
    /// The destination replies to reads but not to sends.
    UNANSWERED = Degraded "unanswered",
        "check the destination's log; the daemon retries. If other clients can send, compare the \
         message in the detail with the destination's limits";
    /// No progress for `degraded_after`.
    STALLED = Degraded "stalled",
        "check the detail, the last error and the destination's load; if the source waits for \
         memory, find the source that holds it, or raise max_buffered_bytes";
    /// The destination refuses a send with a code that does not blame a message.
    SEND_REFUSED = Degraded "send_refused",
        "check the destination's log for the error in the detail; the daemon retries the send, and \
         skips no message";
    /// The same, and the code says that the batch is too large.
    BATCH_REFUSED = Degraded "send_refused",
        "lower `max_batch_bytes` in [sources.<source>] and <reload>; no message is skipped";
    /// An advertised address belongs to another cluster.
    FOREIGN_NODE = Running "foreign_node",
        "correct the address that the cluster's nodes advertise, or name every node in addresses; \
         meanwhile the configured addresses are used";
    /// The last round could not sync the offsets of some consumer group.
    OFFSETS_NOT_SYNCED = Running "offsets_not_synced",
        "give the user the grant that the detail names, or correct the other cause that it names; \
         the daemon keeps copying messages, and retries the offsets";
    /// No longer reported: any number of partitions runs within `max_buffered_bytes`.
    BUFFERS_SHORT = Running "buffers_short", "raise max_buffered_bytes, or lower shards";
    /// The destination closes the connection on large sends, so they are kept smaller.
    SEND_LIMITED = Running "send_limited",
        "no message is lost; for larger sends, raise message_bus.max_message_size on the \
         destination, or the limit of its proxy; a max_batch_bytes below the limit avoids most \
         connection resets";
    /// `exactly_once` could not tell whether the destination had some messages, and sent them.
    POSSIBLE_REPEATS = Running "possible_repeats",
        "no message was skipped; have the consumers of that partition drop repeats by message id";
    /// The destination closes the connection on a send of one large message.
    MESSAGE_TOO_LARGE = Degraded "message_too_large",
        "raise message_bus.max_message_size on the destination, or the limit of its proxy, to at \
         least the size in the detail; the daemon retries";
    /// The same in a mirror, which can skip the message.
    MIRRORED_TOO_LARGE = Degraded "message_too_large",
        "raise message_bus.max_message_size on the destination, or the limit of its proxy, to at \
         least the size in the detail, and the daemon retries; or skip the message with a gap \
         record: <pause>run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --partition <partition> --accept-tail <position+1>`<resume>; or skip all such \
         messages: set `on_bad_record = \"skip\"` in [sources.<source>] and <reload>";
    /// `max_bytes_per_second` delays the polls of a feed that has a backlog.
    THROTTLED = Running "throttled",
        "no message is lost; to copy faster, raise max_bytes_per_second in [sources.<source>], and \
         <reload>";
    /// A balanced copy's destination shows no message, and that alone proves no loss.
    DESTINATION_EMPTY = Running "destination_empty",
        "no action is needed if retention removed the messages, or if the configured node lags; to \
         copy an emptied topic again, <pause>run `tidegate state reset --config <config> --source \
         <source> --topic <topic>`<resume>";
    /// A bad message cannot be written to the dead-letter topic.
    DEAD_LETTER_UNAVAILABLE = Degraded "dead_letter_unavailable",
        "create the dead-letter topic, or remove the cause that the detail names; the daemon \
         retries, and skips no message meanwhile";
    /// A state file cannot be saved for lack of space.
    DISK_FULL = Degraded "disk_full",
        "free space in state_dir; the daemon retries the save";
    /// A state file cannot be saved for another reason.
    SAVE_FAILED = Degraded "save_failed",
        "check the disk of state_dir for the error in the detail; the daemon retries with a new \
         file";
    /// Retention removed messages before they were copied, and the policy is `fail`.
    OFFSET_EXPIRED = Error "offset_expired",
        "retention removed messages before they were copied; to continue after the gap, set \
         `on_offset_expired = \"earliest_available\"` in [sources.<source>] and <reload>";
    /// The upstream topic was replaced, and the policy is `fail`.
    HISTORY_CHANGED = Error "history_changed",
        "the upstream topic was replaced; to copy the new one from its first message, set \
         `on_history_changed = \"restart\"` in [sources.<source>] and <reload>";
    /// The upstream topic lost messages that were copied, and the policy is `fail`.
    HISTORY_LOST = Error "history_changed",
        "the upstream topic has lost messages that were copied; after a crash, continue where both \
         sides agree: run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --partition <partition> --accept-tail auto`<start>; or after a purge, copy all of \
         its messages: set `on_history_changed = \"restart\"` in [sources.<source>] and <reload>";
    /// The destination's log differs from the copy. No policy overrides this.
    DIVERGED = Error "diverged",
        "another client wrote to the destination partition, the partition lost messages, or an old \
         state file was restored; stop any other writer, and continue where both sides agree: run \
         `tidegate state rebuild --config <config> --source <source> --topic <topic> --partition \
         <partition> --accept-tail auto`<start>; or continue at the last acked position, which may \
         repeat messages: run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --partition <partition> --accept-tail <position>`<start>";
    /// I1: a record does not follow the previous one, so it is not sent.
    OUT_OF_ORDER = Error "out_of_order",
        "no message is lost: <restart>, after which the source reads its position from the \
         destination; please report this stop with the log before it";
    /// The destination topic was deleted, replaced or purged, and the policy is `fail`.
    DESTINATION_LOST = Error "destination_lost",
        "the destination topic was deleted, replaced or purged; to copy everything again, set \
         `on_destination_lost = \"refill\"` in [sources.<source>] and <reload>; or restore it from \
         a backup, and run `tidegate state rebuild --config <config> --source <source> --topic \
         <topic> --yes`<start>";
    /// The destination has messages but no position is saved, and the policy is `fail`.
    NONEMPTY_DESTINATION = Error "nonempty_destination",
        "the destination has messages and no position is saved; if this mirror wrote them, run \
         `tidegate state rebuild --config <config> --source <source> --yes`<start>; or to write \
         after them, set `on_nonempty_destination = \"append\"` in [sources.<source>] and \
         <reload>; or empty the topic and <restart>";
    /// A message cannot be copied, and the policy is `fail`.
    BAD_RECORD = Error "bad_record",
        "the message at upstream offset <position> cannot be copied; to skip it with a gap record, \
         run `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --partition <partition> --accept-tail <position+1>`<start>; or skip all such messages: \
         set `on_bad_record = \"skip\"` in [sources.<source>] and <reload>; or remove it upstream \
         and <restart>";
    /// Too many consecutive messages are bad for `on_bad_record` to skip them.
    BAD_RECORDS = Error "bad_record",
        "so many consecutive failures probably have a cause outside the messages: remove the cause \
         that the detail names, and <restart>; or continue at a later offset, which leaves a gap \
         record, with the option --accept-tail of tidegate state rebuild";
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
        "stop the mirror that writes to <topic>; then for a failback, continue where both sides \
         agree: run `tidegate state rebuild --config <config> --source <source> --topic <topic> \
         --accept-tail auto`<start>; or remove <topic> from [sources.<source>] and <reload>";
    /// A pattern matches topics that are copies from the destination cluster.
    COPY_SKIPPED = Running "copy_skipped",
        "no action is needed; to copy such a topic under a new name, list it in include";
    /// The options of a topic and its copy differ.
    OPTIONS_DIFFER = Running "options_differ",
        "the mirror keeps copying; remove the cause that the detail names, or change the topic's \
         options yourself";
    /// `initial_offset` is a time that has not come.
    WAITING_START = Starting "waiting_start", "wait, or set an earlier initial_offset";
    /// The destination refuses to create or grow a topic.
    CREATE_REFUSED = Degraded "create_refused",
        "create the destination topic with as many partitions as upstream, or correct the server's \
         error in the detail; the daemon retries";
    /// The state file is corrupt, and the policy is `fail`.
    STATE_UNREADABLE = Error "state_unreadable",
        "to read the positions back from the destination, run `tidegate state rebuild --config \
         <config> --source <source> --yes`<start>; or if partitions are balanced, start again at \
         initial_offset: run `tidegate state reset --config <config> --source <source>`<start>";
    /// The file of one of Iggy's connectors has errors, or asks for what is not available.
    SOURCE_REFUSED = Error "source_refused",
        "correct what the detail names, then <reload>";
    /// A source could not get its mapping, its listener, its thread or the state directory.
    START_FAILED = Error "start_failed",
        "remove the cause that the detail names; the daemon retries a mapping_url and a listener, \
         and for any other cause <reload>";
    /// A polled server gives no complete reply.
    SERVER_UNREACHABLE = Degraded "upstream_unreachable",
        "restore the server, and the daemon retries; or correct url, ca_file or timeout, and \
         <reload>";
    /// A polled server refuses the query, or its reply is partial or malformed.
    QUERY_FAILED = Degraded "query_failed",
        "correct the error in the detail on the server, and the daemon retries; or correct it in \
         [sources.<source>], and <reload>; no row is skipped";
    /// The reply for a single row exceeds `max_reply_bytes`.
    REPLY_TOO_LARGE = Error "reply_too_large",
        "set `max_reply_bytes = \"60MiB\"` in [sources.<source>] and <reload>; or exclude the row \
         in the query, and <reload><at-origin>";
    /// A capture is checking its slot and publication.
    SETTING_UP = Starting "setting_up", "";
    /// The server ended the replication stream.
    UPSTREAM_ENDED_STREAM = Degraded "upstream_ended_stream",
        "check the database's log; the daemon reconnects";
    /// The database is shutting down and waits for the capture to finish.
    UPSTREAM_STOPPING = Degraded "upstream_stopping",
        "let the database stop; the capture continues when the database has restarted";
    /// The server violated the protocol; a new session may succeed.
    UPSTREAM_PROTOCOL = Degraded "upstream_protocol",
        "the daemon retries; please report the error if it persists";
    /// The server sends data that this version does not support, and would send it again.
    UPSTREAM_UNSUITED = Error "upstream_unsuited",
        "remove the cause that the detail names, then <apply>";
    /// No TLS session with the database.
    TLS_FAILED = Degraded "tls_failed",
        "correct the server's certificate, and the daemon retries; or correct sslmode or \
         sslrootcert, and <reload>";
    /// `verify-ca` has no root certificate, so it accepts every public certificate.
    TLS_ANY_AUTHORITY = Running "tls_any_authority",
        "set sslrootcert to the file of the server's authority, or set sslmode=verify-full, and \
         <reload>";
    /// A spill file cannot be written or read.
    SPILL_FAILED = Degraded "spill_failed",
        "free space in state_dir, and the daemon retries; or set `streaming = \"off\"` in \
         [sources.<source>] and <reload>";
    /// A table lost a column that routing reads.
    ROUTING_COLUMN_MISSING = Error "routing_column_missing",
        "name the table in by_table, or change the routing of the source, and <reload>; restoring \
         the column helps only the rows that are written afterwards";
    /// A captured table has a name that is not configured, so its rows would be skipped silently.
    TABLE_RENAMED = Error "table_renamed",
        "to capture the table, write its new name in `tables` and <reload>; or to skip its rows, \
         remove the old name from `tables` and <reload>; or if another table has the old name now, \
         skip them with <restart --accept-gap>";
    /// A listed column or its table has changed, so that an excluded value could be sent.
    COLUMNS_CHANGED = Error "columns_changed",
        "make exclude_columns and include_columns in [sources.<source>] name the table and its \
         columns as they are now, and <reload>; or, if no excluded column was renamed, \
         <restart>";
    /// The payload column is missing or does not match the payload format.
    PAYLOAD_COLUMN = Error "payload_column",
        "if the detail names the form of the value, set `payload_format = \"text\"` in \
         [sources.<source>] and <reload>; or, if rows lack the column, correct payload_column, or \
         remove it until they have passed, and <reload><at-origin>";
    /// Admission holds messages.
    DESTINATION_REFUSED = Degraded "destination_refused",
        "correct the routing, admit the destination or raise max_destinations in \
         [sources.<source>.routing.admission] (the detail names a held message), and <reload>; or \
         keep such messages as dead letters: <set-dead-letter>, and <reload><at-origin>";
    /// Messages without a destination are held.
    NO_DESTINATION = Degraded "no_destination",
        "send such messages to a default topic: <set-default>, and <reload>; or drop them: set \
         `on_missing_destination = \"drop\"` in [sources.<source>.routing.admission] and \
         <reload><at-origin>";
    /// A transform refuses a message that it cannot read, and the message is held.
    UNREADABLE = Degraded "unreadable",
        "drop such messages: set `on_admission_failure = \"drop\"` in \
         [sources.<source>.routing.admission] and <reload>; or send them with all their fields: \
         set on_unreadable to \"pass\" in the field transform that the detail names, and \
         <reload>; or correct the Avro schema if the detail names encode, and <reload><at-origin>";
    /// A destination's circuit breaker is open.
    CIRCUIT_OPEN = Degraded "circuit_open",
        "remove the cause of the destination's error in the detail; the daemon retries after \
         cool_down";
    /// A destination lost acked messages or was recreated.
    DESTINATION_LOST_TAIL = Degraded "destination_lost_tail",
        "the destination has lost acked messages; give its topic durability = \"persisted\", and \
         send the missing messages again";
    /// A destination acks before it writes to disk, and `require_durable` refuses that.
    NOT_DURABLE = Degraded "not_durable",
        "create the topic with durability = \"persisted\"; or set `require_durable = \"warn\"` in \
         [sources.<source>] and <reload>";
    /// The source cannot commit its position upstream.
    COMMIT_FAILING = Degraded "commit_failing",
        "remove the cause of the error in the detail; the daemon retries";
    /// The same for a source that cannot repeat a commit.
    COMMIT_FAILED = Error "commit_failed",
        "remove the cause of the error in the detail, then <restart>";
    /// A transient problem keeps a capture from starting.
    CAPTURE_WAITING = Degraded "capture_waiting",
        "remove the cause that the detail names; the daemon retries";
    /// The server sends a failover slot nothing until a standby has confirmed it.
    STANDBY_AWAITED = Degraded "standby_awaited",
        "start the standby, or remove its slot from synchronized_standby_slots; the capture then \
         continues";
    /// A capture cannot start until an operator acts.
    CAPTURE_REFUSED = Error "capture_refused",
        "remove the cause that the detail names";
    /// The publication has no tables, or does not exist.
    PUBLICATION_EMPTY = Degraded "publication_empty",
        "add the tables to the publication; the capture then continues";
    /// With `tables = "*"`, a table has left the publication and still exists.
    TABLE_UNPUBLISHED = Degraded "table_unpublished",
        "add the table to the publication again; the capture then continues";
    /// The snapshot of a table cannot be read.
    SNAPSHOT_BLOCKED = Degraded "snapshot_blocked",
        "remove the cause that the detail names; the daemon retries, and keeps delivering changes";
    /// A file that a glob matches is not read.
    FILE_UNREADABLE = Degraded "file_unreadable",
        "remove the cause that the detail names, or narrow paths and <reload>; the daemon retries, \
         and keeps reading the other files";
    /// A file waits at a line above `max_line_bytes`.
    LINE_TOO_LONG = Degraded "line_too_long",
        "raise max_line_bytes, or set on_admission_failure to \"drop\" or \"dead_letter\", and \
         <reload>; the other files are read meanwhile";
    /// An MQTT broker refuses a filter.
    SUBSCRIPTION_REFUSED = Degraded "subscription_refused",
        "allow the filter at the broker, or correct it and <reload>; the daemon retries, and \
         keeps reading the other filters";
    /// An MQTT broker grants too little for delivery at least once.
    DELIVERY_DOWNGRADED = Degraded "delivery_downgraded",
        "raise the limit at the broker and <restart>; or accept losses: give the filter that the \
         detail names qos = 0, and <reload>; or if it names none, set `clean_start = true` in \
         [sources.<source>] and <reload>";
    /// This connection has found that the MQTT broker had lost the session.
    SESSION_LOST = Running "session_lost",
        "the gap is recorded; to prevent another, turn on the broker's persistence, keep \
         client_id, and raise session_expiry_interval above the longest outage";
    /// An MQTT packet exceeds `max_packet_bytes`, and the policy is `error`.
    PACKET_TOO_LARGE = Error "packet_too_large",
        "raise max_packet_bytes in [sources.<source>] to the size in the detail, and <reload>; or \
         drop such messages: set `on_admission_failure = \"drop\"` in \
         [sources.<source>.routing.admission] and <reload>; the broker keeps a message of QoS 1 or \
         2 meanwhile";
    /// A polled table is missing or unsuitable, or a query on it fails.
    TABLE_UNREADABLE = Degraded "table_unreadable",
        "remove the cause that the detail names; the daemon retries, and keeps reading the other \
         tables";
    /// A polled table has waited for an open transaction for `degraded_after`.
    TRANSACTION_OPEN = Degraded "transaction_open",
        "end the transaction that the detail names; polling then continues";
    /// A poller remembers as many unsettled rows as it can, and none of them settles.
    JOURNAL_FULL = Degraded "journal_full",
        "polling continues when the oldest rows have settled; the detail says what they wait for";
    /// A count has found rows behind a poller's cursor that were not sent.
    ROWS_MISSED = Degraded "rows_missed",
        "raise look_back in [sources.<source>] and <reload>; to send the missed rows, reset the \
         source's state, which sends the other rows again too";
    /// A plug-in's library does not implement the configured ABI.
    INCOMPATIBLE_ABI = Error "incompatible_abi",
        "install a library that is built for this ABI at path, then <restart>";
    /// A plug-in has crashed, hung, sent what cannot be delivered, or refused its configuration.
    PLUGIN_FAILED = Error "plugin_failed",
        "remove the cause that the detail and the log name, then <apply>; the plug-in continues at \
         its saved state";
    /// A call of a plug-in has returned an error.
    PLUGIN_RETRYING = Degraded "plugin_retrying",
        "remove the cause of the plug-in's error in the detail; the daemon retries from the saved \
         state";
    /// A plug-in does not know the version of its saved state.
    PLUGIN_STATE_VERSION = Error "plugin_state_version",
        "restore the library that saved the state, and <restart>; or discard the state: set \
         `on_state_mismatch = \"reset\"` in [sources.<source>] and <reload>";
    /// An operator paused the source.
    PAUSED = Stopped "paused", "resume it with `tidegate resume --config <config> <source>`";
    /// `tidegate cutover` has stopped the mirror for good.
    CUT_OVER = Stopped "cut_over",
        "no action is needed; to copy in the opposite direction, run `tidegate failback --config \
         <config> --source <source>`; or to copy again as before, delete the file that the detail \
         names, then resume the source with `tidegate resume --config <config> <source>`";
    /// `tidegate cutover --topic` has paused a topic for its last checks.
    CUTTING_OVER = Stopped "cutting_over",
        "let the cutover end; if it was interrupted, repeat it, or copy the topic again with \
         `tidegate cutover --config <config> --source <source> --topic <topic> --undo`";
    /// `tidegate cutover --topic` has stopped one topic for good.
    TOPIC_CUT_OVER = Running "topic_cut_over",
        "no action is needed; to copy the topic again, run `tidegate cutover --config <config> \
         --source <source> --topic <topic> --undo`";
    /// The pause marker file cannot be read.
    PAUSE_UNKNOWN = Error "pause_unknown",
        "make the marker file readable, then resume the source with `tidegate resume --config \
         <config> <source>`; or pause it with `tidegate pause --config <config> <source>`";
    /// An orderly stop has finished.
    DRAINED = Stopped "drained", "";
    /// An orderly stop is in progress.
    DRAINING = Stopping "draining", "";
}

variants! {
    /// This and the next two are for an MQTT source.
    BROKER_UNREACHABLE = UPSTREAM_UNREACHABLE,
        "start the broker, and the daemon retries; or correct broker_url, protocol or client_id, \
         and <reload>";
    BROKER_LOGIN_REFUSED = LOGIN_REFUSED,
        "allow the client at the broker, and the daemon retries; or correct username and \
         password, and <reload>";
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
