//! The routing benchmark: the reader, encoder and producer of a shard, from the server's bytes to
//! sealed sends, without sessions, clock or disk.

use super::encoder::RowEncoder;
use super::reader::{NonRowEvent, ReplicationReader, StreamReadError};
use crate::config::RoutedPlan;
use crate::fanout::Failure;
use crate::fanout::producer::{Producer, ProducerRequest, Token};
use crate::fanout::writer::BatchWriter;
use crate::iggy_wire::Reply;
use crate::pg_wire::frame::Messages;
use crate::time::Millis;

/// Takes replication messages and yields requests.
pub struct RoutingBenchmark {
    reader: ReplicationReader,
    encoder: RowEncoder,
    producer: Producer,
    rng: fastrand::Rng,
}

impl RoutingBenchmark {
    /// For a capture whose values are read as text.
    pub fn new(plan: &RoutedPlan) -> RoutingBenchmark {
        let mut producer = Producer::new(plan.delivery.clone());
        producer.start(Millis(0));
        let settings = plan.capture().expect("the plan of a capture");
        let reader = ReplicationReader::new(settings);
        let encoder = RowEncoder::new(settings);
        RoutingBenchmark { reader, encoder, producer, rng: fastrand::Rng::with_seed(1) }
    }

    /// Reads whole messages of the server and seals each full batch. Fails for a message that
    /// violates the protocol, or a row that cannot be written.
    pub fn read(&mut self, now: Millis, chunk: &[u8]) -> Result<(), String> {
        let mut messages = Messages::new(chunk);
        while messages.has_next() {
            let mut batch = BatchWriter::new(&mut self.producer, usize::MAX, false);
            match self.reader.read(&mut batch, &mut self.encoder, &mut messages) {
                Ok(Some(NonRowEvent::Spill(_))) => {
                    return Err("a transaction in pieces".to_owned());
                }
                Ok(_) => {}
                Err(StreamReadError::Stream(error)) => return Err(error.to_string()),
                Err(StreamReadError::Row(error)) => return Err(error.into_problem().detail),
            }
            if self.producer.is_full() {
                self.close(now);
            }
        }
        Ok(())
    }

    /// Seals the batch under construction.
    pub fn close(&mut self, now: Millis) {
        if self.producer.open_messages() > 0 {
            self.producer.close(now);
        }
    }

    /// The next request, if one is due.
    pub fn next(&mut self, now: Millis) -> Option<ProducerRequest> {
        self.producer.next(now)
    }

    /// Takes the reply to a request.
    pub fn answer(&mut self, now: Millis, token: Token, answer: Result<Reply, Failure>) {
        self.producer.answer(now, token, answer, &mut self.rng);
    }

    /// Nothing is queued or in flight.
    pub fn is_empty(&self) -> bool {
        self.producer.is_empty()
    }

    /// Messages that were acked.
    pub fn acked(&self) -> u64 {
        self.producer.counters().routed
    }
}
