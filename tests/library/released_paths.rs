//! Every module and item that a release exported still resolves under its released path. This file
//! compiles or the promise is broken; add the paths of each new release, and never remove one.
#![allow(unused_imports, reason = "resolving the paths is the test")]

/// Imports each group in a scope of its own, because names repeat between modules.
macro_rules! released {
    ($($($module:ident)::+ : $($item:ident)*;)*) => {
        $(const _: () = {
            use tidegate::$($module)::+::{self as _, $($item),*};
        };)*
    };
}

released! {
    admin: AdminServer Board CaptureView Change DaemonInfo Exposition FeedView Liveness ProcessUsage
        Rates Readiness STATUS_SCHEMA STUCK_AFTER ShardView SourceFinding SourceInfo SourceKind
        SourceView StatusReport TextFormat Totals View liveness readiness start status_report;
    batch: Custody DeltaPiece FeedId Fingerprint Gap KnownTable MAX_PIECES OffsetMap Repeat
        SourceKey TopicName target;
    cli: Arguments Command Exit main main_with;
    cli::announce: Announcer;
    cli::bench: BenchCommand run;
    cli::bench::capture: CaptureArgs Sink run;
    cli::bench::hop: LatencyArgs run;
    cli::bench::postgres: Cluster DATABASE INSTALLED Owner PostgresError USER command_as find give
        guard is_ready newest_installed reachable words;
    cli::bench::relay: CopyArgs Destination Peer RUNS_WORTH RelayArgs Setting Shape Side Switch
        Upstream Who few run run_copy;
    cli::bench::relay::idle: IdleArgs run;
    cli::bench::relay::strain: Strain StrainArgs run;
    cli::bench::route: RouteArgs run;
    cli::bench::saves: CommitArgs run;
    cli::check: CheckArgs run;
    cli::check_online: findings;
    cli::demo: DemoArgs run;
    cli::demo::compare: Report Seen compare;
    cli::demo::process: Ended Process Signal;
    cli::demo::workload: Workload;
    cli::log: BURST Held INTERVAL Label Repeats SUBJECTS init;
    cli::loopback: LoopbackArgs run;
    cli::null_sink: NullSink NullSinkArgs Report SLOTS;
    cli::report: Class Finding complain config_json exit_of fail fail_config out table utc;
    cli::route: ExplainArgs RouteCommand run test_findings;
    cli::run: RunArgs run;
    cli::scratch: Scratch free_port;
    cli::state: ResetArgs ShowArgs StateCommand run;
    cli::state::rebuild: RebuildArgs;
    cli::statedir: StateDir StateDirError holder probe_writable read_files;
    commit:;
    commit::lane: ENTRIES_PER_MS Lane PACE PACE_LONGEST SAVE_RETRY_FIRST SAVE_RETRY_LONGEST Saved;
    commit::policy: Backoff;
    config: AdminPlan AdminToken AdmissionMode AdmissionPlan BreakerPlan CapturePlan ClusterPlan
        ConfigError ConfigErrors ConnInfoError Credentials DaemonPlan Decoder DestinationPattern
        Durability EnvelopePlan Expectation InitialOffset KeyEncoding Listen LogFormat MirrorPlan
        OnAdmissionFailure OnBadRecord OnCorruptState OnDestinationLost OnHistoryChanged
        OnMissingDestination OnMissingUpstream OnNonemptyDestination OnOffsetExpired Operations
        PartitionBy Partitions PayloadFormat Plan Position PostgresHost PostgresPlan RequireDurable
        RootCert RouteTest RoutingPlan SecretError Secrets Settle Shards SourceMode SslMode
        SystemSecrets TableName Tables TopicDefaults TopicPlan check_log_level load
        load_without_credentials parse parse_without_credentials same_address;
    config::budget: BudgetShort FEED_SHARE SHARD_RESERVE auto_shards check pool;
    config::capture_plan: CapturePlan Decoder EnvelopePlan Expectation Operations PayloadFormat
        RequireDurable RouteTest SourceMode TableName Tables;
    config::plan: AdminPlan ClusterPlan Credentials DaemonPlan InitialOffset LogFormat MirrorPlan
        OnBadRecord OnCorruptState OnDestinationLost OnHistoryChanged OnMissingUpstream
        OnNonemptyDestination OnOffsetExpired Partitions Plan Shards TopicPlan;
    config::postgres: ChannelBinding ConnInfoError PostgresHost PostgresPlan RootCert SslMode
        TargetSession;
    config::routing_plan: AdmissionMode AdmissionPlan BreakerPlan DestinationPattern Durability
        KeyEncoding OnAdmissionFailure OnMissingDestination PartitionBy RoutingPlan TopicDefaults;
    fanout: Failure;
    fanout::admission: Disposition LONGEST_NAME Reason dead_letter_headers disposition judge name;
    fanout::breaker: Breaker Permit;
    fanout::destinations: DestId Destination DestinationCounters Destinations Standing;
    fanout::dispatch: Ack InFlight Lookup Most NOT_ACCEPTED_LONGEST NOT_ACCEPTED_PAUSE Suspicion
        UNKNOWNS_UNTIL_HALVED Writer;
    fanout::ensure: Ensure Outcome Recipe TopicFacts durability_problem topic_options;
    fanout::explain: Explanation explain;
    fanout::failure: Again Failure;
    fanout::group: Content Group Groups Label Target;
    fanout::lanes: Acked LaneId LaneSettings Lanes Outside Send;
    fanout::linger: FOLLOWS LINGER LINGER_LAST LINGER_THICK Linger Open THICK;
    fanout::outlet: Ask DestinationSnapshot Latency Notice Outlet OutletCounters Token Trouble
        Written;
    fanout::partition: MOST_PARTITIONS NOWHERE Wish among hash identity wish;
    fanout::route: BoundRoute Columns KeyChoice RouteCounters RouteError Routed Router choose;
    iggy_wire: Batch BatchBuilder MessageView Node OptionInfo PartitionInfo PollFrom Polled Record
        RecordError Relay Reply Request Run Runs SendTo ServerError StreamInfo TopicInfo TopicOption
        Verify WireError;
    iggy_wire::assemble: BatchBuilder Body LeftOut UnsealedMessage copy_of;
    iggy_wire::build: Message build_record encode_header encode_typed;
    iggy_wire::command: Node OptionInfo PartitionInfo PollFrom Polled Reply Request SendTo
        StreamInfo TopicInfo TopicOption;
    iggy_wire::decode: Expect Login MOST_NODES decode decode_login outcome;
    iggy_wire::encode: Credentials Envelope Outgoing POLL_CONSUMER_ID SDK_NAME encode encode_login
        send_frame_len;
    iggy_wire::error: ServerError WireError eviction_is_final eviction_words;
    iggy_wire::frame: EvictionHeader HEADER_LEN HeaderBytes MAX_REQUEST OP_CREATE_PARTITIONS
        OP_CREATE_STREAM OP_CREATE_TOPIC OP_LOGOUT OP_NON_REPLICATED OP_PARTITIONS_CREATED
        OP_REGISTER OP_SEND OP_TOPIC_CREATED ReplyHeader RequestHeader ServerHeader;
    iggy_wire::record: Message MessageView Record RecordError Relay Verify build_record
        encode_header scan;
    iggy_wire::run: Batch Limits MERGED_MESSAGES_MOST PARTS_MOST Run Runs SMALL_RECORD;
    iggy_wire::session: Credentials Delivery Incoming MAX_OUTSTANDING MalformedReply Outgoing
        Session;
    ingest: Mode Source;
    ingest::history: end_of_empty_reply end_of_log_read end_of_reply fingerprint;
    ingest::iggy: Ask COUNT_MOST IDLE_FIRST IDLE_LONGEST Outcome RESERVE_LEAST Reader STALL;
    ingest::postgres_cdc: Envelope EnvelopeError EnvelopeOptions Item NoPayload Op Position Relation
        RelationColumn Rendered Row Setup SetupDone SetupOptions Spill Stream StreamCounters
        StreamError StreamOptions Timelines TxHead Unfinished;
    ingest::postgres_cdc::backlog: Backlog;
    ingest::postgres_cdc::coalesce: Coalescer HOST_BUFFER PAUSE PAUSE_ON_HOST SMALL STREAK WINDOW
        WINDOWFUL;
    ingest::postgres_cdc::confirm: Confirm ConfirmOptions Status Verdict;
    ingest::postgres_cdc::envelope: Envelope EnvelopeError EnvelopeOptions NoPayload Rendered;
    ingest::postgres_cdc::ids: RowIds cdc_id;
    ingest::postgres_cdc::lineage: Claim Claims MAX_FORMER meet review;
    ingest::postgres_cdc::position: Position TimelineError Timelines Unfinished config_hash;
    ingest::postgres_cdc::relation: ColumnDraft MAX_RELATIONS Relation RelationColumn Relations;
    ingest::postgres_cdc::row: Item Op Row Spill TxHead;
    ingest::postgres_cdc::setup: Ask Finding Gap Level Missed Names Poison Refusal RoutedBy Saved
        Session Setup SetupDone SetupOptions Step Trouble Watch of_notice of_passing_login
        of_stream_error watch_sql;
    ingest::postgres_cdc::spill: CHUNK CHUNK_HEADER MAX_OPEN Replay ReplayStep SpillError Spool;
    ingest::postgres_cdc::stream: POSTGRES_EPOCH_US Stream StreamCounters StreamOptions;
    ingest::postgres_cdc::test_lines: FactColumn Known Lines TableFact commit_time;
    loopback: Acked AppliedFault Arrival Control ControlError Counters Fault FaultId Flavour Inside
        LateSend Message Nodes Op Restart Scope Server ServerOptions StoredMessage Tally Times;
    loopback::catalog: ConsumerKey Counters Group Partition Slots Stream Topic;
    loopback::core: Core Delivery Effect Flavour Inbound Settings;
    loopback::faults: AppliedFault Fault FaultId FaultTable Op Scope Stage Subject Times;
    loopback::frame: Acks Frame Framing Header MAX_REQUEST_SIZE ReplyHead RequestHead eviction
        framing;
    loopback::log: BatchError Found Log VerifiedBatch;
    loopback::nodes: Nodes;
    pg_wire: Lsn Notice PgWireError ServerError;
    pg_wire::end_point: server_end_point;
    pg_wire::error: Notice PgWireError ServerError;
    pg_wire::frame: HEADER Messages Prefix prefix;
    pg_wire::lsn: Lsn LsnError;
    pg_wire::oid: Builtin TypeKind like_array_of name_of of_oid of_type_name;
    pg_wire::pgoutput: Column ColumnInfo Columns DecodeError Full Message OldKind Prepared
        RelationBody RelationIds Tuple TupleBuilder TupleColumns change_head decode plain_insert;
    pg_wire::query: Collector MOST_ANSWER_BYTES MOST_NOTICES QueryEnd Rows bind describe_portal
        encode_extended encode_query execute parse quote_identifier quote_literal sync;
    pg_wire::replication: Fork Identity Replication SlotCreated SlotOptions SlotSnapshot change
        copy_done create_slot_sql drop_slot_sql identify_system parse publication_list
        read_timeline_history sent_at start_replication_sql status_update terminate
        timeline_history_sql;
    pg_wire::startup: ChannelBinding PINNED_SETTINGS ServerInfo SslWish Startup StartupConfig
        StartupError Step;
    pg_wire::test_decoding: Change Field Fields Identifier Line LineError Op Quoted Step Tables
        Value change_head parse;
    pg_wire::value: Form SHORT SHORT_JSON ValueError ValueOptions has_binary_codec json_from_binary
        json_from_text json_least json_opaque json_short json_string may_swell;
    sabotage: Sabotage is;
    secret: Secret wiped;
    shard:;
    shard::ballot: Inquiry Shown Silence heard highest stranger;
    shard::driver:;
    shard::driver::child: Ended die_with_parent reap send_signal try_reap;
    shard::driver::clock: Clock wall;
    shard::driver::conn: Conn Dial IDLE_PING;
    shard::driver::control: Ended Publish RunOptions RunOutcome STOP_TIMEOUT StartError plan_shards
        run;
    shard::driver::files: DirLock FAULTS_ENV FaultRuleError FileFaults LockError StateDir holder
        lock lock_path read_all save set_aside settle;
    shard::driver::frames: Frame WriteBatch;
    shard::driver::inside: Broker MakeBroker;
    shard::driver::intake: Intake;
    shard::driver::limits: MIN_OPEN_FILES OpenFilesError forgo_huge_pages keep_free_memory
        raise_open_files refuse_core_dumps;
    shard::driver::link: Link;
    shard::driver::pg:;
    shard::driver::pg::conn: PgConn PgDial;
    shard::driver::pg::link: PgLink PgLinkError;
    shard::driver::queue: EventQueue;
    shard::driver::resolve: Answer Resolver ResolverThread;
    shard::driver::runtime: DRIVER_VARIABLE IoDriver Runtime Runtimes UnknownDriver;
    shard::driver::shard: Decide ShardStart spawn;
    shard::driver::signals: SECOND_SIGNAL StopBell Stopper stop_signals;
    shard::driver::wake: Listener listen with_alarm;
    shard::event: CaptureSpec Command ConnError ConnId Event Failure FeedSpec FromControl PgCommand
        PgConnError PgConnId PgEvent Place SaveError Ticket TlsFault ToControl Wake;
    shard::large_slot: LargeSlot;
    shard::mailbox: Bell FromShard Inbox Post Signed ToShard mailbox;
    shard::nodes: Heard MOST_HOPS Nodes Voters address_of;
    shard::order: Abandon Action Answer Ask Refused;
    shard::pin: PinError allowed_cpus choose_cpus pin;
    shard::pipeline: Pipeline PipelineConfig Press;
    shard::pipeline::budget: Budget Holding LARGE_SLOT;
    shard::pipeline::conns: Conns DOWNSTREAM_CONNECTIONS Purpose Reach Side Slot
        UPSTREAM_CONNECTIONS Waiter Wish;
    shard::pipeline::reserve: Reserve Use;
    shard::placement: first_capture first_topics fullest place;
    shard::provision: NewFeed Next Notice Output Provisioner Side Trouble condition;
    shard::provision::options: options_for;
    shard::reason: Reason of_destination;
    shard::rebuild: Ask COMPARE_LEAST Counted LARGEST_REPLY Refusal Search Side Step TAIL_MESSAGES
        Verdict end_of;
    shard::rebuild::entry: Accepted Identity accepted found missing;
    shard::rebuild::fork: Fork;
    shard::rebuild::matching: Matcher Place Stretch;
    shard::rebuild::sift: Sift;
    shard::saved: CaptureStart SavedCapture SavedSource SourceStart capture_start known_feeds
        source_start;
    shard::snapshot: CaptureSnapshot Condition DestinationSnapshot FeedSnapshot ForeignNode Latency
        LsnGap OutletCounters Rejection ShardSnapshot SourceFinding Stages Status StreamCounters
        Watch;
    statefile: CaptureCounters CaptureState Counters FeedState LastMessage LsnGap MAX_DESTINATIONS
        MAX_GAPS MAX_ROUTED MAX_WHY RoutedTable SourceState UnfinishedState;
    statefile::format: BLOCK Fault FormatError HEADER_LEN MAGIC OLDEST_VERSION VERSION decode
        encode;
    statefile::inspect: CaptureCountersReport CaptureReport CountersReport DeltaReport FeedReport
        FileReport FoundFile GapReport LastReport LsnGapReport RepeatReport Report SourceReport
        StateError TopicReport UnfinishedReport file_name is_source_key lsn_text newest_captures
        newest_feeds parse_file_name report;
    statefile::store: Errno MODE Op Save SaveError;
    time: Millis Now UnixMicros;
}

/// A private field decides whether a type is `Send` or `Sync`, so that promise is easily broken.
const _: () = {
    const fn require_send<T: Send>() {}
    const fn require_sync<T: Sync + std::panic::RefUnwindSafe>() {}
    require_sync::<tidegate::fanout::route::Router>();
    require_send::<tidegate::shard::driver::resolve::Resolver>();
};
