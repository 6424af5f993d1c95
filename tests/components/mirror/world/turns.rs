//! The turns of the test world: it performs the shard's commands, returns their events, and audits
//! the result.

use super::*;

impl World {
    pub(super) fn run_until(&mut self, end: u64, mut done: impl FnMut(&mut World) -> bool) -> bool {
        loop {
            self.turn();
            if done(self) {
                return true;
            }
            let next_due = self.due.keys().next().map_or(u64::MAX, |(at, _)| *at);
            // Without latency several turns happen within a millisecond.
            let next = self.wake.min(next_due).max(self.now + self.latency.min(1));
            if next > end {
                self.now = end;
                return false;
            }
            self.now = next;
        }
    }

    pub(super) fn turn(&mut self) {
        while let Some(entry) = self.due.first_entry() {
            if entry.key().0 > self.now {
                break;
            }
            let due = entry.remove();
            self.happen(due);
        }
        let mut out = Vec::new();
        let clock = self.clock();
        let wake = self.pipeline.advance(clock, self.events.drain(..), &mut out);
        self.wake = wake.map_or(u64::MAX, |at| at.0);
        for command in out {
            self.perform(command);
        }
        self.audit();
        self.compare_nodes();
        self.wake = self.wake.min(self.control.wake());
        if !self.events.is_empty() {
            self.wake = self.now;
        }
    }

    /// Checks that the accounting stays within its bounds and never counts less than is in memory.
    pub(super) fn audit(&mut self) {
        let (lent, waiting) = self.pipeline.reserve();
        assert!(lent <= SHARD_RESERVE, "{lent} bytes of the reserve are lent");
        assert!(waiting <= 2 * self.feeds.len(), "{waiting} wait for the reserve");
        let reads = |asked: &&Asked| asked.sends.is_none() && !asked.is_lookup;
        let outstanding = || self.links.values().flat_map(|link| link.tickets.values());
        let copied = |sent: &&Bytes| !sent.is_empty() && !heap::is_watched(sent);
        let dying = || self.links.values().filter_map(|link| link.dying.as_ref());
        let sends = outstanding().filter_map(|asked| asked.sends.as_ref()).chain(dying());
        let memory = Memory {
            asked: outstanding().filter(reads).map(|asked| u64::from(asked.limit)).sum(),
            replies: heap::watched_bytes(),
            copies: sends.flatten().filter(copied).map(|sent| sent.len() as u64).sum(),
        };
        let slot = if self.large_held.is_some() { OVERSIZE_PERMIT_BYTES } else { 0 };
        let (held, limit) = self.pipeline.buffered();
        assert!(held <= limit + slot, "{held} bytes are held, {limit} allowed");
        assert!(memory.total() <= held, "{held} bytes are held, there are {memory:?}");
        assert_eq!(memory.copies, 0, "a send lies in the buffers of its replies: {memory:?}");
        let is_quiet = self.events.is_empty() && outstanding().count() + dying().count() == 0;
        // A feed that looks for its node keeps its loan while the node is dialled.
        let dialling = if self.down.node_up.len() > 1 { lent } else { 0 };
        if is_quiet && memory.total() == 0 {
            let most = slot + dialling;
            assert!(held <= most, "{held} bytes are held, nothing is in memory or asked for");
        }
        self.most_dying = self.most_dying.max(dying().flatten().map(Bytes::len).sum());
        self.most_lent = self.most_lent.max(lent);
        self.most_waiting = self.most_waiting.max(waiting);
        self.memory = memory;
    }

    pub(super) fn happen(&mut self, due: Due) {
        match due {
            Due::Input(event) => self.events.push(event),
            // On disk only now: a kill before loses it.
            Due::Save { source, generation, image, error } => {
                if error.is_none() {
                    self.disk.insert(source.clone(), image);
                }
                let result = error.map_or(Ok(()), Err);
                self.events.push(Input::Persisted { source, generation, result });
            }
            Due::Late { upstream, late } => {
                let now = self.wall();
                let core = if upstream { &mut self.up.core } else { &mut self.down.core };
                core.late_append(late, now);
            }
            Due::Frame { conn, transport, frame } => self.arrive(conn, transport, &frame),
            Due::Expired { conn, transport, number } => {
                let Some(link) = self.links.get_mut(&conn) else { return };
                if link.transport != transport {
                    return;
                }
                let Some(asked) = link.tickets.remove(&number) else { return };
                link.session.forget(number);
                let ticket = asked.ticket;
                let result = Err(Failure::TimedOut);
                self.events.push(Input::replied(ticket, result));
                if let Some(sends) = asked.sends {
                    link.dying = Some(sends);
                    self.later(1, Due::Dead { conn, transport });
                }
            }
            Due::Dead { conn, transport } => {
                if self.links.get(&conn).is_some_and(|link| link.transport == transport) {
                    let cause = ConnFailure::Silent(Duration::from_secs(10));
                    self.drop_link(conn, cause, Failure::Lost, None);
                }
            }
        }
    }

    pub(super) fn arrive(&mut self, conn: ConnId, transport: u64, frame: &Frame) {
        let Some(link) = self.links.get_mut(&conn) else { return };
        if link.transport != transport || link.dying.is_some() {
            return;
        }
        let bytes = frame.to_vec();
        let header: [u8; 256] = bytes[..256].try_into().unwrap();
        let incoming = link.session.on_header(&header).expect("header");
        if let Some(asked) = incoming.number.and_then(|n| link.tickets.get(&n)) {
            let ticket = asked.ticket;
            let limit = asked.limit;
            if bytes.len() > limit as usize {
                let size = u32::try_from(bytes.len()).unwrap();
                let cause = ConnFailure::TooLarge { size, limit };
                return self.drop_link(conn, cause, Failure::TooLarge { size }, Some(ticket));
            }
        }
        let body = Bytes::copy_from_slice(&bytes[256..]);
        heap::watch(&body);
        match link.session.on_reply(&incoming, body).expect("reply") {
            Delivery::LoggedIn { server_version, .. } => {
                let address = link.address.clone();
                let place = Place { peer: address.clone(), address };
                self.events.push(Input::ConnUp { conn, server_version, place });
            }
            Delivery::Reply { number, result } => {
                let Some(Asked { ticket, .. }) = link.tickets.remove(&number) else { return };
                let result = result.map_err(|it| Failure::Refused(it.code));
                self.events.push(Input::replied(ticket, result));
            }
            Delivery::Stray { .. } => {}
            Delivery::Evicted { reason } => {
                self.drop_link(conn, ConnFailure::Evicted(reason), Failure::Lost, None);
            }
            Delivery::LoginRefused { .. } => panic!("login refused"),
        }
    }

    pub(super) fn drop_link(
        &mut self,
        conn: ConnId,
        cause: ConnFailure,
        first: Failure,
        of: Option<Ticket>,
    ) {
        let Some(link) = self.links.remove(&conn) else { return };
        let core = if link.upstream { &mut self.up.core } else { &mut self.down.core };
        core.disconnect(link.transport);
        let mut tickets: Vec<Ticket> = link.tickets.values().map(|asked| asked.ticket).collect();
        tickets.sort_unstable();
        for ticket in tickets {
            let failure = if of == Some(ticket) { first.clone() } else { Failure::Lost };
            self.events.push(Input::replied(ticket, Err(failure)));
        }
        self.events.push(Input::ConnDown { conn, cause });
    }

    pub(super) fn perform(&mut self, command: Output) {
        match command {
            Output::Connect { conn, cluster, node } => {
                self.connect(conn, &cluster, node.as_deref());
            }
            Output::Close { conn } => {
                if self.links.get(&conn).is_some_and(|link| link.dying.is_some()) {
                    return;
                }
                self.drop_link(conn, ConnFailure::Closed, Failure::Lost, None);
            }
            Output::Request { conn, ticket, request, reply_limit, timeout } => {
                self.request(conn, ticket, &request, reply_limit, timeout);
            }
            Output::Persist { source, generation, image } => {
                let error = self.save_errors.pop();
                let millis = self.save_takes;
                self.later(millis, Due::Save { source, generation, image, error });
            }
            Output::ToControl(message) => self.controlled(message),
            Output::ScanPolls(_) | Output::SkipOversizeReplies(_) | Output::IdlePing(..) => {}
            other => unreachable!("no mirror of 0.9 servers asks for {other:?}"),
        }
    }

    pub(super) fn connect(&mut self, conn: ConnId, cluster: &str, wanted: Option<&str>) {
        let upstream = *cluster == *self.plan.from.key;
        let (plan, broker) = match upstream {
            true => (&self.plan.from, &self.up),
            false => (&self.plan.to, &self.down),
        };
        let known = self.control.dial_order.iter().filter(|_| !upstream).map(|it| &**it);
        let any = known.chain(plan.addresses.iter().map(String::as_str));
        let asked: Vec<&str> = wanted.map_or_else(|| any.collect(), |one| vec![one]);
        if let Some(address) = self.strange.iter().find(|address| Some(&***address) == wanted) {
            return self.connect_to(conn, true, 0, address.clone());
        }
        let node_at = |address: &&str| self.node_at(upstream, address);
        let mut nodes = asked.iter().filter_map(|address| Some((node_at(address)?, *address)));
        let node = nodes.find(|(node, _)| broker.up && broker.node_up[*node]);
        let Some((node, address)) = node else {
            let address = asked.last().map_or("none", |address| address).to_owned();
            let unknown = asked.iter().all(|address| node_at(address).is_none());
            let cause = ConnFailure::Dial { address, why: "refused".into() };
            // Nothing answers at an address that leads nowhere, not even with a refusal.
            let millis = if unknown { 5000 } else { 1 };
            return self.later(millis, Due::Input(Input::ConnDown { conn, cause }));
        };
        let address = address.into();
        self.connect_to(conn, upstream, node, address);
    }

    pub(super) fn connect_to(
        &mut self,
        conn: ConnId,
        upstream: bool,
        node: usize,
        address: Arc<str>,
    ) {
        let broker = if upstream { &mut self.up } else { &mut self.down };
        let transport = broker.core.connect_to(node, format!("{conn:?}"));
        self.seed += 1;
        let mut session = Session::new(u128::from(self.seed) << 80, self.seed * 1_000_003, iggy());
        let login = session.login().expect("login");
        let tickets = BTreeMap::new();
        let link = Link { session, upstream, node, address, transport, tickets, dying: None };
        self.links.insert(conn, link);
        self.submit(conn, &frame_of(&login));
    }

    pub(super) fn request(
        &mut self,
        conn: ConnId,
        ticket: Ticket,
        request: &Request,
        limit: u32,
        t: Duration,
    ) {
        let Some(link) = self.links.get_mut(&conn).filter(|link| link.dying.is_none()) else {
            self.events.push(Input::replied(ticket, Err(Failure::Lost)));
            return;
        };
        let mut bent = request.clone();
        match (&mut bent, self.lists_fail.clone()) {
            (Request::Poll { from, .. }, _) if self.withholds && link.upstream => {
                *from = PollFrom::Offset(1 << 40);
            }
            (Request::PollSince { time, .. }, _) if self.withholds => *time = UnixMicros(1 << 62),
            (Request::Topics { .. }, Some(failure)) => {
                return self.events.push(Input::replied(ticket, Err(failure)));
            }
            _ => {}
        }
        let (number, outgoing) = link.session.request(&bent).expect("request");
        let sends = match request {
            Request::Send { .. } => Some(outgoing.parts().skip(1).cloned().collect()),
            _ => None,
        };
        if let Request::Send { to: SendTo::Partition(partition), record, .. } = request {
            let partition = *partition;
            let first = record.first_offset();
            assert!(!link.upstream, "sent to another cluster");
            if self.down.core.nodes().primary() == Some(link.node) {
                self.assert_resumable(partition, first);
            }
        }
        let Some(link) = self.links.get_mut(&conn) else { return };
        self.polled +=
            u64::from(matches!(request, Request::Poll { .. } | Request::PollSince { .. }));
        self.asked.rosters += u64::from(matches!(request, Request::ClusterMetadata));
        self.asked.primaries += u64::from(matches!(request, Request::Primary { .. }));
        self.asked.topics += u64::from(matches!(request, Request::Topic { .. }));
        let is_lookup = matches!(request, Request::Topic { .. } | Request::ClusterMetadata);
        link.tickets.insert(number, Asked { ticket, limit, is_lookup, sends });
        let transport = link.transport;
        let millis = u64::try_from(t.as_millis()).unwrap();
        self.later(millis, Due::Expired { conn, transport, number });
        let frame = frame_of(&outgoing);
        if frame.len() > self.frame_limit {
            return self.drop_link(conn, ConnFailure::Lost("reset".into()), Failure::Lost, None);
        }
        let holds = |poison: &[u8]| frame.windows(poison.len()).any(|bytes| bytes == poison);
        if !matches!(request, Request::Send { .. }) || !self.poison.is_some_and(holds) {
            self.submit(conn, &frame);
        }
    }

    /// What is on disk must lead to the message about to be sent, whether the send is applied or
    /// not: this is what makes a kill at this instant harmless.
    pub(super) fn assert_resumable(&mut self, partition: u32, first: u64) {
        if self.plan.partitions == crate::config::Partitions::Balanced {
            return;
        }
        let topic = self.plan.topics[0].downstream.clone();
        let log = self.down.core.log(&topic.stream, &topic.topic, partition);
        // As the server says it: without its only message a log looks like one that never had any.
        let said =
            |log: &mut Log| if log.earliest() == 1 && log.next() == 1 { 0 } else { log.next() };
        let Some(end) = log.map(said) else { return };
        let saved = self.saved();
        let entry = saved.iter().flat_map(|state| &state.feeds).find(|f| f.partition == partition);
        let entry = entry.unwrap_or_else(|| panic!("sent {first} of {partition} without a state"));
        assert!(!entry.clean_stop, "sent {first} of {partition} while the disk says clean");
        let map = OffsetMap::from_pieces(entry.deltas.clone());
        if !self.foreign && map.upstream(end) != Some(first) {
            panic!("sent {first} of {partition} at {end}, the disk says {:?}", map.upstream(end));
        }
    }

    pub(super) fn submit(&mut self, conn: ConnId, bytes: &[u8]) {
        let wall = self.wall();
        let Some(link) = self.links.get(&conn) else { return };
        let upstream = link.upstream;
        let transport = link.transport;
        let core = if upstream { &mut self.up.core } else { &mut self.down.core };
        for effect in core.handle(transport, inbound(bytes), wall) {
            match effect {
                Effect::Reply(frame, How::Now | How::Trickle(..)) => {
                    self.later(self.latency, Due::Frame { conn, transport, frame });
                }
                Effect::Reply(frame, How::After(delay)) => {
                    let millis = u64::try_from(delay.as_millis()).unwrap();
                    self.later(millis, Due::Frame { conn, transport, frame });
                }
                Effect::Reply(frame, How::Hold) => self.held.push((conn, transport, frame)),
                Effect::Reply(_, How::Cut(_)) | Effect::Close => {
                    let cause = ConnFailure::Lost("closed by peer".into());
                    self.drop_link(conn, cause, Failure::Lost, None);
                }
                Effect::LateAppend(after, late) => {
                    let millis = u64::try_from(after.as_millis()).unwrap();
                    self.later(millis, Due::Late { upstream, late });
                    let cause = ConnFailure::Lost("closed by peer".into());
                    self.drop_link(conn, cause, Failure::Lost, None);
                }
            }
        }
    }
}
