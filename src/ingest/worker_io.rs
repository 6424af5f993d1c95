//! What a source and its worker thread send to each other.
//!
//! A worker does the I/O that blocks or needs another runtime. It makes no decision about positions
//! or delivery, so the simulator can play its part.

use super::file::io::{FileEvent, FileRequest};
use super::http::{HttpEvent, HttpReply, ListenerUpdate, RequestId};
use super::iggy_routed::io::{LinkAnswer, LinkRequest};
use super::mqtt::io::{ConnectionId, MqttEvent, MqttRequest, SpoolEvent, SpoolRequest};
use super::plugin::io::{PluginAnswer, PluginCall, Session};
use super::poller::io::{Answer, Query};
use crate::pacing::Delivery;

/// From a source to its worker.
#[derive(Debug)]
pub(crate) enum WorkerRequest {
    Poller(Query),
    Link(Box<LinkRequest>),
    File(FileRequest),
    Http(RequestId, HttpReply),
    Listener(ListenerUpdate),
    Mqtt(MqttRequest),
    Spool(SpoolRequest),
    Plugin(Session, PluginCall),
}

/// From a worker to its source.
#[derive(Debug)]
pub(crate) enum WorkerEvent {
    Poller(Answer),
    /// The ticket of a call, and its answer.
    Link(u64, Box<(LinkAnswer, Delivery)>),
    File(FileEvent),
    Http(RequestId, HttpEvent),
    Mqtt(ConnectionId, MqttEvent),
    Spool(SpoolEvent),
    Plugin(Session, PluginAnswer),
}
