//! The official SDK for server 0.10 against the loopback broker.
